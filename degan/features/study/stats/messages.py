"""The messages of `degan stats`. They hold numbers, seat names and the study's own class names, and no other text.

Invariants of a site's `Summary`, with k its `min_count`:

1. A class with fewer than k patients is suppressed, and its samples are in no other statistic. So every total is
   the sum of the shown classes, and no subtraction gives a suppressed count.
2. Counts of another partition of the same samples (sizes, patients by class), and of what is left out, are rounded
   down to a multiple of k.
3. A histogram has no bin to which fewer than k patients contribute.

A sum adds such summaries (its contributions), so it reveals no count that they hide.
"""

import enum
from collections.abc import Sequence
from typing import Annotated, Literal

import msgspec

from degan.errors import UsageError
from degan.settings.schema.experiment import Experiment

Share = Literal["site", "sum"]

MIN_COUNT, LOWEST_MIN_COUNT = 10, 3
# The name of the only row if the data's classes are not declared.
ALL_SAMPLES = "all samples"
# The lower edge of each bin of an image's shorter side, in pixels.
SIZE_EDGES = (1, 16, 24, 32, 48, 64, 96, 128, 192, 256, 384, 512, 768, 1024, 1536, 2048, 3072, 4096)
# The histograms of the values 0 to 255 in red, green and blue; a grey image has three equal channels.
CHANNELS, BINS = 3, 32
# Per-image features: the mean and standard deviation of the grey values, and the mean of red and of blue minus grey.
FEATURES = ("brightness", "contrast", "red", "blue")

Count = Annotated[int, msgspec.Meta(ge=0, le=2**48)]
Level = Annotated[float, msgspec.Meta(ge=-256, le=256)]
Fraction = Annotated[float, msgspec.Meta(ge=0, le=1)]


class Omission(enum.Enum):
    """Why a file or sample is left out. The readers' own reasons may quote a file name, so they are never sent."""

    OTHER_LABEL = "label that is not a class"
    NO_LABEL = "no label or part"
    UNREADABLE = "unreadable"
    COPY = "copy of another image"
    MASK = "mask"
    NO_SAMPLE = "localiser, blank slice or other plane"
    EXCLUDED = "in data.exclude"
    OTHER = "other files and folders"


class ClassSummary(msgspec.Struct, frozen=True):
    """One class; all zero if it is absent or suppressed.

    Attributes:
        patients: the number of patients, rounded down. A sample or a volume without a patient ID counts as one.
        means, deviations: the mean and standard deviation of each of `FEATURES` over the per-patient means; empty
            without images. A sum weights each site by its `samples`.
    """

    name: str
    samples: Count = 0
    patients: Count = 0
    is_suppressed: bool = False
    means: tuple[Level, ...] = ()
    deviations: tuple[Level, ...] = ()


class Summary(msgspec.Struct, frozen=True):
    """The statistics of one site, or their sum over several.

    Attributes:
        min_count: the smallest number of patients that is shown; for a sum, the maximum over its sites.
        patients: the number of patients in the shown classes, counted as in `ClassSummary`.
        names_patients: whether every sample has a patient ID.
        is_rounded: whether `samples` and `patients` are rounded down, as they are for data whose labels are not read.
        left_out: the count for each `Omission`, rounded down.
        sizes: the samples in each bin of `SIZE_EDGES`, rounded down; empty without images.
        usual_size: (width, height) of at least three quarters of the samples; None without one, and in a sum.
        histograms: (CHANNELS, BINS), the fraction of the pixels in each bin; empty without images.
        sites: the number of sites summed.
    """

    min_count: Annotated[int, msgspec.Meta(ge=LOWEST_MIN_COUNT, le=2**48)]
    classes: Annotated[tuple[ClassSummary, ...], msgspec.Meta(min_length=1)]
    patients: Count
    names_patients: bool
    is_rounded: bool
    left_out: tuple[Count, ...]
    sizes: tuple[Count, ...] = ()
    usual_size: tuple[Count, Count] | None = None
    histograms: tuple[tuple[Fraction, ...], ...] = ()
    sites: Annotated[int, msgspec.Meta(ge=1)] = 1

    def __post_init__(self) -> None:
        features = {len(values) for one in self.classes if one.samples for values in (one.means, one.deviations)}
        lengths = len(self.left_out), len(self.sizes), [len(row) for row in self.histograms], features
        image_lengths = len(Omission), len(SIZE_EDGES), [BINS] * CHANNELS, {len(FEATURES)}
        if lengths not in (image_lengths, (len(Omission), 0, [], {0})) or not self.patients:
            raise ValueError("the summary is empty, or has lists of a wrong length")

    @property
    def samples(self) -> int:
        return sum(one.samples for one in self.classes)

    @property
    def has_images(self) -> bool:
        return bool(self.histograms)

    @property
    def has_colour(self) -> bool:
        return len(set(self.histograms)) > 1


class SumOffer(msgspec.Struct, frozen=True):
    """A site's conditions for taking part in a sum.

    Attributes:
        card: its signed public keys, a `degan.features.secure_sum.masks.Card`.
        layout: a digest of its class names and kind of samples; only summaries with equal layouts can be added.
        min_sites: the minimum number of sites in a sum.
        earlier: the only seats over which it accepts a sum, sorted; empty if it has been in no sum.
    """

    card: bytes
    layout: str
    min_count: int
    min_sites: int
    earlier: tuple[str, ...] = ()


class Refusal(enum.Enum):
    """Why a site has sent neither its statistics nor a contribution to a sum."""

    FEW_PATIENTS = "it has too few patients"
    FEW_SITES = "it shares only a sum, and too few sites do"
    OTHER_SITES = "it shares only a sum, and two sums over different sites would reveal the sites in which they differ"
    OTHER_DATA = "it shares only a sum, and its classes or kind of samples differ from the others'"
    LATE = "it shares only a sum, and came after the others had formed it"
    UNTRUSTED = "it shares only a sum, and does not trust another site's identity; its log names that site"
    INCOMPLETE = "it shares only a sum, which another site has not completed; repeat the command"


class StatsAnswer(msgspec.Struct, frozen=True, omit_defaults=True, tag="statistics"):
    """Everything that a site stores at the relay for one request; each message replaces the one before.

    Attributes:
        summary: the site's unmasked statistics.
        cohort: the cards of the sum that `masked` is a contribution to, by seat.
        total: that sum.
    """

    summary: Summary | None = None
    offer: SumOffer | None = None
    cohort: dict[str, bytes] = {}
    masked: bytes = b""
    total: Summary | None = None
    refusal: Refusal | None = None

    @property
    def is_final(self) -> bool:
        return (self.summary or self.total or self.refusal) is not None


def check(settings: Experiment) -> None:
    """Raise UsageError for a script, whose data degan does not read."""
    if settings.is_script:
        raise UsageError(
            "classifier.name: a script reads its own data, so degan has no statistics of it; ask with a study file "
            "that has a block `data` and a built-in classifier"
        )


def decode(message: bytes) -> StatsAnswer | None:
    """Decode an answer; None for an empty or invalid message."""
    try:
        return msgspec.msgpack.decode(message, type=StatsAnswer)
    except msgspec.MsgspecError:
        return None


class Statistics(msgspec.Struct, frozen=True):
    """What the organiser has received, as in `statistics.json`.

    Attributes:
        sites: the summaries of single sites, by seat.
        total, summed: the sum, and its seats.
        missing: why each other seat has sent nothing.
    """

    study: str
    sites: dict[str, Summary]
    total: Summary | None
    summed: tuple[str, ...]
    missing: dict[str, str]

    @classmethod
    def of(
        cls, study: str, seats: Sequence[str], answers: dict[str, StatsAnswer], states: dict[str, str]
    ) -> Statistics:
        """Collect the answers; `states` has the reason for each seat without a final answer."""
        answered = [(seat, answers[seat]) for seat in seats if seat in answers]
        sites = {seat: answer.summary for seat, answer in answered if answer.summary}
        sum_answer = next((answer for _, answer in answered if answer.total), StatsAnswer())
        reasons = states | {seat: answer.refusal.value for seat, answer in answered if answer.refusal}
        missing = {seat: reasons[seat] for seat in seats if seat not in sites and seat not in sum_answer.cohort}
        return cls(study, sites, sum_answer.total, tuple(sum_answer.cohort), missing)

    @property
    def columns(self) -> dict[str, Summary]:
        """The sites, and then the sum; they have no sample in common."""
        return self.sites | ({f"sum of {len(self.summed)} sites": self.total} if self.total else {})
