"""The quality along a long run of the plan, with simulated workers on random shards.

    python -m benchmarks.recipes.long_run --data DIR --steps 8000            photos in class folders
    python -m benchmarks.recipes.long_run --data DIR --steps 8000 --mnist    the recipe for drawings

Each line has the metrics of the run's EMA. `overfit` is the chance that the first worker's discriminator scores one of
its training images above a test image; 0.5 means that it has memorised nothing. `augmented` is that worker's share of
augmented images. The steps are counted, so a run repeats bitwise on one kind of processor.
"""

import argparse
import contextlib
import json
import sys
from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F

import degan.settings
from benchmarks.more_workers.gan_speed.judge import Judge
from benchmarks.more_workers.gan_speed.runs import metrics_of, values_of
from benchmarks.more_workers.gan_speed.team import Team
from benchmarks.support import digits as of_digits
from degan.data.base import Source
from degan.data.sharding import split
from degan.datasets import load
from degan.models.logits import per_sample
from degan.models.projected import FIRST_STAGE_SIDE
from degan.planning.inputs import Options
from degan.planning.survey import survey
from degan.planning.template import EXCHANGES
from degan.settings import Experiment
from degan.settings.dotted import with_values
from degan.storage.artifacts.image_grids import grid, save_png
from degan.training.optim import schedule
from degan.training.optim.names import DISCRIMINATOR
from degan.utils.allocator import reuse_large_blocks

SCORED_IMAGES = 256
# With 500 digits, two sets of samples of one generator differ by more than the recipes do.
DIGIT_SAMPLES = 5000

Measure = Callable[[Team, Path], dict[str, float]]


def judge_of_photos(settings: Experiment, samples: int) -> Measure:
    judge = Judge(settings, samples)

    def measure(team: Team, image: Path) -> dict[str, float]:
        return metrics_of(judge.measure(team.sample, image))

    return measure


def judge_of_digits(settings: Experiment) -> Measure:
    judge = of_digits.Judge(settings)
    latents = torch.randn(DIGIT_SAMPLES, settings.gan.latent, generator=torch.Generator().manual_seed(0))

    def measure(team: Team, image: Path) -> dict[str, float]:
        samples = team.sample(latents, None)
        save_png(image, grid(samples[:100], 10))
        return {"distance": round(judge.distance(samples), 2)}

    return measure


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
        return per_sample(discriminator(images, torch.as_tensor(source.labels[chosen])))

    shard = split(settings.data.split, train.labels, settings.workers, settings.seed)[0]
    chance = (scores(train, shard)[:, None] > scores(test, np.arange(len(test)))).float().mean()
    discriminator.train()
    return round(float(chance), 3)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--mnist", action="store_true", help="--data has MNIST/raw")
    parser.add_argument("--steps", type=int, default=8000, help="of each worker")
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--size", type=int, help="as for degan new; 64 for photos, and 32 for MNIST")
    parser.add_argument("--points", type=int, default=4, help="evenly spaced measurements")
    parser.add_argument("--samples", type=int, default=512, help="that DINOv2 measures")
    parser.add_argument("--set", action="append", default=[], metavar="a.b=c", help="a change to the plan")
    parser.add_argument("--out", type=Path, default=Path("runs/long-run"), help="for the settings and the samples")
    return parser.parse_args()


def settings_of(options: argparse.Namespace) -> Experiment:
    """The plan for these images, without the choices that follow this machine's speed."""
    kind = "drawings" if options.mnist else "photos"
    data = {"name": "mnist" if options.mnist else "folder", "root": str(options.data)}
    size = options.size or (32 if options.mnist else 64)
    asked = Options(name="long", data=data, kind=kind, workers=options.workers, size=size, minutes=2)
    counted = {"run.steps": options.steps, "recipe_steps": options.steps, "recipe_exchange": EXCHANGES[kind]}
    counted["recipe_frechet"] = False
    # The scan prints its progress.
    with contextlib.redirect_stdout(sys.stderr):
        blocks = with_values(survey(asked, has_data=True).blocks, counted)
    return degan.settings.build(with_values(blocks, values_of(options.set)))


def main() -> None:
    options = arguments()
    torch.set_num_threads(1)
    reuse_large_blocks()
    settings = settings_of(options)
    options.out.mkdir(parents=True, exist_ok=True)
    (options.out / "experiment.yaml").write_text(degan.settings.dump(settings))

    measure = judge_of_digits(settings) if options.mnist else judge_of_photos(settings, options.samples)
    train, test = (load(settings.data, settings.image_size, part) for part in ("train", "test"))
    team = Team(settings, train)
    run = {"data": "mnist" if options.mnist else options.data.name, "workers": options.workers, "set": options.set}
    for point in range(1, options.points + 1):
        while team.steps < options.steps * point / options.points:
            for worker in team.workers:
                worker.learner.set_progress(team.steps / options.steps)
            team.step(schedule.share(settings.optimiser, team.steps + 1, options.steps))

        cpu_minutes = sum(worker.cpu_s for worker in team.workers) / 60
        row = run | {"steps": options.steps, "step": team.steps, "cpu_minutes": round(cpu_minutes, 1)}
        row |= measure(team, options.out / f"samples-{point}.png")
        row["overfit"] = overfit(team, settings, train, test)
        if augmentation := team.workers[0].learner.augmentation:
            row["augmented"] = round(float(augmentation.probability), 2)
        print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
