"""Tracks which of a script's EMAs this worker has ever updated; see `degan.core.runtime.trained_averages`."""

from typing import NamedTuple

import numpy as np

from degan.features.script.tensors import ScriptTensors, Tensors, bit_checksums

# The mask must fit the float of a header.
MAX_GROUPS = 24
SAMPLED_VALUES = 1024
# The relative change that a mean may make to a constant: in float32, and for an undeclared copy also by a codec.
ROUNDING, COPY_ROUNDING = 1e-5, 1e-2


class _Group(NamedTuple):
    """The weights of an EMA or its buffers, with their spans in the statistics."""

    network: str
    is_weights: bool
    names: list[str]
    spans: list[slice]


class AverageUpdates:
    """An EMA's buffers count as untrained only if its weights do, because a forward pass may change them.

    Attributes:
        spans: as `Learner.averages`.
        untrained: as `Learner.untrained_averages`, at the latest `note`.
    """

    def __init__(self, tensors: ScriptTensors):
        networks = self._networks = tensors.networks
        groups: dict[tuple[str, bool], _Group] = {}
        start = 0
        for entry in tensors.layout.statistics:
            name = entry.names[0]
            if name in networks.sources and entry.size:
                key = name.partition(".")[0], not networks.trained.isdisjoint(networks.sources[name])
                group = groups.setdefault(key, _Group(*key, [], []))
                group.names.append(name)
                group.spans.append(slice(start, start + entry.size))
            start += entry.size
        self._groups = [one for one in groups.values() if (one.network, True) in groups][:MAX_GROUPS]
        self.spans = [one.spans for one in self._groups]
        self.untrained: int = 2 ** len(self._groups) - 1
        self._checksums: dict[int, list[int]] | None = None
        self._first_samples: list[np.ndarray] = []

    def _compute_checksums(self, tensors: Tensors) -> dict[int, list[int]]:
        groups = {bit: one for bit, one in enumerate(self._groups) if self.untrained >> bit & 1}
        return {bit: bit_checksums([tensors[name] for name in one.names]) for bit, one in groups.items()}

    @property
    def has_baseline(self) -> bool:
        return self._checksums is not None

    def set_baseline(self, tensors: Tensors, statistics: np.ndarray) -> None:
        """Before a pass, if the tensors have changed since the previous one."""
        self._checksums = self._compute_checksums(tensors)
        self._first_samples = self._first_samples or [_sample(one, statistics) for one in self._groups]

    def forget_baseline(self) -> None:
        self._checksums = None

    def note(self, tensors: Tensors) -> None:
        """After a pass."""
        if self._checksums is None:
            return
        changed = [
            self._groups[bit] for bit, one in self._compute_checksums(tensors).items() if one != self._checksums[bit]
        ]
        trained = {one.network for one in changed if one.is_weights}
        for bit, group in enumerate(self._groups):
            if group in changed or group.network in trained:
                self.untrained &= ~(1 << bit)

    def names_of(self, mask: int) -> set[str]:
        """The tensors of the EMAs with these bits."""
        return {name for bit, group in enumerate(self._groups) if mask >> bit & 1 for name in group.names}

    def trained_elsewhere(self, statistics: np.ndarray) -> list[str]:
        """The networks with an EMA that only the means have changed."""
        found = []
        for bit, (group, first) in enumerate(zip(self._groups, self._first_samples, strict=False)):
            rounding = COPY_ROUNDING if group.network in self._networks.copies else ROUNDING
            is_untrained = group.is_weights and self.untrained >> bit & 1
            if is_untrained and not np.allclose(_sample(group, statistics), first, rtol=rounding, atol=1e-7):
                found.append(group.network)
        return found


def _sample(group: _Group, statistics: np.ndarray) -> np.ndarray:
    return np.concatenate([statistics[span][:: (span.stop - span.start) // SAMPLED_VALUES + 1] for span in group.spans])
