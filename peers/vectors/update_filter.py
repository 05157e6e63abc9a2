"""The update filter, which rejects contributions that are non-finite, too large, or from a banned sender.

The norm gate rejects a contribution whose norm exceeds `factor` times the running median of its part's accepted norms,
once `KNOWN` norms have been seen. The scale can change for all workers at once (a loss spike, a part that was zero),
which makes the running median wrong. The gate therefore also computes the median norm of the other senders, and uses
the larger of the two. Zero norms are excluded from both medians.

If honest norms differ by orders of magnitude, `factor` medians is too tight. The factor is then the median ratio
between a norm and its round's median norm, raised to the power `SPREADS`: four standard deviations of a log-normal
distribution. A common trend does not count as spread, and fewer than half of the senders cannot move a median outside
the honest range.

A gated or non-finite contribution is a violation by its sender. One violation is forgiven for every `FORGIVING`
accepted contributions, so an honest worker with occasional loss spikes is not banned. A sender with `most_offences`
unforgiven violations is banned for the rest of its incarnation: its contributions are ignored, but it is still waited
for, so the staleness bound holds. An invalid message is a violation too, but other workers may not have seen it. If all
workers must decide identically, it appears in the statistics but does not count towards a ban.

Invariant: workers that filter the same contributions in the same order decide identically, provided that they started
from the same `state`, which is sent to joining workers and saved in checkpoints.
"""

import math
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np

from peers.types import PeerMessage, Slice
from peers.vectors.partition import Schedule

WINDOW = 64
KNOWN = 8
FORGIVING = 20
SPREADS = 6
# With `gates_early`, the limit is this many times higher until there is a running median.
EARLY_LIMIT_FACTOR = 5
# Ratios are clamped to this value.
MAX_RATIO = 1e6
FLOAT32_MAX = float(np.finfo(np.float32).max)


class UpdateFilter:
    """One worker's norm gate and violation counts. Only `note_invalid` is thread-safe.

    Args:
        factor: the largest accepted norm, as a multiple of the running median; 0 disables the gate.
        most_offences: the number of unforgiven violations that bans a sender; 0 for never.
        is_alike: whether all workers filter the same contributions, including their own. Otherwise each filters its
            peers' contributions on arrival.
        gates_early: whether to gate from the other senders' norms alone before there is a running median; for runs with
            few, long rounds.

    Attributes:
        counts: the rejected contributions, by reason.
    """

    def __init__(
        self,
        worker: int,
        factor: float = 0.0,
        most_offences: int = 0,
        is_alike: bool = True,
        log: Callable[[str], None] = lambda line: None,
        gates_early: bool = False,
    ):
        self._gates_early = gates_early
        self.counts: Counter[str] = Counter()
        self._worker = worker
        self._factor = factor
        self._most = most_offences
        self._filters_identically = is_alike
        self._log = log
        self._windows: dict[Slice, deque[float]] = {}
        # The ratio, at least 1, between each accepted norm and the median norm of its round.
        self._ratios: deque[float] = deque(maxlen=WINDOW)
        # By part: each sender's latest norm. Used only if contributions arrive separately.
        self._latest_norms: dict[Slice, dict[int, float]] = {}
        # By sender. A violation adds FORGIVING, and each accepted contribution subtracts one.
        self._violations: Counter[int] = Counter()
        self._incarnations: dict[int, str] = {}
        self._pending_invalid: deque[tuple[int, str]] = deque()
        # Like `_violations`, for invalid messages. Counted separately if all workers must decide identically.
        self._malformed: Counter[int] = Counter()
        # The current parts; empty until `reschedule`.
        self._parts: frozenset[Slice] = frozenset()

    @property
    def is_gating(self) -> bool:
        return self._factor > 0

    def usable(self, part: Slice, contributions: Sequence[PeerMessage], is_gated: bool = True) -> set[int]:
        """Return the senders whose contribution to a part is accepted.

        Args:
            contributions: at most one per sender, in worker order, with their norms measured.
            is_gated: whether to apply the norm gate; if false, the norms only have to be finite.
        """
        self._process_invalid()
        norms: dict[int, float] = {}
        for contribution in contributions:
            self._update_incarnation(contribution.sender, contribution.incarnation)
            if self.is_banned(contribution.sender):
                self.counts["banned"] += 1
            elif not math.isfinite(contribution.norm):
                self.counts["not_finite"] += 1
                self._record_violation(contribution.sender)
            else:
                norms[contribution.sender] = contribution.norm
        if not is_gated or not self.is_gating:
            self._forgive(norms)
            return set(norms)
        latest_norms = norms
        if not self._filters_identically:
            latest_norms = self._latest_norms.setdefault(part, {})
            latest_norms.update(norms)
        running_median = self._running_median(part)
        limit_factor = self._limit_factor()
        accepted = {
            sender
            for sender, norm in norms.items()
            if norm <= self._limit(running_median, limit_factor, sender, latest_norms)
        }
        round_median = _lower_median(
            [norm for sender, norm in latest_norms.items() if sender in accepted or sender not in norms]
        )
        for sender, norm in norms.items():
            if sender in accepted:
                self._record_norm(part, norm)
                self._record_ratio(norm, round_median)
            else:
                self.counts["gated"] += 1
                self._record_violation(sender)
        self._forgive(accepted)
        return accepted

    def limit(self, part: Slice, sender: int) -> float:
        """Return the largest norm that the norm gate would now accept from this sender; infinite if it is disabled."""
        if not self.is_gating:
            return math.inf
        return self._limit(self._running_median(part), self._limit_factor(), sender, self._latest_norms.get(part, {}))

    def is_sure_to_accept(self, part: Slice, contribution: PeerMessage) -> bool:
        """Whether `usable` would now accept a contribution, whatever the others of its round are."""
        if self.is_banned(contribution.sender) or not math.isfinite(contribution.norm):
            return False
        if not self.is_gating:
            return True
        running_median = self._running_median(part)
        return contribution.norm <= self._limit_factor() * running_median if running_median else not self._gates_early

    def note_own(self, part: Slice, norm: float) -> None:
        """Record the norm of this worker's own contribution, if it is not filtered along with the others."""
        if self.is_gating and math.isfinite(norm):
            self._latest_norms.setdefault(part, {})[self._worker] = norm
            self._record_norm(part, norm)

    def reschedule(self, schedule: Schedule) -> None:
        """Switch to new parts. The old parts' history is dropped, because a joining worker would lack it."""
        self._parts = frozenset(schedule.slices)
        self._windows = {part: window for part, window in self._windows.items() if part in self._parts}

    def note_invalid(self, sender: int, incarnation: str) -> None:
        """Record an invalid message from a sender. Thread-safe."""
        self._pending_invalid.append((sender, incarnation))

    def _running_median(self, part: Slice) -> float:
        """Return the running median of a part's accepted norms; 0 if too few are known."""
        window = sorted(self._windows.get(part, ()))
        return window[len(window) // 2] if len(window) >= KNOWN else 0.0

    def _limit_factor(self) -> float:
        """Return the norm limit as a multiple of the median norm."""
        ratios = sorted(self._ratios)
        return max(self._factor, ratios[len(ratios) // 2] ** SPREADS) if len(ratios) >= KNOWN else self._factor

    def _limit(self, running_median: float, limit_factor: float, sender: int, latest_norms: dict[int, float]) -> float:
        others_median = _lower_median([norm for other, norm in latest_norms.items() if other != sender])
        if self._gates_early and not running_median and others_median and len(latest_norms) > 2:
            return EARLY_LIMIT_FACTOR * limit_factor * others_median
        # A worker with only its own norm has no others to compare with.
        if not running_median or (self._filters_identically and not others_median):
            return math.inf
        return limit_factor * max(running_median, others_median)

    def _record_norm(self, part: Slice, norm: float) -> None:
        # Round to float32, as `state` does, so that a worker that loads the state decides identically.
        norm = float(np.float32(min(norm, FLOAT32_MAX)))
        if norm > 0 and (not self._parts or part in self._parts):
            self._windows.setdefault(part, deque(maxlen=WINDOW)).append(norm)

    def _record_ratio(self, norm: float, round_median: float) -> None:
        if norm > 0 and round_median > 0:
            ratio = max(norm / round_median, round_median / norm)
            self._ratios.append(float(np.float32(min(ratio, MAX_RATIO))))

    # --- violations ---------------------------------------------------------------------------

    def _process_invalid(self) -> None:
        while self._pending_invalid:
            sender, incarnation = self._pending_invalid.popleft()
            self._update_incarnation(sender, incarnation)
            if self._filters_identically:
                self._malformed[sender] += FORGIVING
            elif not self.is_banned(sender):
                self._record_violation(sender)

    def _update_incarnation(self, sender: int, incarnation: str) -> None:
        """Record the sender's incarnation. A restart clears its violations."""
        if not incarnation:
            return
        if self._incarnations.get(sender, incarnation) != incarnation:
            self._violations.pop(sender, None)
            self._malformed.pop(sender, None)
        self._incarnations[sender] = incarnation

    def is_banned(self, sender: int) -> bool:
        """Whether the sender's contributions are not used any more."""
        return 0 < self._most <= math.ceil(self._violations[sender] / FORGIVING)

    def _forgive(self, senders: Iterable[int]) -> None:
        """Credit each of these senders with an accepted contribution."""
        for sender in senders:
            for counts in (self._violations, self._malformed):
                if counts[sender]:
                    counts[sender] -= 1

    def _record_violation(self, sender: int) -> None:
        self._violations[sender] += FORGIVING
        if self.is_banned(sender):
            for latest_norms in self._latest_norms.values():
                latest_norms.pop(sender, None)
            who = "this worker" if sender == self._worker else f"worker {sender}"
            self._log(
                f"{who} is banned: {self._most} of its contributions were too large, not finite or malformed; "
                "it is still awaited, but what it sends is not used any more"
            )

    def stats(self) -> dict[str, Any]:
        """Return the unforgiven violations by worker, and the banned workers, for stats.jsonl."""
        offences = self._violations + self._malformed
        offenders = {sender: math.ceil(count / FORGIVING) for sender, count in sorted(offences.items())}
        banned = [sender for sender in offenders if self.is_banned(sender)]
        return {"offences": {str(sender): count for sender, count in offenders.items()}, "banned": banned}

    # --- state --------------------------------------------------------------------------------

    def sizes(self, schedule: Schedule, choices: tuple[int, ...]) -> dict[str, int]:
        """Return the sizes of the vectors of `state` by name, large enough for any number of parts in `choices`."""
        if not self.is_gating:
            return {}
        return {"norms": WINDOW * max((schedule.parts, *choices)), "norm_ratios": WINDOW}

    def state(self, schedule: Schedule, choices: tuple[int, ...]) -> tuple[dict[str, np.ndarray], list[list[Any]]]:
        """Return each part's accepted norms, zero-padded to `WINDOW`, and all senders' violations."""
        arrays = {name: np.zeros(size, np.float32) for name, size in self.sizes(schedule, choices).items()}
        if self.is_gating:
            for row, part in zip(arrays["norms"].reshape(-1, WINDOW), schedule.slices, strict=False):
                window = self._windows.get(part, ())
                row[: len(window)] = window
            arrays["norm_ratios"][: len(self._ratios)] = self._ratios
        offences = [
            [sender, self._incarnations.get(sender, ""), count / FORGIVING]
            for sender, count in sorted(self._violations.items())
            if count
        ]
        return arrays, offences

    def load_state(self, schedule: Schedule, arrays: dict[str, np.ndarray], offences: list[list[Any]]) -> None:
        """Load this or another worker's `state`. This worker's own violations are dropped: it is a new incarnation.

        Raises:
            ValueError, TypeError: the state is invalid.
        """
        if "norms" in arrays:
            self._windows = {
                part: deque((float(norm) for norm in row if norm > 0), maxlen=WINDOW)
                for row, part in zip(arrays["norms"].reshape(-1, WINDOW), schedule.slices, strict=False)
            }
        self._ratios = deque((float(ratio) for ratio in arrays.get("norm_ratios", ()) if ratio), maxlen=WINDOW)
        by_sender = {
            int(sender): (str(incarnation), round(count * FORGIVING))
            for sender, incarnation, count in offences
            if int(sender) != self._worker
        }
        self._violations = Counter({sender: count for sender, (_, count) in by_sender.items()})
        self._incarnations |= {sender: incarnation for sender, (incarnation, _) in by_sender.items() if incarnation}


def _lower_median(norms: list[float]) -> float:
    """Return the lower median of the positive norms, or 0. It is at most an honest norm if fewer than half are bad."""
    others = sorted(norm for norm in norms if norm > 0)
    return others[(len(others) - 1) // 2] if others else 0.0
