"""`degan.rounds`: the loop over epochs of a user's script, in which each pass is one round of a run.

| the script runs | a pass begins with |
| --- | --- |
| as plain `python train.py` | the result of the pass before; there is no server, and nothing is saved |
| in a worker, as its only process or rank 0 | the shared weights |
| as another rank of a worker | the weights of rank 0 |
"""

import math
import os
import secrets
import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, NoReturn

import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook

from degan.core.runtime.trained_averages import uses_trained_averages
from degan.errors import UsageError
from degan.features.script import environment, private_noise, ranks, site, start_method
from degan.features.script.accountants import Accountants, is_accountant
from degan.features.script.averages import by_name, declare
from degan.features.script.carried_state import CarriedState, carried_objects
from degan.features.script.clock import Clock
from degan.features.script.declared_rates import DeclaredRates
from degan.features.script.files import guard
from degan.features.script.files.layout import Note, add_note
from degan.features.script.files.writers import RESULT
from degan.features.script.idle import PASSES_PER_CHECK, IdleWatch
from degan.features.script.initial import OwnStart
from degan.features.script.iterations import Iterations, check_count
from degan.features.script.kept_state import Kept, KeptState, as_list, with_variables
from degan.features.script.labels import describe_difference, label_facts, undeclared_label_facts
from degan.features.script.learner import STATISTICS
from degan.features.script.lone_ranks import LoneRounds
from degan.features.script.loop import Rounds, exit_with_error
from degan.features.script.optimisers import check_no_copies, optimisers_of
from degan.features.script.place import RoundsCall
from degan.features.script.samplers import advance_loaders, reseed_samplers
from degan.features.script.schedules import Schedules
from degan.features.script.site import LoopState, ScriptSite, StopScript
from degan.features.script.tensors import WEIGHT_COPIES, Networks, ScriptTensors, Tensors, tensors_of
from degan.features.script.turns import Finished, Stopped, ToScript, Train, Trained
from degan.features.script.weight_history import WeightHistory
from degan.outgoing.fields import UPDATES
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.training.device.transfers import assign

TRAIN, FINISH, STOP, GATHER = "train", "finish", "stop", "gather"
# After a longer pass, an interim checkpoint may need the buffers and EMAs while the script trains.
LONG_PASS_S = 1.0
# Any EMA is updated within so many passes.
ENOUGH_PASSES = 1000


class Arguments(NamedTuple):
    """The arguments of `degan.rounds`; `labels` are their metadata. None stands for no declaration."""

    model: object
    samples: int
    iterations: Iterations
    keep: Any
    ema: Any
    trained: Any
    labels: dict[str, str] | None
    carry: list[Any]
    weight_copies: list[Any] | None

    def networks(self, copies: Sequence[str] | None = None) -> Networks:
        """See `declare`."""
        networks = declare(self.model, self.ema, self.trained, copies)
        networks.add_weight_copies(self.weight_copies or ())
        return networks


class WorkerRounds(Rounds):
    """The loop of a script that runs in a worker, on any rank.

    Attributes:
        has_secret_seed: whether each start reseeds the random generators and the loaders with a secret.

    Raises:
        UsageError: the networks or `keep` cannot be used.
    """

    def __init__(self, arguments: Arguments, call: RoundsCall):
        self.site = site.current()
        self._ranks = ranks.Ranks()
        self._call = call
        if start_method.is_importing_script():
            raise UsageError(start_method.ADVICE)
        if (self.site is None) == (self._ranks.rank == 0):
            raise UsageError(
                "the worker must be rank 0, and this process is a child of it; instead of starting processes in the "
                "script, use --set script.ranks=N or torchrun"
            )

        networks, iterations = self._as_resumed(arguments)
        agreed = (self.site.agree_on_steps(iterations.rounds), self.site.settings.keep_local) if self.site else None
        total, keep_local = self._ranks.tell(agreed)
        seconds = self._ranks.tell(self.site.agree_on_seconds(iterations.seconds) if self.site else None)
        self.clock = None if seconds is None else Clock(seconds, self._ranks)
        is_secure = self._ranks.tell(self.site is not None and self.site.settings.privacy.has_secure_sum)
        super().__init__(networks, total)
        self.iterations = iterations
        self._tensors = ScriptTensors(networks, keep_local)
        self._idle = IdleWatch(self._tensors, call, total, self._warn, self._announce)
        self._idle.are_short = self.clock is not None
        if iterations.steps == 1:
            self.use_single_steps()
        self._pass_began_s = 0.0
        self._passes = 0
        tensors = self._tensors.now()
        self._mutable_names = sorted(tensors.keys() - set(self._tensors.frozen))
        layout = self._tensors.layout
        self.shared = {*layout.counters, *(name for one in (*layout.trained, *layout.statistics) for name in one.names)}
        device = next(one.device for name, one in tensors.items() if name in networks.trained)
        # An EMA is saved with the model. In `keep` it would bring back old weights, of its online model too.
        averages = {id(one) for one in by_name(arguments.ema).values()}
        kept = [one for one in KeptState(arguments.keep, device).objects if id(one) not in averages]
        self._kept = KeptState([*kept, *networks.counts, self.clock], device)
        self.schedules = Schedules(self._kept.objects, iterations, self._warn)
        self._declared_rates = DeclaredRates(self._kept.objects)
        # What a pass changes. An accountant is never rolled back.
        self._rewound = KeptState([one for one in self._kept.objects if not is_accountant(one)], device)
        # The state before a pass that may have to run again.
        self._before_pass: tuple[Tensors, Kept] | None = None
        self._private_optimisers = private_noise.private_optimisers(networks)
        unlisted = private_noise.unlisted_accountants(kept) if self._private_optimisers else []
        self._accountants = Accountants([*kept, *unlisted], self.site.home if self.site else None)
        self.has_secret_seed = is_secure or bool(self._private_optimisers or self._accountants.objects)
        if arguments.carry and self._private_optimisers:
            raise UsageError("carry: the privacy accountant does not cover that state; leave carry out")
        self._carried = self._carried_state(arguments.carry)
        if (files := guard.current()) is not None:
            pid = os.getpid()
            # A forked data loader must not touch a GPU.
            files.view.has_trained = lambda: os.getpid() == pid and self._has_trained()
            files.view.is_late = lambda: self.evidence.is_closed

        # This rank's state while it waits for the worker. Only a checkpoint reads its tensors. None if
        # it is collected on demand, which saves most of the cost of a short pass.
        self._waiting_state: Kept | None = self._kept.saved()
        if self.site is not None:
            self.site.gather_kept = self._gather_kept
            if self.site.is_strict and self.site.settings.max_workers > 1 and arguments.weight_copies is None:
                check_no_copies(networks, networks.trained - self._tensors.local)
            self.site.first_updates = self._idle.first_updates
            self.site.loop_state = self._loop_state()
            self.site.prepare(self._tensors, arguments.samples, call.refusal)
            self._raise_rejection(self.site)
            self.site.learner.carried = self._carried
            for name in networks.copies:
                self.site.console.log(
                    f"{name} is a frozen copy of a trained network, so it is averaged as an EMA; if it is constant, "
                    "leave it out of degan.rounds"
                )

    def use_single_steps(self) -> None:
        self._idle.are_short = self._idle.are_single_steps = True
        if self.site is not None:
            self.site.use_single_steps()

    def _as_resumed(self, arguments: Arguments) -> tuple[Networks, Iterations]:
        """The networks and iterations, as they were at the run's start. Raises UsageError: they cannot be."""
        saved = self._ranks.tell(self.site.resumed_loop() if self.site else None)
        state = LoopState(is_strict=True) if saved is None else LoopState(*saved)
        if self.site is not None:
            self.site.is_strict = state.is_strict
            self.site.labels = self._checked_labels(self.site, arguments.labels, state.labels)
        if saved is None:
            return arguments.networks(), arguments.iterations
        return arguments.networks(state.copies), arguments.iterations.resumed(state.first, state.steps)

    @staticmethod
    def _checked_labels(
        site: ScriptSite, declared: dict[str, str] | None, saved: dict[str, str] | None
    ) -> dict[str, str]:
        """Raises UsageError: a declaration is missing, or the labels are not those of the checkpoint."""
        if declared == {}:
            return {}
        if declared is None and site.is_strict:
            declared = undeclared_label_facts(site.has_own_data and site.settings.max_workers > 1)
        if saved and (difference := describe_difference(declared or {}, saved, "in the checkpoint")):
            raise UsageError(difference)
        return declared or {}

    @staticmethod
    def _raise_rejection(site: ScriptSite) -> None:
        if site.rejection is not None:
            raise site.rejection

    def _carried_state(self, carry: list[Any]) -> CarriedState | None:
        """Raises UsageError: this run must not carry state, or not this one."""
        site = self.site
        why = self._ranks.tell(site.settings.why_no_carry if site else None)
        if carry and why and site is not None:
            raise UsageError(f"carry: {why}; leave it out")
        if not carry and (why or not self.schedules.has_scheduler):
            return None
        return CarriedState(
            carry,
            self._kept.objects,
            self._tensors,
            restored=lambda: site.restored if site else None,
            schedules=self.schedules,
            done=lambda: site.loop_state.done if site else 0,
        )

    def _loop_state(self) -> LoopState:
        assert self.site is not None, "only rank 0 saves it"
        first, steps, schedules = self.iterations.first, self.iterations.steps, self.schedules
        copies, labels = self.networks.copies, self.site.labels
        return LoopState(first, steps, copies, labels, schedules.done, schedules.counts(), self.site.is_strict)

    def _warn(self, line: str) -> None:
        if self.site is not None:
            self.site.console.warn(line)

    def _announce(self, line: str) -> None:
        if self.site is not None:
            self.site.console.announce(line)

    def _advance(self, has_trained: bool) -> None:
        if self.site is not None:
            self.site.set_training(False)
        own_start = None
        try:
            if not has_trained:
                own_start = self._begin_loop()
            else:
                if not self._idle.are_single_steps:
                    self.history.refresh()
                self.history.note_own()
                self._before_pass = None
                self.schedules.end()
                self._check_schedules()
                self._count_unknown_passes()
            self.networks.weight_copies.forget_stand_ins()
            is_on_demand = self._idle.are_short and self._ranks.count == 1 and self._idle.has_ever_changed
            self._waiting_state = None if is_on_demand else self._kept.saved()
            if self._carried is not None:
                self._carried.note()
            if self._ranks.sum(self.refusal is not None)[0]:
                self._stop_for_refusal()
            action = self._exchange_with_worker(self.site, has_trained) if self.site is not None else None
            kind, index, restored = self._ranks.tell(action)
            while kind == GATHER:
                self._ranks.gather(self._waiting_state or [])
                kind, index, restored = self._ranks.tell()
            self._waiting_state = []
            if kind == STOP:
                self._stop(index)

            if self.site is not None and WEIGHT_COPIES in self.networks:
                # A state that is loaded below may overwrite the copies in place.
                self.site.learner.detach()
            self.index = index
            if restored:
                self._restore(restored)
            if self._ranks.tell(self.site is not None and self.site.learner.has_diverged):
                self._kept.reset_optimisers()
                self._warn(
                    "this site's training has diverged, and was reset; lower its learning rate, or check its data"
                )
            if self._carried is not None and (received := self._ranks.tell(self._carried.received)) is not None:
                self._carried.load(received)
                self._carried.load_schedules(self._ranks.tell(self._carried.received_schedules))
            # After `keep`, which may hold this site's own EMA.
            if self.site is not None:
                self.site.learner.has_diverged = False
                self.site.learner.push()
            if self._ranks.count > 1:
                self._ranks.share(self._tensors.now(), self._mutable_names)
            self.history.note_joint()
            if restored or (self.index and not has_trained):
                self.history.is_complete = False
            elif own_start is not None:
                self._check_start(own_start)
            if restored or not has_trained:
                self._restart()
        except UsageError as error:
            self._has_left = True
            exit_with_error(self._call.refusal(error))
        self._is_ready = kind == TRAIN
        self.is_finished = kind == FINISH
        if self.is_finished and (unknown := self._accountants.unknown_passes(self.index)):
            self._warn_of_uncounted(unknown)
        self._pass_began_s = time.monotonic()
        if self.site is not None:
            self._idle.begin_pass(self.site.step)
            # After a resume, a buffer that changes rarely would seem constant.
            if not self._passes and not restored:
                self.site.constants.begin_first_pass()
        if self._is_ready:
            self._begin_schedules()
            if self.site is not None:
                self.site.set_training(True)

    def _stop(self, rounds: int) -> NoReturn:
        """End the script. If its last pass has made so many `rounds`, what it has saved gets the joint model first."""
        self._has_left = True
        if rounds and self._ranks.sum(len(self.after_round))[0]:
            self.index = rounds
            if self.site is not None:
                self.site.learner.push()
            self._ranks.share(self._tensors.now(), self._mutable_names)
            self.history.note_joint()
            self._call_after_round(is_shared=True)
        raise StopScript(0)

    def _has_saved(self) -> bool:
        if not self.is_open:
            return False
        self._call_before_round()
        return any(self._ranks.sum(bool(self.after_round or self.refusal)))

    def _stop_for_refusal(self) -> None:
        for rank in range(1, self._ranks.count):
            why = self._ranks.tell(str(self.refusal or ""), rank)
            if why and self.site is not None:
                self.refuse(UsageError(f"rank {rank}: {why}"))
        if self.site is not None:
            self.site.request_stop()

    def refuse(self, error: UsageError) -> None:
        if self.refusal is None and not self.evidence.is_closed:
            self._announce(f"warning: {error}; the run stops, and keeps its training")
        super().refuse(error)

    def _begin_loop(self) -> OwnStart | None:
        """Returns the script's initial weights, if the worker may get others."""
        if (files := guard.current()) is not None:
            files.view.writers.stage = RESULT
        if os.environ.get(environment.WORKERS) == "1":
            return None

        weights = self.shared & self.networks.trained
        averages = {name for name in self.shared if not weights.isdisjoint(self.networks.sources.get(name, ()))}
        self.history = WeightHistory(lambda: tensors_of(self.networks), weights | averages)
        self.history.note_joint()
        if not self._idle.are_short:
            register_optimizer_step_post_hook(self._note_step)
        if self.site is None:
            return None
        return OwnStart({name: one for name, one in self._tensors.now().items() if name in weights})

    def _note_step(self, *_: object) -> None:
        if not torch.compiler.is_compiling() and self.is_open:
            self.history.note_own()

    def _check_start(self, own: OwnStart) -> None:
        """Say whose initial weights count. Raises UsageError: the run drops weights that the script has loaded."""
        assert self.site is not None, "only rank 0 compares them"
        replaced = own.replaced(self._tensors.now())
        with guard.paused():
            add_note(self.site.home, Note("took" if replaced else "kept"))
        if replaced and (file := own.source(replaced)) is not None:
            self.site.must_start_again = True
            raise UsageError(
                f"this worker has loaded weights from {os.path.relpath(file)}, but the run begins with other ones, "
                "those of the worker with the lowest number; load the same weights at all workers, or only at that one"
            )
        if replaced:
            self._log("this worker's initial weights are replaced by those of the worker with the lowest number")

    def _restart(self) -> None:
        """Before the first pass, and after a checkpoint was loaded: do not repeat what was drawn or spent before."""
        self._accountants.load(*self._ranks.tell(self._accountants.read()))
        if self.index:
            advance_loaders(self.index)
        if self.has_secret_seed:
            # With reproducible batches and noise, a resume would repeat an update in a sum with different sites.
            secret = int(self._ranks.tell(secrets.token_hex(32)), 16)
            self._kept.reseed(secret)
            reseed_samplers(secret)
            private_noise.give_secret_generators(self._private_optimisers)

    def _count_unknown_passes(self) -> None:
        unknown = self._accountants.end_pass(self.index + 1)
        if unknown and not self._accountants.are_of_opacus:
            self._warn_of_uncounted(unknown)
        elif unknown:
            self._log(f"the privacy accountant has no record of {unknown} earlier passes, and counts them as spent")

    def _warn_of_uncounted(self, passes: int) -> None:
        self._announce(
            f"warning: the privacy accountant has no record of {passes} earlier passes; if this site took part in "
            "them, add them to its epsilon"
        )

    def _log(self, line: str) -> None:
        if self.site is not None:
            self.site.console.log(line)

    def _restore(self, restored: list[Kept]) -> None:
        if self.site is not None:
            # `keep` may hold the model.
            self.site.learner.stage()
        self._kept.load(self._ranks.select_own(restored))
        state, is_forked = self._ranks.tell((self.site.loop_state, self.site.is_forked) if self.site else None)
        if is_forked:
            self._declared_rates.apply()
        elif self.site is not None and (warning := self._declared_rates.warning()):
            self.site.console.announce(warning)
        self.schedules.resume(LoopState(*state).done, LoopState(*state).counts)

    def _check_schedules(self) -> None:
        if self.schedules.unplaced and not self._is_progress_read:
            self._is_progress_read = True
            self._warn(
                f"warning: the {type(self.schedules.unplaced[0]).__name__} counts this worker's steps, whose number "
                "the clock decides; unless the rate is constant, derive it from degan.progress()"
            )

    def _begin_schedules(self) -> None:
        iterations = self._iterations_of_pass()
        if self._is_iterated and self.clock is None and self.schedules.is_guess(iterations):
            tensors = self._tensors.now()
            weights = {name: tensors[name].detach().to("cpu", copy=True) for name in self._mutable_names}
            kept = [{name: one.to("cpu", copy=True) for name, one in state.items()} for state in self._rewound.saved()]
            self._before_pass = weights, kept
        self.schedules.begin(iterations)

    @torch.no_grad()
    def _rewind_pass(self) -> bool:
        if self._before_pass is None or not self.is_open or not self.schedules.is_misplaced():
            return False
        if self.site is not None:
            self.site.console.log(
                f"this site has missed rounds, and has counted the steps of its schedules in pass {self.site.step}; "
                "it discards the result, and repeats the pass with the schedules at the run's position"
            )
        weights, kept = self._before_pass
        self._before_pass = None
        self.schedules.rewind(lambda: self._rewound.load(kept))
        tensors = self._tensors.now()
        for name, values in weights.items():
            assign(tensors[name], values)
        self.evidence.next_pass()
        return True

    def _gather_kept(self) -> list[Kept]:
        """The state of all ranks, for a checkpoint. Runs on the worker's thread, while they wait in `_advance`."""
        if self._waiting_state is None:
            return [self._kept.saved()]
        if not self._waiting_state:
            raise UsageError("cannot save a checkpoint, because the script has left its loop during a pass")
        self._ranks.tell((GATHER, 0, None))
        return self._ranks.gather(self._waiting_state)

    def _exchange_with_worker(self, site: ScriptSite, has_trained: bool) -> tuple[str, int, Any]:
        """Give the worker the result of a pass, if any, and wait for the next weights.

        Returns:
            What to broadcast to all ranks: the next action, the pass index, and any restored state.
        """
        if not has_trained:
            message = self._start_worker(site)
        else:
            self._check_pass(site)
            self._accountants.save()
            site.loop_state = self._loop_state()
            metrics = self._metrics
            self._metrics = {}
            message = site.answer(Trained(metrics, max(1, self.clock.work) if self.clock else 1))
        if not isinstance(message, Train | Finished):
            if site.learner.failure is not None:
                raise site.learner.failure
            is_exchanged = has_trained and isinstance(message, Stopped) and site.exchanged_step == site.step
            return STOP, site.step if is_exchanged else 0, None
        self._check_untrained_averages(site, isinstance(message, Finished))
        self._raise_rejection(site)
        if self.clock is not None and isinstance(message, Train):
            self.clock.start(self.clock.seconds if message.seconds is None else message.seconds, message.overtime)

        restored, site.restored = site.restored, None
        return (TRAIN, message.step - 1, restored) if isinstance(message, Train) else (FINISH, message.step, restored)

    def _has_trained(self) -> bool:
        """Whether this process has taken a step. At a rate of 0 only the loop shows that."""
        return self.fraction > 0 or self._idle.has_trained()

    def has_changed(self) -> bool:
        return self._idle.has_changed()

    def _start_worker(self, site: ScriptSite) -> ToScript:
        # The script may have loaded weights since it called `rounds`.
        self._tensors.check_frozen(is_thorough=True)
        site.learner.pull()
        is_in_parts = isinstance(site.settings.mode, PartialExchange)
        if self._idle.are_single_steps and is_in_parts and site.learner.is_costly_to_read:
            site.learner.has_quick_passes = True
        return site.start()

    def _check_pass(self, site: ScriptSite) -> None:
        """Give the learner the result of a pass. Raises UsageError: it cannot be shared."""
        is_check_due = site.step in (1, self._total) or site.step % PASSES_PER_CHECK == 0
        if not self._idle.are_short or is_check_due:
            self._tensors.check_frozen(is_thorough=is_check_due)
        site.learner.pull(checks=is_check_due or not site.learner.has_quick_passes)
        if not self._idle.are_single_steps and time.monotonic() - self._pass_began_s > LONG_PASS_S:
            site.learner.fetch()
        self._idle.end_pass(site.step)
        if not self._passes:
            site.constants.end_first_pass()
            self._check_first_pass(site)
        self._passes += 1

    def _check_first_pass(self, site: ScriptSite) -> None:
        """Raises UsageError: the pass has drawn privacy noise that a restart could repeat."""
        if site.settings.max_workers == 1:
            return
        has_gradient = any(one.grad is not None for one in self._tensors.now().values() if one.is_leaf)
        site.has_gradients = has_gradient or bool(optimisers_of(self.networks, torch.optim.Optimizer))
        if not set(private_noise.private_optimisers(self.networks)) <= set(self._private_optimisers):
            site.reject(
                "a restart could repeat the noise of Opacus, and reset its accountant; call make_private before "
                "degan.rounds"
            )
            self._raise_rejection(site)

    def _check_untrained_averages(self, site: ScriptSite, is_finished: bool) -> None:
        """Once in the middle of the run, and after it. A worker that has come late may just have missed the updates."""
        learner, enough = site.learner, math.ceil(min(self._total / 2, ENOUGH_PASSES))
        is_due = self._passes == enough or (is_finished and self._passes > enough)
        if not is_due or not learner.untrained_averages():
            return
        is_gossip = site.settings.mode.traits.gossips and site.outgoing.sends(UPDATES)
        if is_gossip or uses_trained_averages(site.settings, site.outgoing):
            return
        for name in learner.average_updates.trained_elsewhere(learner.view(STATISTICS)):
            site.reject(
                f"ema: this worker never updates the EMA in {name!r}, and this run cannot leave such a copy out of the "
                "mean; update it at every worker"
            )


class _Process:
    loop: Rounds | None = None


def current() -> Rounds | None:
    """The most recent loop of this process."""
    return _Process.loop


def progress() -> float:
    """The fraction of the run that is over, from 0 to 1, for a learning rate schedule; 0 before the loop.

        scheduler = torch.optim.lr_scheduler.LambdaLR(optimiser, lambda _: 1 - degan.progress())

    It grows with each iteration of `degan.rounds` and each step of a Trainer, and is the run's after a resume or a late
    join. All ranks get the same value.
    """
    return 0.0 if _Process.loop is None else _Process.loop.progress


def forget() -> None:
    """Forget the loop, before a worker runs a script in this process."""
    _Process.loop = None


def rounds(
    model: nn.Module | Mapping[str, nn.Module],
    samples: int,
    rounds: int | None = None,
    keep: Any = (),
    *,
    over: range | None = None,
    steps: int | None = None,
    seconds: float | None = None,
    work: int = 1,
    ema: Any = None,
    trained: Any = None,
    labels: Any = None,
    carry: Any = None,
    weight_copies: Any = None,
) -> Rounds:
    """The loop over the epochs of your script: `for epoch in degan.rounds(model, samples=len(data), rounds=10):`.

    At the top of each pass the model has the shared weights, and after the loop the final ones. It yields the number
    of the pass from 0, as `range` does; after a resume or a late join it begins with a later one. For a loop over
    steps, write `for step in degan.rounds(model, samples=len(data), over=range(5000), steps=100):`. With `seconds` it
    yields this worker's count of steps, until `rounds` passes of that length are over.

    Args:
        model: a network, or several by name. It may be compiled or wrapped in DistributedDataParallel.
        samples: the number of this site's training samples, which is its weight in the mean.
        rounds: the number of passes, unless `run.steps` is set.
        keep: what a resume needs besides the model: the optimiser, the scheduler, anything with a `state_dict`, and
            the names of global variables.
        over: the numbers to yield, instead of `rounds`, such as `range(1, epochs + 1)`.
        steps: how many iterations make a pass; the last pass may be shorter.
        seconds: how long a pass lasts, unless `mode.local_time_s` is set. Each worker then counts by its work.
        work: with `seconds`, the size of a step at this rank, such as its batch size, if it differs between workers.
        ema: an EMA of a network, or several by name: a copy, an object that holds one, or a list of tensors.
        trained: the networks, parameters or optimisers that are trained although `requires_grad` is off now.
        labels: what the indices in the data mean, which must be the same at all sites: a list of class names or
            tokens, a dict of name to index, or a dict of several such. False declares that there are none. Sites with
            their own data must give it.
        carry: what a worker that joins takes from a peer, named as in `keep`, and kept too. True stands for the
            optimisers in `keep`.
        weight_copies: tensors from which the optimiser writes the weights, such as master weights, or functions from a
            parameter to such a tensor, as `lambda p: optimiser.state[p]["z"]`. They are averaged with the weights.
            False declares that there are none. An optimiser from outside `torch.optim` needs it.

    Returns:
        An iterable for one `for` loop. A pass is the training between two exchanges, by default one iteration.

    Raises:
        UsageError: an argument cannot be used. In a worker the script ends instead, and the worker shows its source
            line. A second call in a worker ends the script too.
    """
    call = RoundsCall(model)
    is_in_worker = environment.WORKER_PID in os.environ
    try:
        samples = check_count("samples", samples, least=1)
        keep, carry = as_list(keep), [one for one in as_list(carry) if one is not False]
        keep = [*keep, *(one for one in carry if one is not True and not any(one is kept for kept in keep))]
        keep = with_variables(keep, call.frame)
        iterations = Iterations.of(rounds, over, steps, seconds)
        if check_count("work", work, least=1) > 1 and seconds is None:
            raise UsageError("work: only passes by the clock count it; add seconds=, or leave it out")
        facts = None if labels is None else label_facts(labels)
        copies = None if weight_copies is None else [one for one in as_list(weight_copies) if one is not False]
        arguments = Arguments(model, samples, iterations, keep, ema, trained, facts, carry, copies)
        if not is_in_worker:
            _Process.loop = _standalone_loop(arguments)
        elif _Process.loop is not None:
            raise UsageError("degan.rounds is called a second time, and a worker has one loop; put all phases into it")
        else:
            _Process.loop = WorkerRounds(arguments, call)
    except UsageError as error:
        if not is_in_worker:
            raise
        exit_with_error(call.refusal(error))
    _Process.loop.work = work
    return _Process.loop


def _standalone_loop(arguments: Arguments) -> Rounds:
    networks = arguments.networks()
    loop: Rounds
    if environment.WITHOUT_PEERS in os.environ:
        from degan.features.script.without_peers import RoundsWithoutPeers

        loop = RoundsWithoutPeers(networks, arguments.samples)
    elif (total := arguments.iterations.rounds) is None:
        raise UsageError("the number of passes is missing; add rounds=N or over=range(...) to degan.rounds")
    else:
        carried_objects(arguments.carry, KeptState(arguments.keep, torch.device("cpu")).objects)
        loop = LoneRounds(networks, total)
        if arguments.iterations.seconds is not None:
            loop.clock = Clock(arguments.iterations.seconds, ranks.Ranks())
    loop.iterations = arguments.iterations
    return loop
