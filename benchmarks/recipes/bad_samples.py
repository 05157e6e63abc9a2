"""The metrics of `run.metrics: [dinov2]` for held-out real images, and for samples that they must fail.

    python -m benchmarks.recipes.bad_samples --data FOLDER --pixels 32

FOLDER has train/CLASS/*.jpg and test/CLASS/*.jpg. The output is a Markdown table.
"""

import argparse
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F

import degan.settings
from degan.datasets import load
from degan.metrics.dinov2 import FAST_INPUT_SIDE, Dinov2
from degan.metrics.dinov2_metrics import Likeness
from degan.storage.runs import likeness
from degan.storage.runs.metrics import LIKENESS_SAMPLES

# Blobs and blurred images are enlarged from these sides, in pixels.
BLOB_SIDE, BLUR_SIDE = 4, 8


def bad_samples(reals: torch.Tensor, seed: int) -> dict[str, torch.Tensor]:
    """Return sets of images by name, each with the shape of `reals`: (count, channels, height, width) in [-1, 1]."""
    random = torch.Generator().manual_seed(seed)

    def enlarge(images: torch.Tensor) -> torch.Tensor:
        return F.interpolate(images, reals.shape[2:], mode="bicubic").clamp(-1, 1)

    return {
        "blobs": enlarge(2 * torch.rand(*reals.shape[:2], BLOB_SIDE, BLOB_SIDE, generator=random) - 1),
        "noise": 2 * torch.rand(reals.shape, generator=random) - 1,
        "blur": enlarge(F.adaptive_avg_pool2d(reals, BLUR_SIDE)),
        "one repeated image": reals[:1].expand_as(reals),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--pixels", type=int, default=32)
    parser.add_argument("--samples", type=int, default=LIKENESS_SAMPLES, help="at most the number of test images")
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    torch.set_num_threads(1)

    data = degan.settings.load("smoke", ["data.name=folder", f"data.root={arguments.data}"]).data
    train, test = (load(data, arguments.pixels, part) for part in ("train", "test"))
    reals = test.take(np.random.default_rng(arguments.seed).permutation(len(test))[: arguments.samples])
    comparison = Likeness(Dinov2(torch.device("cpu"), FAST_INPUT_SIDE), train, None, count=len(reals))

    titles = "samples", *likeness.Likeness._fields, "far from real"
    _print_row(*titles)
    _print_row(*("---" for _ in titles))
    for name, samples in {"real test images": reals, **bad_samples(reals, arguments.seed)}.items():
        figures = likeness.of_values(comparison.measure([samples]))
        assert figures is not None
        _print_row(name, *(value for _, value, *_ in figures.rows), "yes" if figures.failures else "no")


def _print_row(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
