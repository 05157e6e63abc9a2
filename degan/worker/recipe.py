"""`python -m degan.worker.recipe DATA WORKERS MODE MAY_MIX`: the settings that fit the images and the machine, as JSON.

`launch new` calls it, because the launcher loads no torch. Photos with classes get the recipe of the experiment `blood`
(docs/together.md), and others that of `photos` (docs/gans.md); these pages have the measurements behind each choice.
"""

from __future__ import annotations

import json
import math
import os
import statistics
import sys
import time
from typing import Any

import msgspec
import numpy as np
import torch

import degan.settings
from degan.data.base import Source
from degan.data.data_set import DataSet
from degan.data.dataset_summary import Found
from degan.data.shard import Shard
from degan.data.sources import dataset, load
from degan.data.splits import split
from degan.errors import WeightsError
from degan.models import pretrained
from degan.settings.schema.modes import Mode
from degan.settings.schema.modes.cellular import Cellular
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.multi_discriminator import MultiDiscriminator
from degan.training.device import pick_device
from degan.training.gan_pair import GanPair
from degan.utils import console
from degan.worker.setup import check_fit

SIZES = 32, 64, 128, 256
# With so many cores for each worker, 64 pixels are about as quick as 32 on one.
MANY_CORES = 4
# Below so many images the networks may memorise them.
FEW = 1000
# The median class needs so many images for a conditional GAN, and a class with fewer is named.
LEAST_OF_CLASS = 5
# With fewer images of a class at each site, the mixture of lone generators was ahead of joint training.
FEW_AT_A_SITE = 20
# What photos looked like from so many batches on.
STAGES = {0: "colours and rough shapes", 1000: "barely recognisable objects", 3000: "recognisable objects"}
STAGES_WITH_CLASSES = {
    0: "blurred images with the colours of their class",
    300: "distinguishable classes",
    1500: "sharp images of each class",
}
TIMED_STEPS = 3
# More classes than these are not written into the file.
MOST_DECLARED = 100

# Frozen features tell flat colours from any generator's at once, so the heads win and nothing is learnt. With classes
# this DCGAN draws one picture for each.
DRAWINGS: dict[str, Any] = {
    "conditional": False,
    "regularisation": {"spectral_norm": True},
    "optimiser": {"generator_lr": 0.001, "discriminator_lr": 0.001, "betas": [0, 0.99], "ema_decay": 0.99},
}
STAGES_OF_DRAWINGS = {
    0: "colours and blobs",
    1000: "barely recognisable shapes",
    3500: "recognisable shapes, with rough edges",
}
# In drawings more than this share of the pixels has the colour of its neighbour, within one level of 255.
FLAT, LEVEL = 0.6, 2.5 / 255
LOOKED_AT = 64


def are_drawings(source: Source) -> bool:
    """Whether the pictures are mostly flat colour; some from all over the source decide."""
    pictures = source.take(np.linspace(0, len(source) - 1, LOOKED_AT).astype(np.int64))
    is_flat = pictures.diff(dim=3).abs().amax(dim=1) <= LEVEL
    return float(is_flat.float().mean()) > FLAT


def _experiment(name: str) -> dict[str, Any]:
    found: dict[str, Any] = degan.settings.parse(degan.settings.find_experiment(name).read_text(encoding="utf-8"))
    return found


def blocks_for(
    found: Found, workers: int, cores: float, has_gpu: bool, is_drawn: bool = False, mode: Mode | None = None
) -> dict[str, Any]:
    """The blocks of an experiment that depend on the images, on the cores of each worker, and on the mode."""
    photos = _experiment("photos")
    affordable = 256 if has_gpu else 64 if cores >= MANY_CORES else 32
    # Between the smallest and the largest image, so that one thumbnail does not decide.
    side = math.sqrt(min(found.sizes[0]) * min(found.sizes[-1]))
    size = max(size for size in SIZES if size <= max(SIZES[0], min(side, affordable)))
    images = sum(found.train)
    blocks = {
        "data": {"batch_size": max(2, min(photos["data"]["batch_size"], images // workers))},
        "model": {"name": "projected", "image_size": size, **({"width": 64} if has_gpu else {})},
        "conditional": len(found.classes) > 1 and statistics.median(found.train) >= LEAST_OF_CLASS,
        "loss": photos["loss"],
        "optimiser": photos["optimiser"],
        "run": {"evaluate_samples": 300, "metrics": ["fd_dinov2"]},
    }
    if is_drawn:
        return blocks | DRAWINGS | {"model": {"name": "dcgan", "image_size": min(size, 64), "width": 16}}
    if blocks["conditional"] and not isinstance(mode, Cellular):
        return _with_classes(blocks, images, workers, mode)
    return blocks | ({"regularisation": {"augment": ["translation"]}} if images < FEW else {})


def _with_classes(blocks: dict[str, Any], images: int, workers: int, mode: Mode | None) -> dict[str, Any]:
    """The blocks with the recipe for sites whose classes may differ."""
    blood = _experiment("blood")
    blocks = blocks | {key: blood[key] for key in ("class_statistics", "keep_local", "regularisation", "optimiser")}
    blocks["model"] = blood["model"] | blocks["model"]
    # DINOv2 takes a minute for each thousand images. It warns of copies, which matters where there are few.
    metrics = ["utility", *(["fd_dinov2"] if images < FEW else [])]
    blocks["run"] = blocks["run"] | {"metrics": metrics, "baseline": True}
    if isinstance(mode, MultiDiscriminator):
        del blocks["regularisation"]
        blocks["mode"] = {"own_classes": True, "batches": workers}
    elif isinstance(mode, Federated):
        # A class is trained only in rounds in which one of its sites takes part. Longer rounds need more batches.
        blocks["mode"] = {"fraction": 1.0, "local_steps": 20}
    return blocks


def _batch_s(settings: degan.settings.Experiment, device: torch.device) -> float:
    """The seconds of one local step after the warm start."""
    regularisation = msgspec.structs.replace(settings.regularisation, warm_start=0)
    settings = msgspec.structs.replace(settings, regularisation=regularisation)
    source, size = load(settings.data, settings.image_size, "train"), settings.data.batch_size
    pair = GanPair(settings, source.sample_shape, 0, device, len(source.classes))
    shard = Shard(source, np.arange(size) % len(source), 0, 0, size)
    pair.adapt_to(shard)
    batch, whole, times_s = shard.next_batch(), (0, pair.size), []
    for _ in range(1 + TIMED_STEPS):
        began = time.perf_counter()
        gradient, losses = pair.gradients(whole, batch)
        pair.apply(whole, gradient)
        float(losses["g_loss"])  # Waits for a GPU.
        times_s.append(time.perf_counter() - began)
    # The first step prepares the kernels.
    return sum(times_s[1:]) / TIMED_STEPS


def are_sites_small(found: Found, workers: int) -> bool:
    """Whether an even split leaves each worker only a few images of a typical class."""
    return statistics.median(found.train) < FEW_AT_A_SITE * workers


def _small_classes(found: Found) -> list[str]:
    """A line that names the classes with too few images for a conditional generator, if there are any."""
    small = [f"{name} ({n})" for name, n in zip(found.classes, found.train, strict=True) if n < LEAST_OF_CLASS]
    if not small:
        return []
    named = ", ".join(small[:5]) + (f" and {len(small) - 5} more" if small[5:] else "")
    return [f"too few training images of {named}: samples would resemble them; add images, or remove the class"]


def _rounded(count: float) -> int:
    """A count with one significant digit."""
    return max(1, int(float(f"{count:.1g}")))


def declaration(dataset: DataSet, found: Found) -> dict[str, Any]:
    """The settings of `data` that let other sites map their images onto these."""
    declared: dict[str, Any] = {"channels": found.channels}
    if 1 < len(found.classes) <= MOST_DECLARED:
        declared["classes"] = list(found.classes)
    # A range that follows from the bit depth is each site's own affair.
    ranges = [(one.low, one.high) for one in dataset.scales.values() if not one.is_usual]
    if window := dataset.ct_window or (ranges[0] if len(ranges) == len(dataset.scales) == 1 else None):
        declared["window"] = [int(value) if value.is_integer() else value for value in map(float, window)]
    return declared


def recipe(given: dict[str, Any], workers: int, mode: str, may_mix: bool) -> dict[str, Any]:
    """The `mode` and `blocks` of settings for a run of about an hour, and `lines` and `warnings` for the user.

    Without the pretrained weights that the recipe needs, the blocks declare the data alone. `proposed` has the settings
    of the data that replace the guesses about this folder.

    Args:
        given: the settings of the data, with its root.
        may_mix: whether the mixture may take the place of `mode`.

    Raises:
        UsageError: a run would stop, because the images cannot be read, or do not fit the workers or the networks.
    """
    plain = {"name": "new", "peers": workers, "data": {"name": "folder", **given}, "model": {"name": "projected"}}
    folder = degan.settings.build(plain, False).data
    whole = dataset(folder)
    found, source = whole.record(folder.name), whole.read("train")
    proposed, guessed = {key: value for key, value in found.proposed.items() if given.get(key) is None}, found.warnings
    if proposed:
        given = given | proposed
        folder = degan.settings.build(plain | {"data": {"name": "folder", **given}}, False).data
        whole = dataset(folder)
        found, source = whole.record(folder.name), whole.read("train")
    split(folder.split, source.labels, workers, 0)

    declared, warnings = declaration(whole, found), list(dict.fromkeys((*guessed, *found.warnings)))
    try:
        result = _fitted(plain | {"data": {"name": "folder", **declared, **given}}, found, mode, may_mix)
    except WeightsError as error:
        warnings.append(f"{error}; the file has a plain DCGAN")
        result = {"mode": mode, "blocks": {"data": {}}, "lines": [found.summary()]}
    blocks = result["blocks"]
    blocks["data"] |= declared
    if min(sum(found.train), sum(found.test)) < 2:
        blocks["run"] = blocks.get("run", {}) | {"evaluate_every": 0}
        warnings.append("a GAN's metrics need two training and two test images, so the file has evaluate_every: 0")
    return result | {"warnings": warnings, "proposed": proposed}


def _fitted(plain: dict[str, Any], found: Found, mode: str, may_mix: bool) -> dict[str, Any]:
    """The recipe for the experiment `plain`, without its warnings. Raises WeightsError."""
    folder, workers, device = degan.settings.build(plain, False).data, plain["peers"], pick_device("auto", 0)
    is_drawn = are_drawings(load(folder, SIZES[0], "train"))
    cores = (len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1) / workers
    has_gpu = device.type == "cuda"
    blocks = blocks_for(
        found, workers, cores, has_gpu, is_drawn, degan.settings.build(plain | {"mode": {"name": mode}}, False).mode
    )
    is_mixed = may_mix and "class_statistics" in blocks and are_sites_small(found, workers)
    mode = "mixture" if is_mixed else mode
    data, of_mode = blocks["data"] | plain["data"], {"name": mode, **blocks.get("mode", {})}
    settings = degan.settings.build(plain | blocks | {"data": data, "mode": of_mode}, False)
    check_fit(settings, load(settings.data, settings.image_size, "train"))
    if "fd_dinov2" in settings.run.metrics:
        pretrained.fetch(pretrained.DINOV2)

    torch.set_num_threads(max(1, int(cores)))
    share = torch.cuda.device_count() / workers if has_gpu else cores
    a_minute = 60 * min(1, share) / _batch_s(settings, device)
    of_mode = msgspec.structs.asdict(settings.mode)
    batches_a_step = of_mode["batches"] if isinstance(settings.mode, Cellular) else of_mode.get("local_steps")
    period = _rounded(2 * a_minute / (batches_a_step or 1))
    periods = {"steps": 30 * period, "snapshot_every": period, "evaluate_every": 5 * period}
    blocks["run"] = periods | blocks["run"]

    size, where = settings.image_size, "a GPU" if has_gpu else f"{cores:.2g} of the cores each"
    what, stages = (
        ("drawings, for a DCGAN", STAGES_OF_DRAWINGS) if is_drawn else ("photos, for a projected GAN", STAGES)
    )
    if settings.regularisation.reconstruction:
        stages = STAGES_WITH_CLASSES
    lines = [
        f"{found.summary()}: {what} of {size} x {size} pixels, for workers with {where}",
        *(_small_classes(found) if settings.conditional else []),
        *(["the sites are small, so the mode is mixture; --mode partial_exchange trains one generator"] * is_mixed),
        "the first image comes after about a minute; expect:",
    ]
    for minutes, words in ((10, "ten minutes"), (60, "an hour")):
        stage = stages[max(batches for batches in stages if batches <= minutes * a_minute)]
        lines.append(f"  after {words} (about {_rounded(minutes * a_minute):,} batches): {stage}")
    return {"mode": mode, "blocks": blocks, "lines": lines}


def _print() -> int:
    data, workers, mode, may_mix = sys.argv[1:]
    print(json.dumps(recipe(degan.settings.parse(data), int(workers), mode, json.loads(may_mix))))
    return 0


if __name__ == "__main__":
    sys.exit(console.run("degan", _print))
