"""The search for an algorithm's best settings, by coordinate descent. No I/O.

It begins with the algorithm's defaults, and tries all learning rates. With the best rate it tries the values of the
first setting in the search space, then the values of the next, and then the rates again. It ends when its trials are
used up, or when a whole pass finds nothing new to try. Every algorithm has the same number of trials.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple


class TrialSettings(NamedTuple):
    """The settings of a run, as differences from its entry's settings.

    Attributes:
        factor: the multiplier of the task's learning rates.
        changes: JSON of the values by their keys, such as `mode.share.step_size`.
    """

    factor: float
    changes: str = "{}"

    @property
    def values(self) -> dict[str, Any]:
        values: dict[str, Any] = json.loads(self.changes)
        return values

    def with_values(self, values: Mapping[str, Any]) -> TrialSettings:
        """Return a copy with more values; a block, such as `mode.share`, replaces the earlier values within it."""
        blocks = tuple(f"{key}." for key in values)
        kept = {key: value for key, value in self.values.items() if not key.startswith(blocks)}
        return self._replace(changes=json.dumps(kept | dict(values), sort_keys=True))


class Search:
    """The search of one entry.

    Args:
        factors: the multipliers of the learning rates.
        first: the defaults of the tuned settings, by key.
        space: the values to try, by key.
        trials: the maximum number of runs.
        is_valid: whether the settings of a choice fit together.

    Attributes:
        best: the best choice so far; on a tie, the one that was tried first.
        costs: the cost of each choice that was tried; lower is better.
    """

    def __init__(
        self,
        factors: Sequence[float],
        first: Mapping[str, Any],
        space: Mapping[str, Sequence[Any]],
        trials: int,
        is_valid: Callable[[TrialSettings], bool],
    ):
        self._factors, self._space, self._trials, self._is_valid = factors, space, trials, is_valid
        self.best = TrialSettings(factors[0]).with_values(first)
        self.costs: dict[TrialSettings, float] = {}
        self._key_index = 0

    def ask(self) -> list[TrialSettings]:
        """The choices to try next, which do not depend on each other; none at the end."""
        keys = [None, *self._space]
        if self._trials == 1 or (len(self._factors) == 1 and not self._space):
            return []
        for _ in keys:
            key = keys[self._key_index % len(keys)]
            self._key_index = self._key_index + 1
            if key is None:
                candidates = [self.best._replace(factor=factor) for factor in self._factors]
            else:
                candidates = [self.best.with_values({key: value}) for value in self._space[key]]
            if new := [one for one in dict.fromkeys(candidates) if one not in self.costs and self._is_valid(one)]:
                return new[: self._trials - len(self.costs)]
        return []

    def tell(self, choice: TrialSettings, cost: float) -> None:
        self.costs[choice] = cost
        self.best = min(self.costs, key=self.costs.__getitem__)

    @property
    def untried(self) -> list[str]:
        """The tuned settings that still had an untried value when the trials ran out."""
        tried = [choice.values for choice in self.costs]

        def is_untried(key: str, value: Any) -> bool:
            is_tried = any(one[key] == json.loads(json.dumps(value)) for one in tried)
            return not is_tried and self._is_valid(self.best.with_values({key: value}))

        return [key for key, values in self._space.items() if tried and any(is_untried(key, one) for one in values)]
