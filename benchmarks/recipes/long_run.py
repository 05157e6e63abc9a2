"""What limits a long run of the plan for photos: simulated workers, measured along the way.

    python -m benchmarks.recipes.long_run --data DIR --cpu-minutes 120

Each line has the DINOv2 metrics of the run's EMA, and the distances of shorter and longer ones. `overfit` is the chance
that the discriminator scores one of its training images above a test image; 0.5 means that it has memorised nothing.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F

import degan.settings
from benchmarks.more_workers.gan_speed.results import DISTANCE
from benchmarks.more_workers.gan_speed.runs import Judge, values_of
from benchmarks.more_workers.gan_speed.team import Team
from degan.data.base import Source
from degan.data.sharding import split
from degan.datasets import load
from degan.models.projected import FIRST_STAGE_SIDE
from degan.planning.inputs import Options
from degan.planning.survey import survey
from degan.settings import Experiment
from degan.settings.dotted import with_values
from degan.training import schedule
from degan.training.names import AVERAGE, DISCRIMINATOR, GENERATOR
from degan.utils.allocator import reuse_large_blocks

SCORED_IMAGES = 256


class Emas:
    """Further EMAs of the first worker's generator, by the number of steps that each spans.

    Like the run's own, each covers the weights and BatchNorm's running statistics.
    """

    def __init__(self, team: Team, spans: list[int]):
        self._team = team
        self._learner = team.workers[0].learner
        self._values = {span: self._of(GENERATOR) for span in spans}

    def _of(self, network: str) -> list[torch.Tensor]:
        return [tensor.clone() for tensor in self._tensors(network)]

    def _tensors(self, network: str) -> list[torch.Tensor]:
        return [one for one in self._learner.modules[network].state_dict().values() if one.is_floating_point()]

    def update(self) -> None:
        newest = self._tensors(GENERATOR)
        for span, values in self._values.items():
            for value, new in zip(values, newest, strict=True):
                value.lerp_(new, 1 / min(span, self._team.steps))

    def distances(self, judge: Judge) -> dict[str, float]:
        own = self._of(AVERAGE)
        found = {}
        for span, values in self._values.items():
            self._load(values)
            found[f"ema_{span}"] = judge.measure(self._learner.sample, None)[DISTANCE]
        self._load(own)
        return found

    def _load(self, values: list[torch.Tensor]) -> None:
        for tensor, value in zip(self._tensors(AVERAGE), values, strict=True):
            tensor.copy_(value)


@torch.no_grad()
def overfit(team: Team, settings: Experiment, train: Source, test: Source) -> float:
    """Of the first worker's discriminator of whole images."""
    learner = team.workers[0].learner
    learner.set_progress(0)
    discriminator = learner.modules[DISCRIMINATOR].eval()
    side = FIRST_STAGE_SIDE if settings.has_two_stages else settings.image_size

    def scores(source: Source, indices: np.ndarray) -> torch.Tensor:
        chosen = np.random.default_rng(0).permutation(indices)[:SCORED_IMAGES]
        images = F.adaptive_avg_pool2d(source.take(chosen), side)
        return discriminator(images, torch.as_tensor(source.labels[chosen])).mean(dim=1)

    shard = split(settings.data.split, train.labels, settings.workers, settings.seed)[0]
    chance = (scores(train, shard)[:, None] > scores(test, np.arange(len(test)))).float().mean()
    discriminator.train()
    return round(float(chance), 3)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--cpu-minutes", type=float, default=120, help="of training, for all workers together")
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--size", type=int, help="as for degan new")
    parser.add_argument("--points", type=int, default=8, help="evenly spaced measurements")
    parser.add_argument("--emas", type=int, nargs="*", default=[100, 2000], help="the steps that further EMAs span")
    parser.add_argument("--samples", type=int, default=512, help="that DINOv2 measures")
    parser.add_argument("--set", action="append", default=[], metavar="a.b=c", help="a change to the plan")
    parser.add_argument("--out", type=Path, default=Path("runs/long-run"), help="for the settings and the samples")
    return parser.parse_args()


def main() -> None:
    options = arguments()
    torch.set_num_threads(1)
    reuse_large_blocks()
    minutes = options.cpu_minutes / options.workers
    data = {"name": "folder", "root": str(options.data)}
    asked = Options(name="long", data=data, kind="photos", workers=options.workers, size=options.size, minutes=minutes)
    given = values_of(options.set)
    settings = degan.settings.build(with_values(survey(asked, has_data=True).blocks, given))
    options.out.mkdir(parents=True, exist_ok=True)
    (options.out / "experiment.yaml").write_text(degan.settings.dump(settings))

    judge = Judge(settings, options.samples)
    test = load(settings.data, settings.image_size, "test")
    team = Team(settings, judge.train)
    emas = Emas(team, options.emas)
    for point in range(1, options.points + 1):
        while (progress := team.workers[0].cpu_s / 60 / minutes) < point / options.points:
            for worker in team.workers:
                worker.learner.set_progress(progress)
            team.step(schedule.decay(settings.optimiser, progress))
            emas.update()

        row = {"cpu_minutes": round(progress * options.cpu_minutes, 1), "step": team.steps}
        row |= judge.measure(team.sample, options.out / f"samples-{point}.png") | emas.distances(judge)
        print(json.dumps(row | {"overfit": overfit(team, settings, judge.train, test)}), flush=True)


if __name__ == "__main__":
    main()
