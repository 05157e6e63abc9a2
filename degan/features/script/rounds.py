"""`degan.rounds`: the loop over epochs of a user's script, in which each pass is one round of a run.

| the script runs | a pass begins with |
| --- | --- |
| as plain `python train.py` | the result of the pass before; there is no server, and nothing is saved |
| in a worker, as its only process or rank 0 | the shared weights |
| as another rank of a worker | the weights of rank 0 |
"""

from __future__ import annotations

import contextlib
import operator
import os
import secrets
from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from degan.errors import UsageError
from degan.features.script import environment, ranks, site
from degan.features.script.accountants import Accountants
from degan.features.script.kept_state import Kept, KeptState
from degan.features.script.loop import Rounds, exit_with_error
from degan.features.script.place import RoundsCall
from degan.features.script.samplers import reseed_samplers
from degan.features.script.site import ScriptSite, StopScript
from degan.features.script.tensors import ScriptTensors, bit_checksums, networks_of
from degan.features.script.turns import Finished, Train, Trained

TRAIN, FINISH, STOP, GATHER = "train", "finish", "stop", "gather"
# How many initial passes may leave the model unchanged, as with a learning rate that starts at 0.
MAX_IDLE_PASSES = 2


class WorkerRounds(Rounds):
    """The loop of a script that runs in a worker, on any rank.

    Raises:
        UsageError: the networks or `keep` cannot be used.
    """

    def __init__(self, networks: dict[str, nn.Module], samples: int, total: int | None, keep: Any, call: RoundsCall):
        self.site = site.current()
        self._ranks = ranks.Ranks()
        self._call = call
        if (self.site is None) == (self._ranks.rank == 0):
            raise UsageError(
                "the worker must be rank 0, and this process is a child of it; instead of starting processes in the "
                "script, use --set script.ranks=N or torchrun"
            )

        agreed = (self.site.agree_on_steps(total), self.site.settings.keep_local) if self.site else None
        total, keep_local = self._ranks.tell(agreed)
        self._is_secure = self._ranks.tell(self.site is not None and self.site.settings.privacy.has_secure_sum)
        super().__init__(networks, total)
        self._tensors = ScriptTensors(networks, keep_local)
        self._mutable_names = sorted(self._tensors.now().keys() - set(self._tensors.frozen))
        device = next(one.device for one in self._tensors.now().values() if one.requires_grad)
        self._kept = KeptState(keep, device)
        self._accountants = Accountants(self._kept.objects, self.site.home if self.site else None)
        self._checksums: list[int] = []
        # How many passes have changed nothing since the start; None once one has.
        self._idle_passes: int | None = 0

        # This rank's state while it waits for the worker. Only a checkpoint reads its tensors.
        self._waiting_state = self._kept.saved()
        if self.site is not None:
            self.site.gather_kept = self._gather_kept
            self.site.prepare(self._tensors, samples, call.refusal)

    def _advance(self, has_trained: bool) -> None:
        try:
            self._waiting_state = self._kept.saved()
            self._ranks.wait_for_all()
            action = self._exchange_with_worker(self.site, has_trained) if self.site is not None else None
            kind, index, restored = self._ranks.tell(action)
            while kind == GATHER:
                self._ranks.gather(self._waiting_state)
                kind, index, restored = self._ranks.tell()
            self._waiting_state = []
            if kind == STOP:
                self._has_left = True
                raise StopScript(0)

            self._ranks.share(self._tensors.now(), self._mutable_names)
            if restored:
                self._kept.load(self._ranks.select_own(restored))
            if restored or not has_trained:
                self._accountants.load(self._ranks.tell(self._accountants.read()))
                if self._is_secure:
                    # With a reproducible batch order, a resume would repeat an update in a sum with different sites.
                    secret = self._ranks.tell(secrets.randbits(63))
                    self._kept.reseed(secret)
                    reseed_samplers(secret)
        except UsageError as error:
            self._has_left = True
            exit_with_error(self._call.refusal(error))
        self.index = index
        self._is_ready = kind == TRAIN
        self.is_finished = kind == FINISH
        self._checksums = self._compute_checksums()

    def _gather_kept(self) -> list[Kept]:
        """The state of all ranks, for a checkpoint. Runs on the worker's thread, while they wait in `_advance`."""
        if not self._waiting_state:
            raise UsageError("cannot save a checkpoint, because the script has left its loop during a pass")
        self._ranks.tell((GATHER, 0, None))
        return self._ranks.gather(self._waiting_state)

    def _exchange_with_worker(self, site: ScriptSite, has_trained: bool) -> tuple[str, int, Any]:
        """Give the worker the result of a pass, if any, and load the next weights.

        Returns:
            What to broadcast to all ranks: the next action, the pass index, and any restored state.
        """
        if not has_trained:
            # The script may have loaded weights since it called `rounds`.
            site.learner.pull()
            message = site.start()
        else:
            site.learner.pull()
            self._check_trained(site)
            self._accountants.save()
            metrics = self._metrics
            self._metrics = {}
            message = site.answer(Trained(metrics))
        if not isinstance(message, Train | Finished):
            return STOP, 0, None

        site.learner.push()
        restored, site.restored = site.restored, None
        return (TRAIN, message.step - 1, restored) if isinstance(message, Train) else (FINISH, message.step, restored)

    def _compute_checksums(self) -> list[int]:
        """Checksums that show whether a pass has changed the model."""
        tensors = self._tensors.now()
        return bit_checksums([tensors[name] for name in self._mutable_names]) if self.site else []

    def _check_trained(self, site: ScriptSite) -> None:
        """Refuse a loop that trains a model other than the shared one. Raises UsageError."""
        is_idle = self._compute_checksums() == self._checksums
        self._call.check_not_replaced(is_idle)
        if not is_idle:
            self._idle_passes = None
            return

        fix = "train the model that degan.rounds was given, and no copy of it"
        if self._idle_passes is not None:
            self._idle_passes += 1
            if self._idle_passes > MAX_IDLE_PASSES or self._idle_passes == self._total:
                raise UsageError(f"no pass of the loop has changed the model; {fix}")
        site.console.warn(f"pass {site.step} has not changed the model; {fix}")


class _Process:
    """Holds the loop of this process."""

    loop: Rounds | None = None


def current() -> Rounds | None:
    """The most recent loop of this process."""
    return _Process.loop


def forget() -> None:
    """Forget the loop, before a worker runs a script in this process."""
    _Process.loop = None


def rounds(
    model: nn.Module | Mapping[str, nn.Module], samples: int, rounds: int | None = None, keep: Any = ()
) -> Rounds:
    """The loop over the epochs of your script: `for epoch in degan.rounds(model, samples=len(data), rounds=10):`.

    At the top of each pass the model has the shared weights, and after the loop the final ones. It yields the number
    of the pass from 0, as `range` does; after a resume or a late join it begins with a later one.

    Args:
        model: a network, or several by name. It may be compiled or wrapped in DistributedDataParallel.
        samples: the number of this site's training samples, which is its weight in the mean.
        rounds: the number of passes, unless `run.steps` is set.
        keep: what a resume needs besides the model: the optimiser, the scheduler, anything with a `state_dict`.

    Raises:
        UsageError: an argument cannot be used. In a worker the script ends instead, and the worker shows its source
            line.
    """
    call = RoundsCall(model)
    is_in_worker = environment.WORKER_PID in os.environ
    try:
        networks = networks_of(model)
        samples = _check_count("samples", samples, least=1)
        total = None if rounds is None else _check_count("rounds", rounds, least=0)
        if not is_in_worker:
            _Process.loop = _standalone_loop(networks, samples, total, keep)
        elif _Process.loop is not None:
            raise UsageError("degan.rounds is called a second time, and a worker has one loop; put all phases into it")
        else:
            _Process.loop = WorkerRounds(networks, samples, total, keep, call)
    except UsageError as error:
        if not is_in_worker:
            raise
        exit_with_error(call.refusal(error))
    return _Process.loop


def _standalone_loop(networks: dict[str, nn.Module], samples: int, total: int | None, keep: Any) -> Rounds:
    if environment.WITHOUT_PEERS in os.environ:
        from degan.features.script.without_peers import RoundsWithoutPeers

        return RoundsWithoutPeers(networks, samples)
    if total is None:
        raise UsageError("the number of passes is missing; add rounds=N to degan.rounds")
    KeptState(keep, torch.device("cpu"))
    return Rounds(networks, total)


def _check_count(name: str, value: Any, least: int) -> int:
    with contextlib.suppress(TypeError):
        if not isinstance(value, bool) and least <= operator.index(value) < 2**48:
            return operator.index(value)
    shown = repr(value) if isinstance(value, int | float | str) else f"a {type(value).__name__}"
    raise UsageError(f"{name}: expected an integer of at least {least}, found {shown}")
