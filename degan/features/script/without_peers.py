"""The loop of a script that its worker runs again without peers, for the verdict and the personal model.

| run | its passes | the model after the loop |
| --- | --- | --- |
| `alone` | as many as the run has, from the run's initial weights | the best on the validation cases |
| `personal` | a short fine-tuning of the joint model, then one for each other candidate | the chosen candidate |

Only the script can validate a model. So a candidate gets a pass in which its weights are restored after each optimiser
step; a score counts for it only if the weights are bitwise the candidate's. The script ends at its test.

The worker and this process communicate through files in one folder. Rank 0 decides, and broadcasts its weights.
"""

import math
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import msgspec
import safetensors.torch
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from degan.errors import UsageError
from degan.features.script import environment
from degan.features.script import score_statistics as stored
from degan.features.script.clock import Clock
from degan.features.script.evidence import Digest, digest_of
from degan.features.script.loop import Rounds
from degan.features.script.ranks import Ranks
from degan.features.script.score_statistics import Scores
from degan.features.script.site import StopScript
from degan.features.script.tensors import Networks, Tensors
from degan.features.verdict import personal
from degan.features.verdict.records import ALONE
from degan.training.device.transfers import assign
from degan.utils.atomic import write_atomically

Name = Literal["alone", "personal"]
PLAN, PROGRESS, CHOICE = "plan.json", "progress.json", "choice.json"
# Suffixes for the name of a model.
WEIGHTS, VALIDATION, TEST = ".safetensors", ".validation", ".test"

NO_VALIDATION = "the script has no validation to choose on; call degan.score inside its loop"


class RerunPlan(msgspec.Struct):
    """What the worker asks for.

    Attributes:
        passes, samples: the first run's numbers of passes and samples.
        validated_at: the index of a pass in which the script validates.
        has_repeated: whether the first run has repeated its validation after the loop.
        initial: the file with the run's initial weights; "" to begin with the script's own.
        seconds: the length of the first run's passes by the clock.
    """

    name: Name
    passes: int
    samples: int
    validated_at: int = 0
    has_repeated: bool = False
    initial: str = ""
    seconds: float | None = None


class RerunProgress(msgspec.Struct):
    """What the script has done.

    Attributes:
        validated_at: the index of the newest pass with a validation.
        best_at: the number of the pass with the best validation.
        is_tested_on_validation: whether the test has repeated the validation that the model was chosen on.
    """

    passes: int = 0
    validated_at: int | None = None
    best_at: int | None = None
    is_tested_on_validation: bool = False


def tuning_passes(passes: int) -> int:
    """The length of the fine-tuning after a run of `passes` passes."""
    return math.ceil(passes / 10)


@dataclass
class _Candidate:
    weights: Tensors
    digest: Digest
    validation: Scores | None = None

    @classmethod
    def of(cls, tensors: Tensors, validation: Scores | None = None) -> _Candidate:
        memory_format = torch.contiguous_format
        weights = {
            name: one.detach().to("cpu", copy=True, memory_format=memory_format) for name, one in tensors.items()
        }
        return cls(weights, digest_of(weights), validation)


class _BestWeights:
    """Keeps the weights with the best validation score; on a tie, the later ones."""

    def __init__(self) -> None:
        self._best: _Candidate | None = None
        self._cost = math.inf
        self._is_newest = True

    def offer(self, tensors: Tensors, scores: Scores) -> bool:
        """Returns whether these are the best so far."""
        self._is_newest = scores.cost <= self._cost
        if self._is_newest:
            self._best = _Candidate.of(tensors, scores)
            self._cost = scores.cost
        return self._is_newest

    def result(self, last: Tensors) -> _Candidate:
        """Return the best weights, or the unvalidated `last` ones if the latest validation was the best."""
        if self._best is None or (self._is_newest and digest_of(last) != self._best.digest):
            return _Candidate.of(last)
        return self._best


class _Pin:
    """Calls `restore` after each optimiser step, and before the next forward pass, because an EMA moves in between."""

    def __init__(self, restore: Callable[[], None], has_ema: bool):
        self._restore = restore
        self._has_stepped = False
        self._hooks = [register_optimizer_step_post_hook(self._after_step)]
        if has_ema:
            self._hooks.append(torch.nn.modules.module.register_module_forward_pre_hook(self._before_forward))

    def _after_step(self, *step: object) -> None:
        self._restore()
        self._has_stepped = True

    def _before_forward(self, *call: object) -> None:
        if self._has_stepped:
            self._has_stepped = False
            self._restore()

    def remove(self) -> None:
        for hook in self._hooks:
            hook.remove()


class RoundsWithoutPeers(Rounds):
    """Raises UsageError: the script has different data than in its first run."""

    def __init__(self, networks: Networks, samples: int):
        self._folder = Path(os.environ[environment.WITHOUT_PEERS])
        self._plan = msgspec.json.decode((self._folder / PLAN).read_bytes(), type=RerunPlan)
        super().__init__(networks, self._plan.passes)
        if self.rank == 0 and samples != self._plan.samples:
            raise UsageError(
                f"the script has {samples:,} samples, and had {self._plan.samples:,} in its first run; "
                "make its data deterministic"
            )

        self._ranks = Ranks()
        self.clock = None if self._plan.seconds is None else Clock(self._plan.seconds, self._ranks)
        self._progress = RerunProgress()
        self._best = _BestWeights()
        self._trained = self._plan.passes if self._plan.name == ALONE else tuning_passes(self._plan.passes)
        self._candidates: dict[str, _Candidate] = {}
        self._tried: set[str] = set()
        self._hook: _Pin | None = None
        self._selection_scores: Scores | None = None
        if self._plan.name != ALONE:
            self._begin_with_joint()

    def _begin_with_joint(self) -> None:
        alone, joint = (
            _Candidate.of(safetensors.torch.load_file(self._folder / f"{name}{WEIGHTS}"))
            for name in (ALONE, personal.JOINT)
        )
        if (path := self._folder / f"{ALONE}{VALIDATION}").exists():
            alone.validation = stored.read(path)
        blend = _Candidate.of(personal.blend(alone.weights, joint.weights))
        self._candidates = {ALONE: alone, personal.JOINT: joint, personal.BLEND: blend}
        self._load(joint.weights)

    def _advance(self, has_trained: bool) -> None:
        if not has_trained and self._plan.name == ALONE and self._plan.initial:
            # Not before, because the script may have loaded weights since it called `rounds`.
            self._load(self.evidence.tensors() | safetensors.torch.load_file(self._plan.initial))
        self._progress.passes += has_trained
        done = self._progress.passes
        self._write(PROGRESS, self._progress)
        if self._hook is not None:
            self._hook.remove()
        if self.clock is not None:
            self.clock.start(self.clock.seconds)

        if done < self._trained:
            self.index = done
            self._is_ready = True
            return
        if done == self._trained and self._plan.name != ALONE:
            self._candidates[personal.FINE_TUNED] = self._best.result(self.evidence.tensors())
        waiting = [name for name, one in self._candidates.items() if one.validation is None and name not in self._tried]
        # A schedule or a Trainer may not continue beyond the run's length.
        name = self._ranks.tell(waiting[0] if waiting and done < self._plan.passes else None)
        if name is None:
            self.index = self._plan.passes
            self._is_ready = False
            self.is_finished = True
        else:
            self._tried.add(name)
            self._pin_weights(self._candidates[name].weights)
            self.index = self._plan.validated_at
            self._is_ready = True

    def _pin_weights(self, weights: Tensors) -> None:
        self._share(weights)
        held = _Candidate.of(self.evidence.tensors()).weights
        self._hook = _Pin(lambda: self._load(held), has_ema=bool(self.networks.sources))

    def _load(self, weights: Tensors) -> None:
        for name, tensor in self.evidence.tensors().items():
            # Through `.data`, because the graph of another optimiser's step may hold the tensor.
            assign(tensor.data, weights[name])

    def _share(self, weights: Tensors) -> None:
        self._load(weights)
        self._ranks.share(self.evidence.tensors(), self.evidence.names)

    def leave(self) -> None:
        # If the script stops early by its own rule, its training counts as finished.
        if not self.evidence.is_closed:
            if self._hook is not None:
                self._hook.remove()
            self._load_and_save_choice()
            self.is_finished = True
        super().leave()

    def _load_and_save_choice(self) -> None:
        """Load the selected weights into the model, and save them."""
        chosen = self._best.result(self.evidence.tensors()) if self._plan.name == ALONE else self._choose()
        self._selection_scores = self.evidence.validation = chosen.validation
        self.evidence.may_repeat = self._plan.has_repeated
        if self.is_finished:
            self._share(chosen.weights)
        else:
            # After an error the other ranks would never answer.
            self._load(chosen.weights)
        if self.rank == 0:
            safetensors.torch.save_file(chosen.weights, self._folder / f"{self._plan.name}{WEIGHTS}")
            if chosen.validation is not None and self._plan.name == ALONE:
                stored.write(self._folder / f"{ALONE}{VALIDATION}", chosen.validation)

    def _choose(self) -> _Candidate:
        validated = {name: one.validation for name, one in self._candidates.items() if one.validation is not None}
        if ALONE not in validated or validated.keys().isdisjoint({personal.JOINT, personal.FINE_TUNED}):
            side = "joint" if ALONE in validated else "lone"
            record = personal.without_evidence(f"the {side} model has no validation; call degan.score in each pass")
        elif not all(one.is_comparable(validated[ALONE]) for one in validated.values()):
            record = personal.without_evidence(
                "the validation cases or their order differ between runs; make them deterministic"
            )
        else:
            record = personal.choose({name: one.rows for name, one in validated.items()})
        self._write(CHOICE, record)
        return self._candidates[record.chosen]

    def take(self, scores: Scores) -> None:
        digest = self.evidence.add(scores)
        if self.rank:
            return
        if self.evidence.test is not None:
            self._progress.is_tested_on_validation = self._selection_scores is not None and scores.has_same_results(
                self._selection_scores
            )
            self._write(PROGRESS, self._progress)
            stored.write(self._folder / f"{self._plan.name}{TEST}", self.evidence.test)
            # What follows, such as an upload of the model, belongs to the first run.
            raise StopScript(0)
        if self.evidence.is_closed:
            return

        self._progress.validated_at = min(self.index, self._plan.passes - 1)
        same = [one for one in self._candidates.values() if one.digest == digest]
        for candidate in same:
            candidate.validation = scores
        is_training = not same and personal.FINE_TUNED not in self._candidates
        if is_training and self._best.offer(self.evidence.tensors(), scores):
            self._progress.best_at = self._progress.validated_at + 1
        self._write(PROGRESS, self._progress)

    def _write(self, name: str, value: msgspec.Struct) -> None:
        if self.rank == 0:
            write_atomically(self._folder / name, msgspec.json.encode(value))
