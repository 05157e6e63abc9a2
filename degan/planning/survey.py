"""`python -m degan.planning.survey REQUEST`: inspects the data and this machine, and prints their plan as JSON.

`degan new` runs it as a process, because the launcher loads no torch. The request has `survey`'s arguments, in YAML.
"""

from __future__ import annotations

import json
import os
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import numpy as np
import torch.nn.functional as F
from PIL import Image

import degan.settings
from degan.data import readiness
from degan.data.base import Source
from degan.data.data_set import DataSet
from degan.data.dataset_summary import DatasetSummary
from degan.data.pixels import COLOUR_CHECK_SIDE, CT, shows_colour
from degan.data.sharding import split
from degan.datasets import dataset
from degan.errors import DataError, WeightsError
from degan.models import pretrained
from degan.planning import template
from degan.planning.inputs import PROGRESS_PREFIX, Dataset, Machine, Options, Plan
from degan.planning.plan import plan
from degan.planning.pretrained import MAX_DECLARED_CLASSES
from degan.planning.stopwatch import Stopwatch, local_link
from degan.settings import yaml_text
from degan.settings.schema.experiment import Kind
from degan.settings.schema.models import DINOV2, RESNET
from degan.storage.runs.environment import usable_cores
from degan.training.device import accelerators, fallback_warning, take_device
from degan.utils import advancing, console
from degan.utils.allocator import reuse_large_blocks
from degan.worker.prepare import check_fit
from peers.doctor.link import Link

# In drawings more than the fraction FLAT of the pixels match their neighbour's colour, within one level of 255.
MIN_FLAT_FRACTION, FLAT_TOLERANCE = 0.6, 2.5 / 255
# A scan on a black ground is mostly flat too, but its other pixels fill areas, and not only edges and strokes. A patch
# is textured if few of its pixels are flat. For each pixel that is not flat, digits have 0.3 of these, scans 0.5 to 1.
PATCH_SIDE, MAX_FLAT_IN_TEXTURE, MAX_TEXTURED_PATCHES = 11, 0.3, 0.45
SAMPLED_IMAGES = 64
LONG_SCAN_S = 1.0
# Progress shows after so many seconds, and then at growing intervals up to the second value.
FIRST_PROGRESS_S, MAX_PROGRESS_S = 2.0, 10.0
TRAINS_IN_GREY = "these RGB images are all grey, so the file has data.channels: 1; set 3 if other sites have colour"


def survey(options: Options, has_data: bool, links: Sequence[Link] = (), speeds: Sequence[float] = ()) -> Plan:
    """Plan for the data, if it is here, and for this machine. `links` and `speeds` are those of the hosts.

    Raises:
        UsageError: a run would stop, because the images cannot be read, or do not fit the workers or the networks.
    """
    machine = inspect_machine(options)._replace(
        links=tuple(links) if options.hosts else (local_link(),), speeds=tuple(speeds)
    )
    warnings = [warning] if (warning := fallback_warning(options.device or "auto")) else []
    found = train = None
    try:
        found, train = inspect_data(options) if has_data else (None, None)
    except DataError as error:
        # The files of a built-in dataset may arrive before the run.
        if options.is_folder or options.minutes:
            raise
        warnings.append(str(error))
    if found is not None and train is not None:
        stopwatch = Stopwatch(train, found, take_device(options.device or "auto"))
        machine = machine._replace(
            speed=stopwatch, missing_weights=_missing_weights(options, options.kind or found.kind)
        )

    result = plan(options, found, machine)
    settings = degan.settings.build(result.blocks)
    if train is not None and options.is_folder:
        split(settings.data.split, train.labels, settings.workers, settings.seed)
        if settings.recipe:
            check_fit(settings, train.resized(settings.image_size))
    return result._replace(warnings=[*warnings, *result.warnings])


def _progress_printer() -> Callable[[str, float], None]:
    began_s = time.monotonic()
    due_s = began_s

    def show(part: str, done: float) -> None:
        nonlocal due_s
        now_s = time.monotonic()
        if now_s >= due_s:
            due_s = now_s + min((now_s - began_s) / 2, MAX_PROGRESS_S)
            print(f"{PROGRESS_PREFIX}{part}, {done:.0%}", flush=True)

    return show


def inspect_machine(options: Options) -> Machine:
    """The hardware alone. Raises UsageError: the requested device is not available."""
    device = take_device(options.device or "auto")
    limit = os.environ.get("OMP_NUM_THREADS", "")
    machine = Machine(usable_cores(), threads=int(limit) if limit.isdecimal() else None)
    available = accelerators()
    if device.type != "cpu":
        return machine._replace(device=device.type, gpus=1 if ":" in (options.device or "") else len(available))
    return machine._replace(unused_device=available[0].type) if available and not options.device else machine


def inspect_data(options: Options) -> tuple[Dataset, Source]:
    """The dataset and its training samples; prints the progress of a long scan. Raises DataError."""
    with advancing.shown_by(_progress_printer(), FIRST_PROGRESS_S):
        return _inspect_data(options)


def _inspect_data(options: Options) -> tuple[Dataset, Source]:
    started_s = time.process_time()
    data_set, first = _read(options, {})
    listing_s = time.process_time() - started_s
    guessed = {key: value for key, value in first.proposed.items() if options.data.get(key) is None}
    summary = first
    if guessed or listing_s > LONG_SCAN_S:
        # The first scan has filled the cache, so the run takes only as long as a second one.
        started_s = time.process_time()
        data_set, summary = _read(options, guessed)
        listing_s = time.process_time() - started_s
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
        if may_be_grey and not any(map(_has_colour, sources)):
            declared["channels"] = 1
            lines.append(TRAINS_IN_GREY)

    groups = np.arange(len(train)) if train.groups is None else train.groups
    labels = range(len(summary.classes) if options.epsilon else 0)
    found = Dataset(
        classes=summary.classes,
        train=summary.train,
        valid=sum(summary.valid),
        test=sum(summary.test),
        side=statistics.median(map(min, train.file_sizes or summary.sizes or [(0, 0)])),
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


def _missing_weights(options: Options, kind: Kind | None) -> dict[str, str]:
    """Fetch the pretrained weights that the plan may need; returns why that is impossible, by name."""
    is_needed = {RESNET: kind == "photos" or (options.is_folder and kind is None), DINOV2: kind is not None}
    missing = {}
    for name in filter(is_needed.get, is_needed):
        try:
            pretrained.fetch(name)
        except WeightsError as error:
            missing[name] = str(error)
    return missing


def are_drawings(source: Source) -> bool:
    """Whether the images are flat colours with edges, judged by evenly spaced samples."""
    images = source.take(np.linspace(0, len(source) - 1, SAMPLED_IMAGES).astype(np.int64))
    is_flat = (images.diff(dim=3).abs().amax(dim=1, keepdim=True) <= FLAT_TOLERANCE).float()
    flat = float(is_flat.mean())
    textured = float((F.avg_pool2d(is_flat, PATCH_SIDE, stride=1) < MAX_FLAT_IN_TEXTURE).float().mean())
    return flat > MIN_FLAT_FRACTION and textured <= MAX_TEXTURED_PATCHES * (1 - flat)


def _has_colour(source: Source) -> bool:
    """Whether any RGB image has visible colour. A sample of the images would miss a rare class."""
    small = source.resized(COLOUR_CHECK_SIDE)
    images = (
        small.compact([index])[0].permute(1, 2, 0).numpy()
        for index in advancing.counted(range(len(small)), "looking for colour")
    )
    return any(shows_colour(Image.fromarray(image)) for image in images)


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


def _print_plan() -> int:
    reuse_large_blocks()
    request = degan.settings.parse(sys.argv[1])
    links = msgspec.convert(request["links"], list[Link])
    result = survey(msgspec.convert(request["options"], Options), request["has_data"], links, request["speeds"])
    # The blocks are YAML, because JSON would turn the numbers of `data.label_map` into text.
    print(json.dumps([yaml_text.dump(result.blocks), result.lines, result.warnings]))
    return 0


if __name__ == "__main__":
    sys.exit(console.run("degan", _print_plan))
