"""Benchmark of deep inversion: images a second beside a plain forward and backward pass of teacher and student.

    python -m benchmarks.algorithms.inversion [--experiment FILE ...] [--seconds 3] [--turns 7]

The plain passes are the limit: cross entropies, and the gradient of the pictures. The rest of an update is the distance
from the running statistics, the variation of the pictures, the disagreement of the networks and Adam. Both take turns,
with a whole batch each, or as many of its updates as fit into some seconds. A figure is the median of the turns, and a
ratio the median of the ratios of each turn.

The last table has the passes of three teachers one after the other, and in one pass over stacked weights (vmap).
"""

import argparse
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn
from torch.func import functional_call, stack_module_state, vmap

import degan.settings
from benchmarks import ROOT
from benchmarks.support.table import finish, show
from degan.core.runtime.final_exchange.bundle import Bundle
from degan.features.one_shot.makers import ImageNormalisation, Inverter
from degan.features.one_shot.teachers import Teacher
from degan.models import classifiers
from degan.training.build import build
from degan.training.device.choice import pick_device

FOLDER = ROOT / "config" / "experiments" / "one-shot"
CLASSES, LIMIT, STACKED = 10, 0.8, 3


def seconds(work: Callable[[], object], device: torch.device) -> float:
    """The seconds of one call."""
    _wait(device)
    began = time.perf_counter()
    work()
    _wait(device)
    return time.perf_counter() - began


def _wait(device: torch.device) -> None:
    if device.type == "cuda":
        torch.cuda.synchronize(device)


def in_turns(timed: Sequence[Callable[[], float]], turns: int) -> list[list[float]]:
    """The seconds of each work in each turn, after a turn that does not count."""
    return [[work() for work in timed] for _ in range(turns + 1)][1:]


def plain(networks: Sequence[nn.Module], images: torch.Tensor, labels: torch.Tensor) -> Callable[[], object]:
    """A forward and a backward pass of each network, down to the pictures."""

    def work() -> None:
        given = images.clone().requires_grad_(True)
        sum(F.cross_entropy(network(given), labels) for network in networks).backward()

    return work


def stacked(networks: Sequence[nn.Module], images: torch.Tensor, labels: torch.Tensor) -> Callable[[], object]:
    """As `plain`, in one pass over the stacked weights of networks that are alike."""
    parameters, buffers = stack_module_state(list(networks))
    parameters = {name: tensor.detach() for name, tensor in parameters.items()}
    answers = vmap(lambda some, more, given: functional_call(networks[0], (some, more), (given,)), (0, 0, None))

    def work() -> None:
        given = images.clone().requires_grad_(True)
        logits = answers(parameters, buffers, given)
        F.cross_entropy(logits.flatten(0, 1), labels.repeat(len(networks))).backward()

    return work


def measure(path: Path, most_s: float, turns: int) -> tuple[dict[str, object], dict[str, object], float]:
    """A row for each table, and the share of the limit."""
    settings = degan.settings.load(path, ["mode.by.kind=inversion", "mode.by.keep=last"])
    device = pick_device(settings.device)
    shape = (3 if settings.data.name == "cifar10" else 1, settings.image_size, settings.image_size)
    learner = build(settings, shape, CLASSES, 0, device)
    vectors = learner.state(["classifier", "classifier.buffers"])[0]
    statistics_of = (tuple([1.0] * CLASSES), 0.5, (0.0,) * shape[0], (0.5,) * shape[0])
    bundle = Bundle(0, vectors, *statistics_of)
    teacher = Teacher(settings, bundle, shape, device)
    others = [classifiers.build(settings.classifier, shape, CLASSES).to(device).eval() for _ in range(STACKED)]
    for network in others:
        network.requires_grad_(False)
    size = settings.mode.student.batch
    images = torch.randn(size, *shape, device=device)
    labels = torch.randint(CLASSES, (size,), device=device)
    passes = [*others[: 2 if settings.mode.by.compete else 1]]
    limit = plain(passes, images, labels)
    limit()
    updates = max(1, min(settings.mode.by.recipe.updates, int(most_s / seconds(limit, device))))
    mode = degan.settings.load(path, ["mode.by.kind=inversion", "mode.by.keep=last", f"mode.by.updates={updates}"]).mode
    inverter = Inverter(mode, [teacher], ImageNormalisation([bundle], device), shape, settings.seed)
    times = in_turns(
        [
            # Without the look at the finished batch, which comes once in hundreds of updates.
            lambda: inverter.make(0, others[0]).figures["seconds"],
            lambda: seconds(lambda: [limit() for _ in range(updates)], device),
        ],
        turns,
    )
    ratio = statistics.median(bare / full for full, bare in times)
    full = statistics.median(full for full, _ in times)
    row = {
        "experiment": path.stem,
        "networks": len(passes),
        "pictures x updates / s": size * updates / full,
        "pictures / s": size * updates / full / settings.mode.by.recipe.updates,
        "share of the limit": ratio,
    }
    ways = plain(others, images, labels), stacked(others, images, labels)
    both = in_turns([lambda way=way: seconds(way, device) for way in ways], turns)
    together = {
        "experiment": path.stem,
        "one after the other, s": statistics.median(one for one, _ in both),
        "stacked, s": statistics.median(other for _, other in both),
        "stacked / one after the other": statistics.median(other / one for one, other in both),
    }
    return row, together, ratio


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    defaults = [FOLDER / "full-adaptive-small.yaml", FOLDER / "full-adaptive.yaml"]
    parser.add_argument("--experiment", type=Path, nargs="+", default=defaults, metavar="FILE")
    parser.add_argument(
        "--seconds", type=float, default=3.0, help="of the plain passes in a turn, at most, but one update"
    )
    parser.add_argument("--turns", type=int, default=7)
    options = parser.parse_args()
    found = [measure(path, options.seconds, options.turns) for path in options.experiment]
    show("Deep inversion beside plain passes of the networks", [row for row, _, _ in found])
    show(f"{STACKED} teachers, forward and backward", [together for _, together, _ in found])
    bars = [(f"{row['experiment']}: share of the limit", ratio, LIMIT, ratio >= LIMIT) for row, _, ratio in found]
    return finish(
        "algorithms.inversion", bars, {"rows": [row for row, _, _ in found], "stacked": [one for _, one, _ in found]}
    )


if __name__ == "__main__":
    sys.exit(main())
