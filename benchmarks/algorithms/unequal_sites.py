"""Does training together pay? The utility of each mode's generator beside the baselines, as one table.

    python -m benchmarks.algorithms.unequal_sites blood=BLOOD [NAME=FOLDER ...]

Each folder has train/CLASS/* and test/CLASS/*; the first eight classes are used. Four sites train the experiment
`blood` in the arena's simulated world, which computes the weights of a real run. The figure is the accuracy on real
test images of the classifier of `degan.metrics.utility`, trained on 1,200 samples. Every result is a line of
`--results`, so the command can be stopped and started again.
"""

import argparse
import itertools
import json
import shutil
import statistics
import sys
import tempfile
import time
from pathlib import Path

import msgspec
import numpy as np
import torch

import degan.settings
from degan.core.runtime.site_generator import find_copying, without_small_classes
from degan.data.base import Source
from degan.data.sharding import class_counts, split
from degan.datasets import load
from degan.features.arena import world
from degan.features.arena.conditions import Conditions
from degan.features.arena.world.workers import World
from degan.metrics import utility
from degan.metrics.copies import SourceCheck
from degan.settings.schema.data import Own
from degan.storage.artifacts.image_grids import grid, save_png
from degan.training.gan.gan_pair import GanPair
from degan.training.optim import names

CLASSES, SAMPLES, TEST_IMAGES, GAUSSIAN_DIRECTIONS = 8, 1200, 150, 20
# Title, training images of a class, and the split.
SPLITS = {
    "disjoint": ("two classes a site", 450, "{kind: classes, groups: [[0, 1], [2, 3], [4, 5], [6, 7]]}"),
    "dirichlet": ("Dirichlet 0.3", 450, "{kind: dirichlet, alpha: 0.3, min_samples: 32}"),
    "small": ("ten images per class and site", 40, "{kind: classes, groups: [[0, 1, 2, 3, 4, 5, 6, 7]]}"),
    "sparse": ("Dirichlet 0.3 of 60 images a class", 60, "{kind: dirichlet, alpha: 0.3, min_samples: 32}"),
}
# Batches that a worker trains on in a step, and the settings. One pooled worker has the batches of all four.
GANS = {
    "mixture": (1, ["mode={name: mixture}"]),
    "partial_exchange": (1, []),
    "gossip": (5, ["mode={name: gossip, graph: {kind: ring}, local_steps: 5}"]),
    "federated": (20, ["mode={name: federated, fraction: 1, local_steps: 20}"]),
    "multi_discriminator": (
        1,
        ["mode={name: multi_discriminator, own_classes: true, batches: 4}", "regularisation={}"],
    ),
    "pooled": (0.25, ["mode={name: local}", "peers=1"]),
}
ROWS = {
    "alone": "a site alone, on its real images",
    "gaussian": "a Gaussian per class, of the pooled images",
    "mixture": "`mixture`",
    "partial_exchange": "`partial_exchange`",
    "gossip": "`gossip`, ring, 5 local steps",
    "federated": "`federated`, 20 local steps",
    "multi_discriminator": "`multi_discriminator`, `own_classes`",
    "pooled": "one GAN on the pooled images",
    "real": "the pooled real images",
}


def subset(root: Path, folder: Path, per_class: int) -> Path:
    """A folder with the first images of the first classes."""
    if not folder.exists():
        for part, count in (("train", per_class), ("test", TEST_IMAGES)):
            for source in sorted((root / part).iterdir())[:CLASSES]:
                (folder / part / source.name).mkdir(parents=True)
                for file in sorted(source.iterdir())[:count]:
                    shutil.copy(file, folder / part / source.name)
    return folder


def gaussian(images: torch.Tensor, labels: np.ndarray, wanted: torch.Tensor, random: torch.Generator) -> torch.Tensor:
    """Samples of a Gaussian per class in pixel space, along its principal directions."""
    samples = torch.empty(len(wanted), images[0].numel())
    for label in range(CLASSES):
        real = images[labels == label].flatten(1)
        _, spreads, directions = torch.linalg.svd(real - real.mean(0), full_matrices=False)
        scaled = (spreads[:, None] * directions)[:GAUSSIAN_DIRECTIONS] / (len(real) - 1) ** 0.5
        latents = torch.randn(int((wanted == label).sum()), len(scaled), generator=random)
        samples[wanted == label] = real.mean(0) + latents @ scaled
    return samples.clamp(-1, 1).view(-1, *images.shape[1:])


def play_as_sites(played: World, train: Source) -> dict[str, int]:
    """Play with the guards of sites that have their own data; returns the images and generators that they hold back."""
    settings = played.settings
    at_site = msgspec.structs.replace(settings, data=msgspec.structs.replace(settings.data, split=Own()))
    kept = [without_small_classes(at_site, number, train, part)[0] for number, part in enumerate(played.parts)]
    for worker, indices in zip(played.workers, kept, strict=True):
        worker.shard.replace_samples(indices)
    played.counts = class_counts(train.labels, kept, CLASSES)
    world.play(played)

    copying = 0
    for worker, part in zip(played.workers, played.parts, strict=True):
        played.enter(worker)
        # A worker's own EMA, also if it ends with a mixture.
        pair = GanPair(settings, train.sample_shape, worker.number, torch.device("cpu"), CLASSES)
        pair.load(played.learner.state(names.ema_vectors(pair.sizes))[0], {})
        copying += bool(find_copying(settings, pair, SourceCheck(train.subset(part)), is_ema_only=True))
    return {"left_out": len(train) - sum(map(len, kept)), "copying_sites": copying}


def measure(row: str, root: Path, kind: str, seed: int, options: argparse.Namespace) -> dict[str, float]:
    """The accuracy of one row in one setting, and what its training took."""
    batches_a_step, words = GANS.get(row, (1, []))
    words = [f"data.root={root}", f"data.split={SPLITS[kind][2]}", f"seed={seed}", *words, *options.set]
    words.append(f"run={{steps: {round(options.batches / batches_a_step)}, evaluate_every: 0, snapshot_every: 0}}")
    settings = degan.settings.load(degan.settings.find_experiment("blood"), words)
    train, test = (load(settings.data, settings.image_size, part) for part in ("train", "test"))
    images, labels = train.take(np.arange(len(train))), train.labels
    wanted, random, costs = torch.arange(SAMPLES) % CLASSES, torch.Generator().manual_seed(seed), {}

    if row == "alone":
        # Another site with each seed.
        own = split(settings.data.split, labels, settings.workers, seed)[seed % settings.workers]
        images, labels = images[own], labels[own]
    elif row == "gaussian":
        images, labels = gaussian(images, labels, wanted, random), wanted
    elif row in GANS:
        began_s, played = time.process_time(), World(settings, train, Conditions())
        guards = {}
        if options.sites:
            guards = play_as_sites(played, train)
        else:
            world.play(played)
        received = statistics.fmean(worker.received_bytes for worker in played.workers)
        costs = {"cpu_s": round(time.process_time() - began_s), "received_mb": round(received / 1e6, 1), **guards}
        played.enter(played.workers[0])
        latents = torch.randn(SAMPLES, settings.gan.latent, generator=random)
        images, labels = played.learner.sample(latents, wanted), wanted
        if options.images:
            by_class = images[: 12 * CLASSES].unflatten(0, (12, CLASSES)).transpose(0, 1).flatten(0, 1)
            save_png(options.images / f"{root.name}-{kind}-{row}-{seed}.png", grid(by_class, 12))

    predicted = utility.predict(utility.train(images, labels, CLASSES, seed), test.take(np.arange(len(test))))
    return {"accuracy": round(float((predicted == test.labels).mean()), 4), **costs}


def table(results: list[dict], data: str) -> str:
    """One dataset's table in Markdown: the mean of the seeds in per cent and their range, or one or two values."""

    def cell(row: str, kind: str) -> str:
        found = [
            100 * one["accuracy"] for one in results if (one["data"], one["row"], one["split"]) == (data, row, kind)
        ]
        if len(found) < 3:
            return ", ".join(f"{one:.0f}" for one in found) or "–"
        return f"{statistics.fmean(found):.0f} ({min(found):.0f} to {max(found):.0f})"

    def received(row: str) -> str:
        found = [one["received_mb"] for one in results if (one["data"], one["row"]) == (data, row) and row in GANS]
        return f"{statistics.fmean(found):.0f} MB" if any(found) else ""

    kinds = [kind for kind in SPLITS if any(one["split"] == kind for one in results)]
    lines = [[data, *(SPLITS[kind][0] for kind in kinds), "received by a site"], ["---"] * (len(kinds) + 2)]
    lines += [[title, *(cell(row, kind) for kind in kinds), received(row)] for row, title in ROWS.items()]
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", nargs="+", metavar="NAME=FOLDER")
    parser.add_argument("--batches", type=int, default=300, help="that each site trains on")
    parser.add_argument("--seeds", type=int, nargs="*", default=[1, 2, 3], help="none: only print the table")
    parser.add_argument("--splits", nargs="+", choices=SPLITS, default=["disjoint", "dirichlet", "small"])
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    parser.add_argument("--sites", action="store_true", help="leave out small classes, and count sites that copy")
    parser.add_argument("--set", action="append", default=[], metavar="a.b=c", help="override a setting")
    parser.add_argument("--results", type=Path, default=Path("runs/together.jsonl"))
    parser.add_argument("--images", type=Path, help="a folder for a grid of each generator's samples")
    options = parser.parse_args(argv)
    torch.set_num_threads(1)
    roots, variant = dict(one.split("=", 1) for one in options.data), {"batches": options.batches, "set": options.set}
    variant |= {"sites": True} if options.sites else {}
    options.results.parent.mkdir(parents=True, exist_ok=True)
    options.results.touch()

    def results() -> list[dict]:
        lines = map(json.loads, options.results.read_text(encoding="utf-8").splitlines())
        return [one for one in lines if variant.items() <= one.items() and one.get("sites", False) == options.sites]

    with tempfile.TemporaryDirectory() as scratch:
        for data, seed, kind, row in itertools.product(roots, options.seeds, options.splits, options.rows):
            key = {"data": data, "split": kind, "row": row, "seed": seed, **variant}
            if any(key.items() <= one.items() for one in results()):
                continue
            # The pooled images of two splits are the same.
            twin = key | {"split": {"dirichlet": "disjoint", "disjoint": "dirichlet"}.get(kind)}
            found = [one for one in results() if row in ("gaussian", "pooled", "real") and twin.items() <= one.items()]
            per_class = SPLITS[kind][1]
            root = subset(Path(roots[data]), Path(scratch, f"{data}-{per_class}"), per_class)
            line = json.dumps(found[0] | key if found else key | measure(row, root, kind, seed, options))
            with options.results.open("a", encoding="utf-8") as file:
                print(line, file=file)
            print(line, file=sys.stderr, flush=True)
    print("\n".join(table(results(), data) for data in roots), end="")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
