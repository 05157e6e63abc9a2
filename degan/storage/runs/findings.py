"""The results of privacy attacks: attacks.jsonl, one record per measure, written by `degan attack`."""

import itertools
import math
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import msgspec

from degan.storage.runs.lines import Tail
from degan.utils.atomic import write_atomically

FILE = "attacks.jsonl"
# The attack that is shown when a page has room for only one.
PRIMARY_ATTACK = "threshold"
CONTROL = "control"


class TprCounts(NamedTuple):
    """The counts behind a true positive rate; each sample counts once.

    Attributes:
        found: the members that were classified as members.
        members: all members.
        alarms: the allowed false positives among the held-out samples.
        held_out: all held-out samples.
    """

    found: int
    members: int
    alarms: int
    held_out: int


class AttackFinding(msgspec.Struct, frozen=True, omit_defaults=True):
    """One measure of one attack.

    Attributes:
        case: the variant of the attack; "" if there is only one.
        measure: `auc`, `tpr_at_fpr_0.01`, `top_5` and the like.
        value: null for a curve.
        chance: the expected value of an attacker who guesses.
        low, high: the 95% interval of the value, by bootstrap; null if there is none.
        step: the step of the newest vector that was attacked.
        sender: the attacked worker; null for all workers.
        label: the class of the samples; null for all classes.
        points: for a `roc` measure, pairs of false and true positive rates.
        counts: for a true positive rate, the underlying counts.
    """

    attack: str
    case: str
    measure: str
    value: float | None
    chance: float | None = None
    low: float | None = None
    high: float | None = None
    step: int | None = None
    sender: int | None = None
    label: str | None = None
    points: tuple[tuple[float, float], ...] = ()
    counts: TprCounts | None = None

    def __post_init__(self) -> None:
        numbers = [self.value, self.chance, self.low, self.high, *(x for point in self.points for x in point)]
        if not all(x is None or math.isfinite(x) for x in numbers):
            raise ValueError("a value is not finite")
        if self.counts is not None:
            found, members, alarms, held_out = self.counts
            if not (0 <= found <= members > 0 and 0 <= alarms <= held_out > 0):
                raise ValueError("expected found <= members and alarms <= held_out, with positive totals")

    @property
    def title(self) -> str:
        """The measure's display name: `TPR at FPR 0.01`, `top 5`."""
        words = self.measure.split("_")
        return " ".join(word.upper() if word in ("auc", "tpr", "fpr") else word for word in words)

    @property
    def is_whole(self) -> bool:
        """Whether the measure covers all workers and classes."""
        return self.sender is None and self.label is None


def as_line(finding: AttackFinding) -> str:
    """Serialise a finding as JSON, without its empty fields."""
    return msgspec.json.encode(finding).decode()


def write_findings(run: Path, kind: str, findings: Iterable[AttackFinding]) -> None:
    """Replace the findings of one kind of attack, and keep those of the other kinds.

    Raises:
        OSError: the file cannot be written.
    """
    by_kind: dict[str, list[AttackFinding]] = {}
    for finding in read_findings(run)[0]:
        by_kind.setdefault(finding.attack, []).append(finding)
    by_kind[kind] = list(findings)
    write_atomically(run / FILE, "".join(f"{as_line(finding)}\n" for group in by_kind.values() for finding in group))


def read_findings(run: Path) -> tuple[list[AttackFinding], int]:
    """The findings in a run folder, in order, and the number of invalid lines."""
    tail = Tail(run / FILE)
    findings = []
    for line in itertools.chain.from_iterable(tail.batches(is_ended=True)):
        try:
            findings.append(msgspec.convert(line, AttackFinding))
        except msgspec.ValidationError:
            tail.unreadable += 1
    return findings, tail.unreadable


def strongest_finding(
    findings: Iterable[AttackFinding], attack: str = PRIMARY_ATTACK, measure: str = "auc"
) -> AttackFinding | None:
    """The highest value among an attack's cases, which summarises the run; None if the attack was not run."""
    cases = [
        finding
        for finding in findings
        if (finding.attack, finding.measure) == (attack, measure) and finding.is_whole and finding.case != CONTROL
    ]
    return max((one for one in cases if one.value is not None), key=lambda one: one.value or 0.0, default=None)
