"""Time and peak memory of one evaluation and of one verdict's interval, with ten times the test data.

    python -m benchmarks.evaluation_cost [--volumes 24] [--rows 2000] [--repeats 1]

The metrics are a Dice of volumes of 64^3 voxels, as one value for each case and as the mean of a batch, and
scikit-learn's AUROC of all rows. The volumes are made when they are read. The models are tiny, so that degan's own work
shows. The plain loop computes the metric alone, where an evaluation also computes the loss; its interval is a t
interval for Dice, and a bootstrap for AUROC. Both must give degan's value.

Time is CPU time, and memory is the peak of the resident set above its size at the start (Linux). Each is the least of
the repeats. glibc is told to return each large block at once: by default its heap fragments, and the resident set then
grows with the number of volumes in the plain loop too. `--default-allocator` shows that.
"""

from __future__ import annotations

import argparse
import copy
import ctypes
import functools
import gc
import math
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import numpy as np
import torch
from scipy import stats
from sklearn.metrics import roc_auc_score
from torch import nn
from torch.utils.data import DataLoader, Dataset, TensorDataset

import degan.settings
from benchmarks.quality import markdown
from benchmarks.table import finish, show
from degan import user_code
from degan.datasets import dataset
from degan.metrics import difference_intervals
from degan.metrics.rows import PerCase, WholeSet
from degan.metrics.task_evaluator import TaskEvaluator

FACTOR, SIDE = 10, 64
# Ten times the data may take so many times the time, and with values per case so many times the memory.
MOST_TIME, MOST_MEMORY = 13.0, 1.25
# The allocator moves a peak by a few volumes.
NOISE_MIB = 8.0
_M_MMAP_THRESHOLD, _LARGE_BLOCK_BYTES = -3, 2**17


class Volumes(Dataset[tuple[torch.Tensor, torch.Tensor]]):
    """Images and masks (1, SIDE, SIDE, SIDE), of which only one is in memory."""

    def __init__(self, count: int):
        self._count = count
        self._image = torch.randn(1, SIDE, SIDE, SIDE, generator=torch.Generator().manual_seed(0))

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, number: int) -> tuple[torch.Tensor, torch.Tensor]:
        image = self._image.roll(number, dims=1) + math.sin(number) / 2
        return image, (image > 0.5).float()


def table_of(count: int) -> TensorDataset:
    random = torch.Generator().manual_seed(0)
    scores = torch.randn(count, 1, generator=random)
    return TensorDataset(scores, (scores + torch.randn(count, 1, generator=random) > 1).float())


class Wave(nn.Module):
    """A function of each value; its two parameters change both Dice and AUROC."""

    def __init__(self) -> None:
        super().__init__()
        self.bend, self.bias = nn.Parameter(torch.tensor(0.1)), nn.Parameter(torch.tensor(0.0))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x - self.bend * x * x + self.bias


def dices(model: nn.Module, batch: Any) -> torch.Tensor:
    found, masks = (model(batch[0]) > 0).flatten(1), batch[1].flatten(1)
    return 2 * (found * masks).sum(1) / (found.sum(1) + masks.sum(1))


@torch.no_grad()
def plain_dice(models: list[nn.Module], data: Dataset[Any], batch_size: int) -> float:
    values = [torch.cat([dices(model, batch) for batch in DataLoader(data, batch_size)]).numpy() for model in models]
    if len(models) == 2:
        stats.ttest_rel(*values).confidence_interval()
    return float(values[-1].mean())


@torch.no_grad()
def plain_auroc(models: list[nn.Module], data: Dataset[Any], batch_size: int) -> float:
    outputs = []
    for model in models:
        batches = [(model(inputs), targets) for inputs, targets in DataLoader(data, batch_size)]
        scores, labels = (torch.cat(column).numpy() for column in zip(*batches, strict=True))
        outputs.append(scores)
    if len(models) == 2:
        random = np.random.default_rng(0)
        draws = (random.integers(len(labels), size=len(labels)) for _ in range(difference_intervals.RESAMPLES))
        resampled = [[roc_auc_score(labels[rows], scores[rows]) for scores in outputs] for rows in draws]
        np.quantile(np.diff(resampled), [0.025, 0.975])
    return float(roc_auc_score(labels, outputs[-1]))


class Task(NamedTuple):
    """A metric with its data; `plain` gives the last model's value, after the interval if there are two."""

    name: str
    metrics: Callable[..., Any]
    data: Callable[[int], Dataset[Any]]
    batch_size: int
    plain: Callable[[list[nn.Module], Dataset[Any], int], float]


TASKS = (
    Task("Dice, a value per case", lambda model, batch: {"dice": dices(model, batch)}, Volumes, 4, plain_dice),
    Task("Dice, a batch's mean", lambda model, batch: {"dice": dices(model, batch).mean()}, Volumes, 4, plain_dice),
    Task("AUROC", lambda outputs, targets: {"auroc": roc_auc_score(targets, outputs)}, table_of, 64, plain_auroc),
)


class Cost(NamedTuple):
    time_s: float
    peak_mib: float
    value: float


def resident_mib(key: str) -> float:
    status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    return int(status[key].split()[0]) / 1024


def cost_of(work: Callable[[], float], repeats: int) -> Cost:
    costs = []
    for _ in range(repeats):
        # Memory that the allocator has kept would hide a part of the peak.
        gc.collect()
        ctypes.CDLL(None).malloc_trim(0)
        Path("/proc/self/clear_refs").write_text("5")
        before_mib, began_s = resident_mib("VmRSS"), time.process_time()
        value = work()
        costs.append(Cost(time.process_time() - began_s, max(0.0, resident_mib("VmHWM") - before_mib), value))
    return Cost(*map(min, zip(*costs, strict=True)))


def by_degan(evaluator: TaskEvaluator, models: list[nn.Module]) -> float:
    """As `Task.plain`, by the calls of the monitor or of the verdict."""
    if len(models) == 1:
        value = evaluator.evaluate(models[0])[0].value
        assert isinstance(value, float)
        return value
    rows = [evaluator.rows(model, evaluator.test, for_interval=True) for model in models]
    alone, together = (next(iter(one.statistics.values())) for one in rows)
    if isinstance(alone, PerCase) and isinstance(together, PerCase):
        difference_intervals.mean_difference_interval(
            alone.values[None], together.values[None], evaluator.test.patients
        )
    else:
        assert isinstance(alone, WholeSet) and isinstance(together, WholeSet), "a mean of batches has no interval"
        with evaluator.isolated(*models):
            difference_intervals.bootstrap_difference_interval(alone, together, evaluator.test.patients)
    return together.value


def measure(task: Task, count: int, repeats: int) -> dict[str, tuple[Cost, Cost]]:
    """The costs of degan and of the plain loop, for an evaluation and for an interval."""
    data, alone = task.data(count), Wave().eval()
    together = copy.deepcopy(alone)
    together.bend.data += 0.3
    parts = {"model": Wave, "loss": nn.BCEWithLogitsLoss(), "metrics": task.metrics}
    user_code.give(parts | {"dataset": {"train": task.data(2 * task.batch_size), "test": data}})
    blocks = {"data": {"name": "own", "batch_size": task.batch_size}, "classifier": {"name": "task"}}
    evaluator = TaskEvaluator(dataset, degan.settings.build({"name": "cost", "mode": {"name": "local"}, **blocks}))
    # A run has read its data, and tried the user's functions, before its first evaluation.
    evaluator.rehearse(together)
    return {
        work: (
            cost_of(functools.partial(by_degan, evaluator, models), repeats),
            cost_of(functools.partial(task.plain, models, data, task.batch_size), repeats),
        )
        for work, models in {"evaluation": [together], "interval": [alone, together]}.items()
    }


def row_of(label: str, count: int, small: tuple[Cost, Cost], large: tuple[Cost, Cost]) -> dict[str, str]:
    row = {"metric and work": label, "cases": f"{count:,} to {FACTOR * count:,}"}
    for who, one, ten in zip(("degan", "plain loop"), small, large, strict=True):
        row[f"{who}, s"] = f"{one.time_s:.3g} to {ten.time_s:.3g} (x {ten.time_s / one.time_s:.1f})"
        row[f"{who}, MiB"] = f"{one.peak_mib:.0f} to {ten.peak_mib:.0f}"
    return row | {"time over the loop's": f"{large[0].time_s / large[1].time_s:.1f}"}


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.evaluation_cost", description=__doc__.splitlines()[0])
    parser.add_argument("--volumes", type=int, default=24, metavar="N", help="of the smaller test part")
    parser.add_argument("--rows", type=int, default=2000, metavar="N", help="the same for AUROC")
    parser.add_argument("--repeats", type=int, default=1, metavar="N")
    parser.add_argument("--markdown", type=Path, metavar="FILE", help="write the table there as well")
    parser.add_argument("--default-allocator", action="store_true", help="let glibc keep freed blocks")
    options = parser.parse_args(argv)
    if not options.default_allocator:
        ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, _LARGE_BLOCK_BYTES)
    torch.set_num_threads(1)

    rows, bars = [], []
    for task in TASKS:
        count = options.volumes if task.data is Volumes else options.rows
        small, large = (measure(task, cases, options.repeats) for cases in (count, FACTOR * count))
        for work in small:
            label, one, ten = f"{task.name}, {work}", small[work][0], large[work][0]
            rows.append(row_of(label, count, small[work], large[work]))
            error = max(abs(ours.value - plain.value) for ours, plain in (small[work], large[work]))
            limits = [
                ("difference from the loop's value", error, 1e-5),
                ("time ratio", ten.time_s / one.time_s, MOST_TIME),
            ]
            if task.data is Volumes:
                # The default allocator may have kept enough memory for the whole evaluation.
                small_mib = max(one.peak_mib, 1.0)
                limits.append(("memory ratio", ten.peak_mib / small_mib, MOST_MEMORY + NOISE_MIB / small_mib))
            bars += [(f"{label}: {name}", value, limit, value <= limit) for name, value, limit in limits]

    show(f"CPU time and peak memory with {FACTOR} times the test data", rows)
    if options.markdown:
        options.markdown.write_text(markdown(rows), encoding="utf-8")
    return finish("evaluation_cost", bars, {})


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
