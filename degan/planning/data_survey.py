"""Inspects the data for the plan: reads it as the run will, and describes what it finds."""

import statistics
import time
from typing import Any, NamedTuple, Self

import numpy as np

import degan.settings
from degan.data import readiness
from degan.data.base import Source
from degan.data.data_set import DataSet
from degan.data.dataset_summary import DatasetSummary
from degan.data.pixels import CT
from degan.datasets import dataset
from degan.planning import template
from degan.planning.appearance import are_drawings, has_colour
from degan.planning.inputs import PROGRESS_PREFIX, Dataset, Options
from degan.planning.pretrained import MAX_DECLARED_CLASSES
from degan.settings.schema.experiment import Kind
from degan.utils import advancing

LONG_SCAN_S = 1.0
# Progress shows after so many seconds, and then at growing intervals up to the second value.
FIRST_PROGRESS_S, MAX_PROGRESS_S = 2.0, 10.0
TRAINS_IN_GREY = "these RGB images are all grey, so the file has data.channels: 1; set 3 if other sites have colour"


class ProgressPrinter:
    """Prints the progress of a scan for the launcher, at growing intervals."""

    def __init__(self) -> None:
        self._began_s = self._due_s = time.monotonic()

    def __call__(self, part: str, done: float) -> None:
        now_s = time.monotonic()
        if now_s >= self._due_s:
            self._due_s = now_s + min((now_s - self._began_s) / 2, MAX_PROGRESS_S)
            print(f"{PROGRESS_PREFIX}{part}, {done:.0%}", flush=True)


class Scan(NamedTuple):
    """The data as read with the `guessed` settings, and the CPU time that a run will need to list it."""

    data_set: DataSet
    summary: DatasetSummary
    guessed: dict[str, Any]
    listing_s: float

    @classmethod
    def of(cls, options: Options, guessed: dict[str, Any]) -> Self:
        started_s = time.process_time()
        data_set, summary = _read(options, guessed)
        return cls(data_set, summary, guessed, time.process_time() - started_s)


def inspect_data(options: Options) -> tuple[Dataset, Source]:
    """The dataset and its training samples; prints the progress of a long scan. Raises DataError."""
    with advancing.shown_by(ProgressPrinter(), FIRST_PROGRESS_S):
        first = scan = Scan.of(options, {})
        guessed = {key: value for key, value in first.summary.proposed.items() if options.data.get(key) is None}
        if guessed or first.listing_s > LONG_SCAN_S:
            # The first scan has filled the cache, so the run takes only as long as a second one.
            scan = Scan.of(options, guessed)
        return _describe(options, scan, first.summary)


def _describe(options: Options, scan: Scan, first: DatasetSummary) -> tuple[Dataset, Source]:
    data_set, summary, guessed, listing_s = scan
    readiness.check_settled(summary)
    train = data_set.read("train")
    lines = [summary.summary(), *(summary.details() if options.is_folder or options.kind else ())]
    declared = declared_data(data_set, summary) if options.is_folder else {}

    kind: Kind | None = None
    # A pretrained classifier gains nothing from grey, and with an epsilon one image must not decide a public setting.
    if options.is_folder and not options.classify and options.epsilon is None:
        kind = "drawings" if are_drawings(train.resized(32)) else "photos"
        may_be_grey = summary.channels == 3 and not options.data.get("channels")
        sources = [train, data_set.read("test"), *([data_set.valid] if data_set.valid else [])]
        if may_be_grey and not any(map(has_colour, sources)):
            declared["channels"] = 1
            lines.append(TRAINS_IN_GREY)

    if summary.aspect and options.is_folder and not options.classify:
        declared["aspect"] = summary.aspect
    # A classifier's plan counts the images that it must read.
    copies = 0
    if kind is not None and data_set.history is not None:
        copies = round(len(train) * (1 - data_set.history.distinct_share))
    if copies:
        lines.append(
            f"the plan counts each training image once: {len(train) - copies:,} of {len(train):,} are distinct"
        )

    groups = np.arange(len(train)) if train.groups is None else train.groups
    labels = range(len(summary.classes) if options.epsilon else 0)
    side_of = max if options.data.get("fit") == "pad" else min
    found = Dataset(
        classes=summary.classes,
        train=summary.train,
        valid=sum(summary.valid),
        test=sum(summary.test),
        side=statistics.median(map(side_of, train.file_sizes or summary.sizes or [(0, 0)])),
        copies=copies,
        kind=kind,
        declared=declared,
        guessed=guessed,
        patients=tuple(len(np.unique(groups[train.labels == label])) for label in labels),
        has_many_bits=bool(summary.scales),
        listing_s=listing_s,
        lines=tuple(f"data: {line}" for line in lines),
        warnings=tuple(dict.fromkeys((*first.warnings, *summary.warnings))),
    )
    return found, train


def _read(options: Options, guessed: dict[str, Any]) -> tuple[DataSet, DatasetSummary]:
    """The data as the run reads it: validation and differential privacy change which patients are held out."""
    blocks = template.blocks_for(options, 1, None)
    data = degan.settings.build(blocks | {"data": blocks["data"] | guessed}, False).data
    data_set = dataset(data)
    return data_set, data_set.record(data.name)


def declared_data(dataset: DataSet, found: DatasetSummary) -> dict[str, Any]:
    """The settings of `data` that let other sites map their images onto these."""
    declared: dict[str, Any] = {"channels": found.channels}
    if 1 < len(found.classes) <= MAX_DECLARED_CLASSES:
        declared["classes"] = list(found.classes)
    # Sites compare a standard range when they meet, so only other ranges are declared.
    ranges = [(one.low, one.high) for one in dataset.scales.values() if not one.is_usual]
    window = ranges[0] if len(ranges) == len(dataset.scales) == 1 else None
    if ct := dataset.scales.get(CT):
        window = ct.low, ct.high
    if window:
        declared["window"] = [int(value) if value.is_integer() else value for value in map(float, window)]
    return declared
