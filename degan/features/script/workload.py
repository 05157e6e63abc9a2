"""The workload of a script, which reads its data and measures its model by itself."""

from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch

import degan.settings
from degan import user_code
from degan.core.job.workload import ModeState, Workload
from degan.core.runtime.rounds.shared_vectors import OWN_NETWORKS_PREFIX
from degan.data import contents
from degan.data.dataset_summary import UNLABELLED, DatasetSummary
from degan.errors import UsageError
from degan.features.script import gpus, site, twins
from degan.features.script.blind_comparison import BlindComparison
from degan.features.script.idle import FIRST_UPDATES
from degan.features.script.learner import ScriptLearner
from degan.features.script.outgoing import sends_buffer_digests
from degan.features.script.tensors import is_copy
from degan.metrics.metric import Metric
from degan.outgoing.fields import UPDATES
from degan.outgoing.policy import Outgoing
from degan.settings import Experiment
from degan.settings.schema.modes.optional import optional_settings
from degan.storage.artifacts.checkpoints import FROZEN_DIGEST_KEY, Checkpoint
from degan.storage.artifacts.learner_state import strip_prefix
from degan.storage.runs.environment import usable_cores
from degan.storage.runs.folder import FORKED_KEY
from degan.training.device.choice import name_of
from degan.training.optim.names import CLASSIFIER
from peers.bus.interface import Bus
from peers.untrained import UntrainedCopies

KEEP_PREFIX, EXACT_PREFIX, MODE_PREFIX = "keep.", "exact.", "mode."
# The tensors that only this worker has.
OWN_PREFIXES = KEEP_PREFIX, f"{MODE_PREFIX}{OWN_NETWORKS_PREFIX}."
# The script may read anything, so its checkpoints do not identify its data.
DATA_DIGEST = "script"
# In a checkpoint's values: the numbers of ranks and of their kept objects; zeros if it has only the shared tensors.
KEPT_KEY = "kept"
# In a checkpoint's values, unless it is 0: `Learner.untrained_averages`.
UNTRAINED_KEY = "untrained"


class ScriptData(DatasetSummary, frozen=True):
    def summary(self) -> str:
        return f"{sum(self.train):,} training samples, which the script reads{f' in {self.root}' if self.root else ''}"

    def lines(self, shows_details: bool = True) -> list[str]:
        return [f"data: {self.summary()}" + (f" (digest of the files {self.contents})" if self.contents else "")]


class ScriptWorkload(Workload):
    """The networks of the script that runs in this process. It sets its own number of threads."""

    learner: ScriptLearner
    classes = (UNLABELLED,)

    def __init__(self, settings: Experiment, worker: int, outgoing: Outgoing):
        script = site.current()
        assert script is not None, "the script has started this worker"
        self.settings = settings
        self.worker = worker
        self.outgoing = outgoing
        self.script = script
        self.learner = script.learner
        self.counts = [
            [self.samples] if number == worker else [] for number in range(max(settings.workers, worker + 1))
        ]
        self.facts = user_code.code_metadata() | script.labels
        root = settings.data.folder or ""
        self.found = ScriptData(
            data=settings.data.name,
            root=root,
            classes=self.classes,
            train=(self.samples,),
            test=(0,),
            digest=DATA_DIGEST,
            contents=contents.of_folder(Path(root).expanduser()) if root else None,
        )
        self._has_begun = self._has_compared = False
        self._blind_comparison = None
        if script.constants and outgoing.sends("initial") and not sends_buffer_digests(settings):
            self._blind_comparison = BlindComparison()
        self._untrained_copies = None
        if settings.mode.traits.gossips and self.learner.averages and outgoing.sends(UPDATES):
            self._untrained_copies = UntrainedCopies()

    @property
    def samples(self) -> int:
        return self.learner.samples

    @property
    def drawn(self) -> int:
        is_by_clock = optional_settings(self.settings.mode).local_time_s is not None
        return self.script.work * (1 if is_by_clock else self.samples)

    @property
    def pool_threads(self) -> int | None:
        if self.settings.bus.threads is None and self.learner.has_quick_passes:
            # One thread prepares the next mean while the script trains.
            return min(2, usable_cores())
        return self.settings.bus.threads

    @property
    def device_name(self) -> str:
        devices = {one.device for network in self.learner.modules.values() for one in network.parameters()}
        return ", ".join(sorted(map(name_of, devices)))

    @property
    def local_names(self) -> set[str]:
        return self.learner.tensors.local

    def check(self) -> list[str]:
        for warning in gpus.warnings(self.learner.modules.values()):
            self.script.console.warn(warning)
        return super().check()

    def call_before_pass(self, callback: Callable[[], None]) -> None:
        self.script.before_pass = callback

    def has_state_of(self, step: int) -> bool:
        return not self.script.is_in_pass and (step >= self.script.step or bool(self.script.restored))

    def joiner_checkpoint(
        self, step: int, mode_state: ModeState, model: np.ndarray, previous: Checkpoint | None, **values: Any
    ) -> Checkpoint:
        arrays, mode_values = mode_state
        tensors = self.learner.shared_tensors(model)
        optimiser = {MODE_PREFIX + name: torch.from_numpy(array) for name, array in arrays.items()}
        optimiser = {name: one for name, one in optimiser.items() if not name.startswith(OWN_PREFIXES)}
        if self.learner.is_rounded and not self.settings.mode.traits.streams:
            optimiser[EXACT_PREFIX + CLASSIFIER] = torch.tensor(model[: self.learner.size], device="cpu")
        own = {"passes": 0, "loop": self.script.loop_state._replace(done=0, counts=())._asdict(), KEPT_KEY: [0, 0]}
        if previous is not None:
            tensors = previous.model | tensors
            optimiser |= {name: one for name, one in previous.optimiser.items() if name.startswith(OWN_PREFIXES)}
            own = {key: previous.values[key] for key in (*own, FORKED_KEY) if key in previous.values}
        all_values = own | self._common_values(mode_values) | values
        return Checkpoint(step, tensors, optimiser, all_values, degan.settings.agreed(self.settings))

    def _common_values(self, mode_values: dict[str, Any]) -> dict[str, Any]:
        untrained = self.learner.untrained_averages()
        return {
            "code": user_code.code_metadata(),
            "data_digest": DATA_DIGEST,
            "mode": mode_values,
            "sample_shape": [],
            "classes": 1,
            FROZEN_DIGEST_KEY: self.learner.layout.frozen,
            **({UNTRAINED_KEY: untrained} if untrained else {}),
        }

    def checkpoint(self, step: int, mode_state: ModeState, **values: Any) -> Checkpoint:
        learner, (arrays, mode_values) = self.learner, mode_state
        # The algorithm computes in float32, even if the model has a lower precision. A stream has its own shared
        # weights, and its next pass rounds these anyway.
        needs_exact = not self.settings.mode.traits.streams or step >= self.settings.run.steps
        exact = {name: learner.view(name) for name in learner.sizes} if learner.is_rounded and needs_exact else {}
        optimiser = {
            f"{prefix}{name}": torch.from_numpy(array)
            for prefix, group in ((MODE_PREFIX, arrays), (EXACT_PREFIX, exact))
            for name, array in group.items()
        }
        ranks = self.script.restored or self.script.gather_kept()
        for rank, kept in enumerate(ranks):
            for index, tensors in enumerate(kept):
                optimiser |= {f"{KEEP_PREFIX}{rank}.{index}.{name}": one for name, one in tensors.items()}

        all_values = {
            "passes": self.script.work,
            "loop": self.script.loop_state._asdict(),
            KEPT_KEY: [len(ranks), len(ranks[0])],
            **self._common_values(mode_values),
            **({FORKED_KEY: True} if self.script.restored and self.script.is_forked else {}),
            **values,
        }
        tensors = learner.tensors.now()
        mirrors = learner.tensors.mirrors
        frozen = {name: tensors[mirrors.get(name, name)].detach() for name in learner.tensors.frozen}
        return Checkpoint(
            step, learner.live_tensors(), optimiser, all_values, degan.settings.agreed(self.settings), frozen
        )

    def restore(self, checkpoint: Checkpoint) -> ModeState:
        learner, values = self.learner, checkpoint.values
        ranks, count = values[KEPT_KEY]
        try:
            if any(map(is_copy, checkpoint.model)) != any(map(is_copy, learner.tensors.now())):
                raise UsageError("weight_copies has changed; start a new run, and call degan.load before its optimiser")
            if values[FROZEN_DIGEST_KEY] != learner.layout.frozen:
                raise UsageError("it was trained on other frozen parameters; load and freeze the same layers as then")
            learner.load_tensors(checkpoint.model if ranks else learner.tensors.now() | checkpoint.model)
        except UsageError as error:
            which = f"{self.settings.unit} {checkpoint.step}"
            raise UsageError(f"the checkpoint of {which} does not fit: {error}") from None
        if values.get("code", user_code.code_metadata()) != user_code.code_metadata() and FORKED_KEY not in values:
            which = f"{self.settings.unit} {checkpoint.step}"
            user_code.warn(f"the script has changed since the checkpoint of {which}, and continues it")
        learner.load({name: one.numpy() for name, one in strip_prefix(EXACT_PREFIX, checkpoint.optimiser).items()}, {})

        parts: dict[tuple[int, int], dict[str, torch.Tensor]] = defaultdict(dict)
        for key, tensor in strip_prefix(KEEP_PREFIX, checkpoint.optimiser).items():
            rank, index, name = key.split(".")
            parts[int(rank), int(index)][name] = tensor
        self.script.restored = [[parts[rank, index] for index in range(count)] for rank in range(ranks)]
        learner.average_updates.untrained &= values.get(UNTRAINED_KEY, 0)
        self.script.is_forked = FORKED_KEY in values
        self.script.work = values["passes"]
        self.script.loop_state = site.LoopState.of_checkpoint(values)
        arrays = {name: one.numpy() for name, one in strip_prefix(MODE_PREFIX, checkpoint.optimiser).items()}
        return arrays, values["mode"]

    def begin_step(self, step: int, rate_share: float) -> None:
        # A first round that is repeated may find the result of a pass in the learner.
        if step == 1 and not self._has_begun:
            self.learner.note_initial()
        self._has_begun = True
        self.script.next_step = step

    def end_step(self, step: int, bus: Bus) -> None:
        self.script.exchanged_step = step
        if self._untrained_copies is not None:
            # The script's tensors still have the result of its pass.
            self._untrained_copies.announce(bus, self.learner.untrained_averages(), step)
            self.learner.keep_own_averages(self._untrained_copies.kept(bus))
        if self._blind_comparison is not None:
            constants = self.script.constants
            digests = self._blind_comparison.end_step(bus, constants.digests, step == self.settings.run.steps)
            if difference := constants.difference(digests):
                self._blind_comparison = None
                self.script.reject(difference)
        checksums = self.script.first_updates
        is_complete = len(checksums) == FIRST_UPDATES or (bool(checksums) and step == self.settings.run.steps)
        if is_complete and not self._has_compared and self.outgoing.sends(UPDATES):
            self._has_compared = True
            self._compare_with_peers(bus, list(checksums))

    def _compare_with_peers(self, bus: Bus, checksums: list[int]) -> None:
        constants = self.script.constants
        digests = constants.digests if sends_buffer_digests(self.settings) else []
        posts = twins.exchange_posts(bus, {"checksums": checksums, "constants": digests})
        if workers := sorted(peer for peer, post in posts.items() if post.get("checksums") == checksums):
            self.script.reject(twins.describe_twins([self.worker, *workers]), is_certain=self.script.has_gradients)
        if difference := constants.difference({peer: post.get("constants") for peer, post in posts.items()}):
            self.script.reject(difference)

    def watch(self, record: Callable[[int, list[Metric]], None]) -> None:
        self.script.write_metrics = record
