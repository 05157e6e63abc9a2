"""Tracks which weights a call of `degan.score` measures, so that no metric is attributed to another model."""

import warnings
import weakref
from collections.abc import Iterator, Mapping

import torch
import xxhash
from torch import nn

from degan.errors import UsageError
from degan.features.script.score_statistics import Scores
from degan.features.script.tensors import Networks, Tensors, tensors_of

type Digest = str

NO_TEST = "the script has not tested the final model; after its loop, call degan.score with the test cases"
NOT_FINAL = (
    "the script has changed the model between its loop and degan.score, so that is no test of the final model; score "
    "before you load other weights"
)
TESTED_TWICE = "the script has scored the final model twice; pass all test cases in one call of degan.score"
SCORED_COPY = (
    "after its loop the script has run a copy of the model with other weights, such as its best one, so that is no "
    "test of the final model; score the model or the ema that you gave to degan.rounds"
)


def digest_of(tensors: Tensors) -> Digest:
    digest = xxhash.xxh3_128()
    for name in sorted(tensors):
        digest.update(tensors[name].detach().cpu().to_dense().contiguous().reshape(-1).view(torch.uint8).numpy().data)
    return digest.hexdigest()


class _LastRun:
    """Records which networks run, to distinguish the user's model from a copy.

    The hook is global, because one on the model would be copied and saved with it.
    """

    def __init__(self, networks: Mapping[str, nn.Module]):
        self._networks = networks
        network_types = {type(network) for network in networks.values()}
        ran = self._ran = dict[int, weakref.ref[nn.Module]]()

        def note(module: nn.Module, arguments: object) -> None:
            if not torch.compiler.is_compiling() and type(module) in network_types:
                ran.pop(id(module), None)
                ran[id(module)] = weakref.ref(module)

        warnings.filterwarnings("ignore", r"Using `torch.compile\(module\)` when there are global hooks")
        weakref.finalize(self, nn.modules.module.register_module_forward_pre_hook(note).remove)

    def ran_copy(self) -> bool:
        """Whether the last network that ran with the model's architecture has different weights; resets the record."""
        ran = [module for one in reversed(self._ran.values()) if (module := one()) is not None]
        self._ran.clear()
        digests = {digest_of(tensors_of({"": network})) for network in self._networks.values()} if ran else set()
        for network in self._networks.values():
            ours = tensors_of({"": network})
            shapes = {name: one.shape for name, one in ours.items()}
            candidates = (tensors_of({"": module}) for module in ran if type(module) is type(network))
            last = next((one for one in candidates if {name: t.shape for name, t in one.items()} == shapes), ours)
            if not self._is_sibling(last) and digest_of(last) not in digests:
                return True
        return False

    def _is_sibling(self, tensors: Tensors) -> bool:
        """Whether these are the tensors of one of our networks, of which several may have the same layers."""
        ours = {id(one) for one in tensors_of(self._networks).values()}
        return all(id(one) in ours for one in tensors.values())


class ScoreTracker:
    """Tracks the `degan.score` results of one loop.

    Attributes:
        names: the names of the tensors that training may change.
        is_closed: whether the script has left its loop.
        test: the scores of the final model; None until it is tested.
        why_no_test: why `test` is None, for the user.
        is_validating: whether a Trainer is validating, so that a score is not a test even after the loop.
        may_repeat: whether scores that repeat `validation` count as validation; for a Trainer that does not report when
            it validates.
        has_repeated: whether such a repeat has occurred.
        validation: the latest validation scores.
    """

    def __init__(self, networks: Networks):
        self._networks = networks
        self.names = [name for name in tensors_of(networks) if name not in networks.frozen]
        self.is_closed = self.is_validating = self.may_repeat = self.has_repeated = False
        self.validation: Scores | None = None
        self._last_run: _LastRun | None = None
        self.test: Scores | None = None
        self.why_no_test = NO_TEST
        self._final: set[Digest] = set()
        self._newest: tuple[Digest, bool] | None = None

    def tensors(self) -> Tensors:
        """The tensors in `names` that the networks still have; not copied."""
        tensors = tensors_of(self._networks)
        return {name: tensors[name] for name in self.names if name in tensors and not tensors[name].is_meta}

    def close(self, is_final: bool) -> None:
        """Record that the script has left its loop; `is_final` says whether it has the final weights."""
        if not self.is_closed:
            self.is_closed = True
            self._final = set(self._final_digests()) if is_final else set()
            self._last_run = _LastRun(self._networks) if is_final else None

    def _final_digests(self) -> Iterator[Digest]:
        """Those of the model as it is, and after the script has copied an EMA into it, with or without buffers."""
        tensors = self.tensors()
        yield digest_of(tensors)
        for network in self._networks:
            averages = {
                source: tensors[name].to(tensors[source].dtype)
                for name, sources in self._networks.sources.items()
                for source in sources[:1]
                if name.startswith(f"{network}.") and name in tensors and source in tensors
            }
            # A tied parameter has several names.
            copied = {id(tensors[name]): one for name, one in averages.items()}
            for names in (self._networks.trained, tensors.keys()) if copied else ():
                yield digest_of(tensors | {name: copied.get(id(tensors[name]), tensors[name]) for name in names})

    def next_pass(self) -> None:
        self._newest = None

    def is_late_validation(self, scores: Scores) -> bool:
        """Whether these scores come after the loop, and are not a test because a Trainer has validated again."""
        if (
            self.is_closed
            and self.may_repeat
            and self.validation is not None
            and scores.has_same_results(self.validation)
        ):
            self.has_repeated = True
            return True
        return self.is_closed and self.is_validating

    def add(self, scores: Scores) -> Digest:
        """Record the scores of the current weights; returns their digest. Raises UsageError if already scored."""
        digest = digest_of(self.tensors())
        if self._last_run is not None and self._last_run.ran_copy():
            self.why_no_test = SCORED_COPY
            return digest
        if self._newest == (digest, self.is_closed):
            if digest in self._final:
                self.test = None
                self.why_no_test = TESTED_TWICE
            raise UsageError(
                "degan.score is called twice for the same model; pass all cases and metrics in one call, with the "
                "validation cases inside the loop and the test cases after it"
            )
        self._newest = (digest, self.is_closed)

        if not self.is_closed:
            self.validation = scores
        if self.is_closed and digest in self._final:
            self.test = scores
        elif self.is_closed:
            self.why_no_test = NOT_FINAL if self._final else "the script has left its loop before the final model"
        return digest
