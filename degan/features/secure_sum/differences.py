"""Whether a sum may leave a site, given the sums that have left it before. No I/O.

Whoever has two exact sums can subtract them. If they are over different sites, the difference belongs to those sites.
If one site's samples have changed, the difference belongs to those samples, unless other sites have changed too, which
the site cannot know. So a site compares each new `Contribution` with its earlier ones:

| earlier and new | the operator must approve if |
| --- | --- |
| both masked | they differ in sites; or in samples, if both are exact |
| one masked | the masked one has a site that was in no unmasked one; or they differ in samples, if both are exact |
| both unmasked statistics | a class differs by so few samples that they may be fewer than `min_count` patients |
| any other two unmasked ones | never: each shows the site's own values already |

A site's number of samples leaves beside its updates, and two such counts give a class's count. So a contribution that
shows its count is treated as exact, and is compared with those of any kind that show theirs.

Any two different cohorts need approval, however many sites differ, because three or more sums can isolate a site even
if no two do. A cohort or a set of samples that has been released before needs no approval, since it gives no new
difference. A seat's name identifies a site only within a study, where its identity is pinned; so the seats of another
study count as other sites. Sums with differential privacy are not exact; the ledger accounts for them.

The others see who waits. So other classes count as other samples, also at a site that has no sample of them.
"""

import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Literal, Protocol

import msgspec

from degan.settings.schema.data import Data
from degan.settings.schema.experiment import Experiment
from degan.storage.runs.provenance import seats_of, training_seats

Kind = Literal["sums", "updates", "statistics"]
# By class name, one key for each sample.
Samples = Mapping[str, frozenset[str]]

# A key with this prefix counts a sample whose content is unknown. It does not identify the sample.
UNKNOWN = "#"
ANY_CLASS = "any class"
KEY_DIGITS = 16
MAX_CLASSES_SHOWN = 5


class Contribution(msgspec.Struct, frozen=True, kw_only=True):
    """A site's part in one release without noise.

    Attributes:
        study, seat, experiment: the study's identity, the site's seat in it, and the name of the run.
        kind: the sums before training, the updates of secure rounds, or the answer to `degan stats`.
        is_masked: whether only the total of the cohort can be read.
        seats: the experiment's training seats, sorted.
        cohort: those that contribute, sorted; empty if only the count leaves.
        weights: their weights in a masked sum, by seat; empty until the sites have met.
        samples: the samples that it is computed from. None if they are unknown, or if it is not exact, as the updates
            of batches in a secret order.
        data: all of the site's samples, in whichever part; None if they are unknown.
        classes: the declared classes, sorted; None in a record that lacks them.
        folds: for a fold of a cross-validation, a digest that all its folds share; else "".
        shows_count: whether the others can read the number of `samples`.
        min_change: for unmasked statistics, the least number of samples that are certainly `min_count` patients.
        is_released: False while it waits for approval.
    """

    study: str
    seat: str
    experiment: str
    kind: Kind
    is_masked: bool
    seats: tuple[str, ...]
    cohort: tuple[str, ...]
    weights: dict[str, int] = {}
    samples: Samples | None = None
    data: Samples | None = None
    classes: tuple[str, ...] | None = None
    folds: str = ""
    shows_count: bool = False
    min_change: int = 0
    is_released: bool = True

    @classmethod
    def of(cls, settings: Experiment, worker: int, kind: Kind, is_masked: bool) -> Contribution:
        """The contribution of a site to a sum over all training seats, without its samples."""
        seats = tuple(sorted(training_seats(settings)))
        return cls(
            study=settings.security.study or "",
            seat=seats_of(settings)[worker],
            experiment=settings.name,
            kind=kind,
            is_masked=is_masked,
            seats=seats,
            cohort=seats,
        )

    @property
    def count(self) -> int:
        """The number of samples that the others can read, or 0. A weight above 1 is that number too."""
        if self.shows_count and self.samples is not None:
            return sum(map(len, self.samples.values()))
        weight = self.weights.get(self.seat, 1)
        return weight if weight > 1 else 0

    @property
    def key(self) -> str:
        """The digest by which an operator approves these samples, and with them the other folds of the same data."""
        lacking = [name for name in self.classes or () if name not in (self.samples or {}) and not self.folds]
        return digest_of([self.study, self.kind, self.folds or digest_of_samples(self.samples), *lacking])


class Difference(msgspec.Struct, frozen=True, omit_defaults=True):
    """What an operator must approve before a contribution leaves the site.

    Attributes:
        cohort: the sites of the new sum, if they need approval.
        exposed: the sites that the difference in cohorts would expose.
        key: `Contribution.key`, if the samples need approval.
        cohort_reason, samples_reason: a sentence on each, for the site's operator only.
    """

    cohort: tuple[str, ...] = ()
    exposed: tuple[str, ...] = ()
    cohort_reason: str = ""
    key: str = ""
    samples_reason: str = ""

    def __bool__(self) -> bool:
        return bool(self.cohort or self.key)

    @property
    def reasons(self) -> list[str]:
        return [reason for reason in (self.cohort_reason, self.samples_reason) if reason]

    @property
    def approvals(self) -> list[str]:
        """The entries of a list of approvals that allow it."""
        return [approval for approval in (approval_of(self.cohort), self.key) if approval]

    def without(self, approved: Collection[str]) -> Difference:
        """The parts that are not approved."""
        rest = self
        if approval_of(self.cohort) in approved:
            rest = msgspec.structs.replace(rest, cohort=(), exposed=(), cohort_reason="")
        if self.key in approved:
            rest = msgspec.structs.replace(rest, key="", samples_reason="")
        return rest


def approval_of(cohort: Iterable[str]) -> str:
    """A cohort as an entry of a list of approvals, such as `a+b+c`."""
    return "+".join(sorted(cohort))


def declared_classes(settings: Experiment) -> tuple[str, ...]:
    """`Contribution.classes`."""
    return tuple(sorted(settings.data.class_names))


def is_guarded(settings: Experiment) -> bool:
    """Whether a worker is a site of a study that sends exact values of data which only it holds."""
    has_own_data = settings.is_script or not settings.splits_one_dataset
    return settings.security.study is not None and has_own_data


def masks_over_all_seats(settings: Experiment) -> bool:
    """Whether the rounds of a site's training are masked sums without noise, which each need all training seats."""
    is_masked = settings.privacy.has_secure_sum and not (settings.has_epsilon or settings.only_tests)
    return is_masked and settings.privacy.min_sites(settings.workers) == settings.workers


def find_difference(new: Contribution, record: Iterable[Contribution]) -> Difference:
    """Compare a contribution with all others of this machine; the result is false if it needs no approval."""
    related = [one for one in record if is_related(new, one)]
    released = [one for one in related if one.is_released]
    exposed, cohort_reason = _compare_cohorts(new, [one for one in released if one.cohort and new.cohort])

    samples_reason = ""
    same_samples = [one for one in released if one.kind == new.kind and one.samples == new.samples]
    if any(one.classes is not None for one in released):
        same_samples = [one for one in same_samples if one.classes == new.classes]
    # The count of an unmasked run has not been compared as a masked sum is.
    same_samples = [one for one in same_samples if one.cohort or one.is_masked or not new.is_masked]
    if any(_changes(new, one) for one in _not_compared(released, same_samples)):
        # Two contributions that both wait may differ less from each other than from all released ones.
        changes = [(changed, one) for one in related if (changed := _changes(new, one))]
        samples_reason = _describe_change(new, *min(changes, key=lambda pair: sum(pair[0].values())))
    return Difference(
        cohort=new.cohort if exposed else (),
        exposed=exposed,
        cohort_reason=cohort_reason,
        key=new.key if samples_reason else "",
        samples_reason=samples_reason,
    )


def is_related(new: Contribution, other: Contribution) -> bool:
    """Whether both are of one site: the same seat of a study, or common samples in two studies."""
    if new.study == other.study:
        return new.seat == other.seat
    return not _known_keys(new).isdisjoint(_known_keys(other))


def _known_keys(one: Contribution) -> set[str]:
    return {key for keys in (one.data or one.samples or {}).values() for key in keys if not key.startswith(UNKNOWN)}


def _not_compared(released: Sequence[Contribution], repeated: Sequence[Contribution]) -> list[Contribution]:
    """The released contributions, without those that have been compared with one that the new one repeats."""
    return [one for one in released if not any(is_related(one, other) for other in repeated)]


def _compare_cohorts(new: Contribution, released: Sequence[Contribution]) -> tuple[tuple[str, ...], str]:
    """The sites that the new cohort would expose, and why; none if it is safe."""
    same_cohort = [one for one in released if one.is_masked == new.is_masked and not _other_seats(new, one)]
    unmasked = {(one.study, seat) for one in (*released, new) if not one.is_masked for seat in one.cohort}
    exposures = []
    for one in _not_compared(released, same_cohort):
        if one.is_masked and new.is_masked:
            exposures.append((_other_seats(new, one), one))
        elif one.is_masked or new.is_masked:
            masked = one if one.is_masked else new
            hidden = {seat for seat in masked.cohort if (masked.study, seat) not in unmasked}
            exposures.append((hidden - {masked.seat}, one))
    exposures = [(seats, one) for seats, one in exposures if seats]
    if not exposures:
        return (), ""

    # Among equals, name a sum of the same kind, whose difference gives away most.
    seats, closest = min(exposures, key=lambda pair: (len(pair[0]), pair[1].kind != new.kind))
    exposed = tuple(sorted({seat for seats, _ in exposures for seat in seats}))
    others = ", ".join(seat for seat in exposed if seat not in seats)
    if closest.study != new.study:
        return exposed, (
            f"this site's samples were in the {_describe(closest)} of {closest.experiment}, in another study of "
            f"{', '.join(closest.cohort)}; unless {', '.join(new.cohort)} are the same sites with the same data, the "
            f"difference from these {_describe(new)} gives away the part that has changed"
        )
    return exposed, (
        f"the {_describe(closest)} of {closest.experiment} were over {', '.join(closest.cohort)}, and these "
        f"{_describe(new)} would be over {', '.join(new.cohort)}: their difference gives away the part of "
        f"{', '.join(sorted(seats))}" + (f" (with other earlier sums, also of {others})" if others else "")
    )


def _other_seats(new: Contribution, other: Contribution) -> set[str]:
    """The seats whose sites may be in only one of the cohorts."""
    if new.study != other.study:
        return (set(new.cohort) - {new.seat}) | (set(other.cohort) - {other.seat})
    return set(new.cohort) ^ set(other.cohort)


def _changes(new: Contribution, other: Contribution) -> dict[str, int]:
    """By class, the number of samples in only one of the two, where their difference would expose them."""
    have_counts = bool(new.count and other.count)
    if have_counts and other.samples is None and new.count != other.count:
        return {ANY_CLASS: abs(new.count - other.count)}
    if new.kind == other.kind or have_counts:
        ours, theirs = new.samples, other.samples
    elif {new.kind, other.kind} == {"sums", "statistics"} or (
        "statistics" in (new.kind, other.kind) and (new.count or other.count)
    ):
        # Both have counts. Statistics cover all parts, so only a change of the data itself counts.
        ours, theirs = new.data, other.data
    else:
        return {}
    if ours is None or theirs is None:
        return {}

    counts = {name: len(ours.get(name, frozenset()) ^ theirs.get(name, frozenset())) for name in {*ours, *theirs}}
    if new.is_masked or other.is_masked:
        changed = {name: count for name, count in counts.items() if count}
        if changed or new.classes is None or other.classes is None:
            return changed
        return dict.fromkeys(set(new.classes) ^ set(other.classes), 0)
    if new.kind == other.kind == "statistics":
        min_change = max(new.min_change, other.min_change)
        return {name: counts[name] for name in ours.keys() & theirs.keys() if 0 < counts[name] < min_change}
    return {}


def _describe_change(new: Contribution, changed: Mapping[str, int], other: Contribution) -> str:
    total = sum(changed.values())
    if not total:
        return (
            f"the {_describe(other)} of {other.experiment} and these {_describe(new)} differ in the class "
            f"{', '.join(sorted(changed))}: their difference can show that this site has no samples of it"
        )
    fewest_first = sorted(changed, key=lambda name: (changed[name], name))
    by_class = ", ".join(f"{name}: {changed[name]:,}" for name in fewest_first[:MAX_CLASSES_SHOWN])
    by_class += ", ..." if len(changed) > MAX_CLASSES_SHOWN else ""
    folds = "; one approval covers all folds of this data" if new.folds else ""
    exposed = "that sample" if total == 1 else "the number and the sum of those samples"
    when = "" if other.is_released else ", which also waits,"
    return (
        f"the {_describe(other)} of {other.experiment}{when} and these {_describe(new)} differ in {total:,} of this "
        f"site's samples ({by_class}), by other files, labels, classes or folds: "
        f"their difference can give away {exposed}{folds}"
    )


def _describe(one: Contribution) -> str:
    return f"{'masked' if one.is_masked else 'unmasked'} {one.kind}"


# --- samples as keys ------------------------------------------------------------------------------------


class SampleHistory(Protocol):
    """The fields of `degan.data.history.History` that identify a run's samples."""

    @property
    def classes(self) -> Sequence[str]: ...
    @property
    def entries(self) -> Sequence[tuple[str, str, int, bool]]: ...
    @property
    def validation(self) -> Sequence[str]: ...
    @property
    def pixels(self) -> Mapping[str, str]: ...


def samples_of(labelled: Iterable[tuple[str, str]]) -> Samples:
    """The keys of samples that are given as class name and content digest. Each copy of a sample has its own key."""
    keys: dict[str, set[str]] = {}
    for (name, content), count in Counter(labelled).items():
        keys.setdefault(name, set()).update(content + (f"*{copy}" if copy else "") for copy in range(count))
    return {name: frozenset(of_class) for name, of_class in keys.items()}


def labelled_contents(history: SampleHistory, is_trained: bool = False) -> list[tuple[str, str]]:
    """The class name and the content digest of all samples of a run, or of those that it trains on."""
    held_out = set(history.validation)
    return [
        (history.classes[label], history.pixels.get(content, content))
        for _, content, label, is_test in history.entries
        if not (is_trained and (is_test or content in held_out))
    ]


def sorted_samples(samples: Samples) -> dict[str, list[str]]:
    return {name: sorted(samples[name]) for name in sorted(samples)}


def digest_of_samples(samples: Samples | None) -> str:
    """The digest of a set of samples; "" for None."""
    return "" if samples is None else digest_of(sorted_samples(samples))


def digest_of_folds(settings: Experiment, data: Samples | None) -> str:
    """`Contribution.folds`. It covers all that selects the samples besides the fold, so no other selection has it."""
    if not settings.data.folds or data is None:
        return ""
    # Not the fields that a worker adds, such as its run folder.
    selection = [getattr(settings.data, name) for name in Data.__struct_fields__ if name not in ("fold", "batch_size")]
    return digest_of([selection, settings.seed if settings.data.validation else None, digest_of_samples(data)])


def digest_of(plain: object) -> str:
    return hashlib.sha256(msgspec.json.encode(plain)).hexdigest()[:KEY_DIGITS]
