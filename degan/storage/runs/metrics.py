"""The table of metrics, and the one parser of their names.

A name on disk is `{family}{samples}_{source}`, as in `fid5000_classifier`, or one word, as `accuracy`. The suffix
`_floor` marks a metric's floor: the same metric computed on real samples, as a baseline. A principal metric is one
that can rank models.

A new metric is one row in `KINDS`, and one function with its family's name in `degan.metrics.measures`. The evaluators,
the log, the tables, the pages and the trackers take everything else from the row. A metric of a run folder that has a
sample count and no row is shown after the others, under the name of its family.

A custom metric has no row. Its records in metrics.jsonl have the name that the user chose, plus `better` and `ranks`,
and `is_validation` if the name could be that of a script's validation. In memory the name encodes these fields
(`custom_name`), so it cannot clash, and `kind_of` needs only the name.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal, NamedTuple

from degan.migrations import metric_records

FLOOR, BY_CLASS = "_floor", "_by_class"
# The number of classes of the data, and the fraction of the test images that nearly duplicate a training image.
CLASSES, LEAKED = "classes", "leaked_test"
# Followed by the source of a copy rate: the fraction of the training images that were searched for copies, the number
# of held-out images behind its floor, and the number of samples that are certainly copies.
SEARCHED, HELD_OUT, EXACT_COPIES = "searched_", "held_out_", "exact_"
COPIES_SOURCE = "training"
# The source of the metrics of `run.metrics: [dinov2]`, and their default number of samples.
FAST, LIKENESS_SAMPLES = "dinov2_fast", 512
# The suffix of their values for real images with Gaussian noise, and its standard deviation in grey levels of 255. It
# ends as a floor does, so that no reader takes it for a metric of the model.
NOISY_FLOOR, NOISE_LEVELS = f"_noisy{FLOOR}", 2.5
# The number of samples, and of real images, behind each of their metrics; and of the images they are compared with.
COMPARED, REFERENCE = f"compared_{FAST}", f"reference_{FAST}"
# Followed by a feature network's name: the number of test samples, logged if there are too few for a distance.
TEST_SAMPLES = "test_samples_"
# The prefix with which a metric is shown that a script has measured inside its loop. A user's name may have it too.
VALIDATION = "validation "
# The key in a metrics.jsonl record for the number of cases in all folds together.
POOLED_CASES_KEY = "of_all_folds"

Better = Literal["lower", "higher"]
_CUSTOM = re.compile(r"(.+)([↓↑↕])(\*?)(~?)")
_ARROWS: dict[Better | None, str] = {"lower": "↓", "higher": "↑", None: "↕"}

Network = Literal["classifier", "inception"]
NETWORKS: tuple[Network, ...] = ("classifier", "inception")


@dataclass(frozen=True)
class MetricKind:
    """A row of the metrics table; independent of the number of samples.

    Attributes:
        key: the name on disk without the number; only the family if the row applies to every source.
        word: its display name within a sentence.
        is_principal: whether a better value means a better model.
        has_direction: False for a custom metric whose `better` nobody has stated; it ranks nothing.
        reads: the inputs of its function: the features of each of these networks, or a classifier's outputs.
            Empty for a metric that is computed together with others.
        source: the suffix of the name on disk, if that is not the network's name.
        setting: the entry in `run.metrics` that enables the metric; "" if it is always measured.
        has_floor: whether the metric is also measured for real samples.
        needs_floor: whether a value means little by itself, so the log shows it with its floor and sample count.
        needs_classes: whether the value is the same for every model if the data has one class.
        beside: the name of a per-worker metric that is shown next to this one as its baseline; "" for none.
        note: what the metric means, for a page.
        caution: why the user should not rely on the metric, for a page.
    """

    key: str
    word: str
    better: Better = "lower"
    unit: Literal["distance", "share", "classes", "stars", ""] = ""
    is_principal: bool = False
    has_direction: bool = True
    reads: tuple[Network | Literal["answers"], ...] = ()
    source: str = ""
    setting: str = ""
    has_floor: bool = False
    needs_floor: bool = False
    needs_classes: bool = False
    beside: str = ""
    note: str = ""
    caution: str = ""

    @property
    def family(self) -> str:
        """The prefix of the name on disk, and the name of the metric's function."""
        return self.key if self.reads == ("answers",) else self.key.partition("_")[0]


ON_REAL_DATA = MetricKind(
    "utility_real",
    "on real data",
    better="higher",
    unit="share",
    setting="utility",
    note="On real data is the accuracy of the same classifier, trained on the worker's own real data.",
)
UTILITY = MetricKind(
    "utility",
    "utility",
    better="higher",
    unit="share",
    is_principal=True,
    setting="utility",
    beside=ON_REAL_DATA.key,
    note="Utility is the accuracy on held-out data of a small classifier trained on samples only (higher is better).",
)
DINOV2 = MetricKind(
    "fd_dinov2",
    "FD-DINOv2",
    unit="distance",
    is_principal=True,
    setting="fd_dinov2",
    has_floor=True,
    needs_floor=True,
    note="FD-DINOv2 is the Fréchet distance on DINOv2's features (lower is better).",
)
DISTANCE = replace(
    DINOV2,
    key=f"fd_{FAST}",
    word="DINOv2 distance",
    setting="dinov2",
    note="DINOv2 distance is the Fréchet distance to training images on DINOv2's features (lower is better).",
)
PRECISION = MetricKind(
    f"precision_{FAST}",
    "DINOv2 precision",
    better="higher",
    unit="share",
    setting="dinov2",
    has_floor=True,
    note="Precision is the share of the samples in a real image's neighbourhood; shapeless samples can score high.",
)
PROXIMITY = replace(
    PRECISION,
    key=f"proximity_{FAST}",
    word="DINOv2 proximity",
    note="Proximity is the share of the samples with a real image among their nearest neighbours (higher is better).",
)
RECALL = replace(
    PRECISION,
    key=f"recall_{FAST}",
    word="DINOv2 recall",
    note="Recall is the share of the real images that the samples' variety covers (higher is better).",
)
LIKENESS = PROXIMITY, DISTANCE, PRECISION, RECALL
INCEPTION = MetricKind(
    "fid_inception",
    "FID",
    unit="distance",
    is_principal=True,
    reads=("inception",),
    has_floor=True,
    note="FID is the Fréchet distance on Inception's features (lower is better).",
)
FULL_FID = MetricKind(
    "fid_inception_full",
    "FID to the training set",
    unit="distance",
    source="inception_full",
    note="This FID compares the samples with the whole training set, as papers do (lower is better).",
)
CLASSIFIER = MetricKind(
    "fid_classifier",
    "classifier distance",
    unit="distance",
    is_principal=True,
    reads=("classifier",),
    has_floor=True,
    note="Classifier distance is the Fréchet distance on a small classifier's features (lower is better).",
    caution="The classifier distance cannot see blur, texture, fine detail or copies, so blobs can score almost as "
    "well as real images; for images, DINOv2 is the one to trust.",
)
COPIES = MetricKind(
    f"copies_{COPIES_SOURCE}",
    "copies",
    unit="share",
    has_floor=True,
    note="Copies is the share of the samples that copy a training image (lower is better).",
)
VARIETY = MetricKind(
    "variety_dinov2",
    "variety",
    better="higher",
    note="Variety is the distance between neighbouring samples (1 for real images); it shows only a collapse.",
)
COVERAGE = MetricKind(
    "coverage",
    "coverage",
    better="higher",
    unit="classes",
    reads=("classifier",),
    source="classes",
    needs_classes=True,
    note="Coverage is the number of classes that a classifier finds in the samples (higher is better); "
    "it finds some even in noise.",
)
TV = MetricKind(
    "tv",
    "TV",
    reads=("classifier",),
    source="labels",
    needs_classes=True,
    note="TV is the total variation distance between the class frequencies of samples and data (0 is perfect).",
)
# In the order in which they are shown. The first principal metric that a run has ranks its models.
KINDS = (
    UTILITY,
    ON_REAL_DATA,
    DINOV2,
    *LIKENESS,
    INCEPTION,
    FULL_FID,
    CLASSIFIER,
    MetricKind("fid", "Frechet distance", unit="distance", is_principal=True, has_floor=True),
    COPIES,
    VARIETY,
    COVERAGE,
    TV,
    MetricKind(
        "accuracy",
        "accuracy",
        better="higher",
        unit="share",
        is_principal=True,
        reads=("answers",),
        note="Accuracy is the share of held-out samples that are classified correctly (higher is better).",
    ),
    MetricKind(
        "rmse",
        "RMSE",
        unit="stars",
        is_principal=True,
        note="RMSE is the root mean square error of predicted ratings, in stars (lower is better).",
    ),
    MetricKind("loss", "loss", reads=("answers",)),
    MetricKind("accuracy_by_class", "accuracy by class", better="higher", unit="share", reads=("answers",)),
    MetricKind(
        "auroc",
        "AUROC",
        better="higher",
        reads=("answers",),
        note="AUROC is the area under the ROC curve of each class against the rest, averaged (0.5 is chance).",
    ),
    MetricKind("kid", "KID", reads=NETWORKS, setting="kid"),
    MetricKind("precision", "precision", better="higher", unit="share", reads=NETWORKS, setting="precision_recall"),
    MetricKind("recall", "recall", better="higher", unit="share", reads=NETWORKS, setting="precision_recall"),
    MetricKind("density", "density", better="higher", reads=NETWORKS, setting="density_cover"),
    MetricKind("cover", "cover", better="higher", unit="share", reads=NETWORKS, setting="density_cover"),
)
RANKING_KINDS = tuple(kind for kind in KINDS if kind.is_principal)
_BY_KEY = {kind.key: kind for kind in KINDS} | {f"{VARIETY.family}_{FAST}": VARIETY}
_BY_KEY |= {former: _BY_KEY[key] for former, key in metric_records.FORMER_KINDS.items()}


class MetricName(NamedTuple):
    """The parts of a metric's name; `family` is its key in JSON. A plain word has no samples and no source."""

    family: str
    samples: int | None
    source: str
    is_floor: bool


def is_validation(name: str) -> bool:
    """Whether a script has measured this metric inside its loop."""
    return (custom := _CUSTOM.fullmatch(name)) is not None and bool(custom[4])


def custom_name(display_name: str, better: Better | None, ranks: bool, is_validation: bool = False) -> str:
    """Build the in-memory name of a custom metric; `ranks` says whether it ranks models."""
    return f"{display_name}{_ARROWS[better]}{'*' if ranks else ''}{'~' if is_validation else ''}"


def is_custom(name: str) -> bool:
    return _CUSTOM.fullmatch(name) is not None


def plain(name: str) -> str:
    """The name of a metric in files, in trackers and for user code."""
    return kind_of(name).word if is_custom(name) else name


def as_fields(name: str) -> dict[str, Any]:
    """The fields that a JSON record needs in addition to the `plain` name."""
    kind = kind_of(name)
    if not is_custom(name):
        return {}
    part = {"is_validation": is_validation(name)} if kind.word.startswith(VALIDATION) else {}
    direction = {"better": kind.better} if kind.has_direction else {}
    return {**direction, "ranks": kind.is_principal, **part}


def name_from_record(line: Mapping[str, Any]) -> str:
    """The in-memory name of a record's metric; the inverse of `plain` and `as_fields`."""
    name = str(line.get("metric"))
    better = line.get("better")
    if better not in ("lower", "higher") and (better is not None or line.get("ranks") is not False):
        return name
    # The record may come from another site.
    display_name = "".join(char if char.isprintable() else "?" for char in name)
    return custom_name(display_name, better, line.get("ranks") is True, metric_records.is_validation(line))


def parse(name: str) -> MetricName:
    """`fid5000_classifier_floor` -> `("fid", 5000, "classifier", True)`; any string parses."""
    if is_custom(name.removesuffix(FLOOR)):
        return MetricName(name.removesuffix(FLOOR), None, "", name.endswith(FLOOR))
    stem = name.removesuffix(NOISY_FLOOR).removesuffix(FLOOR)
    parts = re.fullmatch(r"([a-z]+)([0-9]{1,19})_(.+)", stem)
    if parts is None:
        return MetricName(stem, None, "", stem != name)
    return MetricName(parts[1], int(parts[2]), parts[3], stem != name)


def kind_of(name: str) -> MetricKind:
    """The row of a metric or of its floor; a default row for a metric that is not in the table."""
    if custom := _CUSTOM.fullmatch(name):
        better: Better = "lower" if custom[2] == _ARROWS["lower"] else "higher"
        return MetricKind(name, custom[1], better, is_principal=bool(custom[3]), has_direction=custom[2] != "↕")
    family, _, source, _ = parse(name)
    return _BY_KEY.get(f"{family}_{source}") or _BY_KEY.get(family) or MetricKind(family, family)


def asked(reads: Network | Literal["answers"], settings: Iterable[str]) -> list[MetricKind]:
    """The rows whose functions take this input, for a run with these entries in `run.metrics`."""
    return [kind for kind in KINDS if reads in kind.reads and kind.setting in ("", *settings)]


def is_lower_better(name: str) -> bool:
    return kind_of(name).better == "lower"


def is_distance(name: str) -> bool:
    """Whether a metric is a Frechet distance, or the floor of one."""
    return kind_of(name).unit == "distance"


def displayed_names(names: Iterable[str]) -> list[str]:
    """Select and order metrics for display: custom ones, then those with a row or a sample count; no floors."""
    names = list(names)
    custom = sorted(filter(is_custom, names), key=lambda name: (not kind_of(name).is_principal, name))
    order = {kind: index for index, kind in enumerate(KINDS)}
    kept = [name for name in names if name in _BY_KEY or (parse(name).source and not parse(name).is_floor)]
    return custom + sorted(kept, key=lambda name: (order.get(kind_of(name), len(KINDS)), name))


def primary_metric(names: Iterable[str]) -> str | None:
    """The metric that ranks models: the first principal one, with custom metrics first; None if there is none."""
    return next((name for name in displayed_names(names) if kind_of(name).is_principal), None)


def doubt(values: Mapping[str, object], name: str) -> str:
    """A caveat if a distance or its floor was computed from few test samples; otherwise "".

    Args:
        values: the newest value of each metric by its name.
    """
    count = values.get(TEST_SAMPLES + parse(name).source) if is_distance(name) else None
    return "" if count is None else f"means little with only {count:,.0f} real samples"
