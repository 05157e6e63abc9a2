"""Distance and recall of GAN recipes at equal CPU time, on one worker with one thread.

    python benchmarks/variety.py --data DIR images blood fastgan --minutes 2 --seeds 4 5 6

DIR has train/CLASS/*. A recipe is a bundled experiment with further settings, as `images+model.width=32`, or `fastgan`:
the package lightweight-gan, on the CPU. Each measurement is a line of JSON, with its samples in `--out`.
"""

from __future__ import annotations

import argparse
import itertools
import json
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import numpy as np
import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import config
from degan.assemble import program_of
from degan.core.runtime.alone import AloneRunner
from degan.data.base import Source
from degan.data.shard import Shard
from degan.datasets import load
from degan.metrics.dinov2 import FAST_INPUT_SIDE, Dinov2
from degan.metrics.dinov2_metrics import Likeness
from degan.storage.artifacts.image_grids import grid, save_png
from degan.training import build, schedule
from degan.utils.allocator import reuse_large_blocks

SAMPLES, BATCH_SIZE = 512, 16
# The schedule of the learning rates has this many positions, and follows the clock.
POSITIONS = 10_000


def repeat_for(seconds: float, step: Callable[[int, float], object]) -> int:
    """Call `step` with its number and the elapsed share of the CPU time; returns the number of calls."""
    began_s = time.process_time()
    for number in itertools.count(1):
        step(number, (time.process_time() - began_s) / seconds)
        if time.process_time() - began_s >= seconds:
            break
    return number


def train_degan(recipe: str, common: list[str], train: Source, seconds: float, count: int) -> tuple[int, torch.Tensor]:
    name, *more = recipe.split("+")
    settings = config.load(name, [*common, f"run.steps={POSITIONS}", *more])
    learner = build.on_cpu(settings, train)
    shard = Shard(train, np.arange(len(train)), settings.seed, 0, settings.data.batch_size)
    learner.adapt_to(shard)
    runner = AloneRunner(program_of(settings), 0, learner)
    runner.begin([], {}, None)

    def step(number: int, elapsed: float) -> None:
        learner.scale_rates(schedule.share(settings.optimiser, 1 + int(POSITIONS * elapsed), POSITIONS))
        runner.step(number, shard.next_batch, False)

    steps = repeat_for(seconds, step)
    labels = torch.as_tensor(np.random.default_rng(settings.seed).choice(train.labels, count))
    return steps, learner.sample(torch.randn(count, learner.latent), labels if settings.conditional else None)


def train_fastgan(train: Source, seed: int, seconds: float, count: int) -> tuple[int, torch.Tensor]:
    """lightweight-gan's own trainer, which insists on CUDA.

    So that it takes more steps, its networks are narrowed, and lose their attention, which the paper has not either.
    """
    zeros = torch.zeros
    with mock.patch("torch.cuda.is_available", lambda: True):
        from lightweight_gan import Trainer

    with (
        mock.patch("torch.Tensor.cuda", lambda tensor, *_: tensor),
        mock.patch("torch.nn.Module.cuda", lambda module, *_: module),
        mock.patch("torch.zeros", lambda *size, device=None, **options: zeros(*size, **options)),
        mock.patch("lightweight_gan.lightweight_gan.LinearAttention", torch.nn.Identity),
        tempfile.TemporaryDirectory() as folder,
    ):
        channels, side, _ = train.sample_shape
        shape = {"image_size": side, "greyscale": channels == 1, "fmap_max": 64, "fmap_inverse_coef": 10}
        trainer = Trainer(base_dir=folder, batch_size=BATCH_SIZE, aug_prob=0.25, lr=1e-3, use_aim=False, **shape)
        trainer.save = trainer.evaluate = lambda *_, **__: None
        shard = Shard(train, np.arange(len(train)), seed, 0, BATCH_SIZE)
        trainer.loader = ((shard.next_batch().samples + 1) / 2 for _ in itertools.count())

        def step(number: int, elapsed: float) -> None:
            # This skips the gradient penalty of every fourth step: the paper has none, and a CPU needs a minute for it.
            trainer.steps = 1
            trainer.train()

        steps = repeat_for(seconds, step)
    # Its EMA starts only after 20,000 steps.
    with torch.no_grad():
        return steps, 2 * trainer.GAN.G.eval()(torch.randn(count, trainer.latent_dim)).clamp(0, 1) - 1


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("recipes", nargs="+")
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--pixels", type=int, default=32)
    parser.add_argument("--samples", type=int, default=SAMPLES, help="that are measured")
    parser.add_argument("--minutes", type=float, default=2)
    parser.add_argument("--seeds", type=int, nargs="+", default=[4, 5, 6])
    parser.add_argument("--out", type=Path, default=Path("runs/variety"))
    words = parser.parse_args()
    torch.set_num_threads(1)
    reuse_large_blocks()
    words.out.mkdir(parents=True, exist_ok=True)

    common = [
        f"data.root={words.data}",
        f"model.image_size={words.pixels}",
        "mode.name=local",
        "data.split={kind: iid}",
    ]
    train = load(config.load("photos", common).data, words.pixels, "train")
    likeness = Likeness(Dinov2(torch.device("cpu"), FAST_INPUT_SIDE), train, None, count=words.samples)

    for seed, recipe in itertools.product(words.seeds, words.recipes):
        torch.manual_seed(seed)
        if recipe == "fastgan":
            steps, samples = train_fastgan(train, seed, 60 * words.minutes, words.samples)
        else:
            steps, samples = train_degan(recipe, [*common, f"seed={seed}"], train, 60 * words.minutes, words.samples)
        line = {"data": words.data.name, "recipe": recipe, "minutes": words.minutes, "seed": seed}
        stem = "-".join(map(str, line.values()))
        save_png(words.out / f"{stem}.png", grid(samples[:64], 8))
        np.save(words.out / f"{stem}.npy", samples.numpy())
        metrics = {name: round(value, 3) for name, value in likeness.measure([samples]).items()}
        print(json.dumps(line | {"steps": steps} | metrics), flush=True)


if __name__ == "__main__":
    main()
