"""What the copy check finds, its false alarms on held-out real images, and what a class mean reveals.

    python -m benchmarks.privacy.copies NAME=FOLDER [NAME=FOLDER ...]

A folder has images at any depth, or MNIST's raw files. Some of them stand for the training set. Changed versions of
these are the copies, and other images are the new samples. Each is flagged alone, so no class counts as memorised.
"""

import argparse
import sys
from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch
from PIL import Image, ImageOps
from torch.nn import functional as F
from torchvision.datasets import MNIST
from torchvision.transforms import InterpolationMode
from torchvision.transforms import functional as T

from benchmarks.support.table import markdown
from degan.data.base import ImageSource
from degan.metrics.copies import CERTAIN_SCORE, SourceCheck
from degan.training.gan.class_means import NOISE_STD

SIDE = 32


def blurred(images: torch.Tensor, sigma: float) -> torch.Tensor:
    return T.gaussian_blur(images, 9, sigma)


def shifted(images: torch.Tensor) -> torch.Tensor:
    return F.pad(images, (3, 0, 0, 2), mode="replicate")[..., 2:, :-3]


def rotated(images: torch.Tensor) -> torch.Tensor:
    padded = F.pad(images, (8,) * 4, mode="replicate")
    return T.rotate(padded, 10, InterpolationMode.BILINEAR)[..., 8:-8, 8:-8]


CHANGES: dict[str, Callable[[torch.Tensor], torch.Tensor]] = {
    "mirrored": lambda images: images.flip(3),
    "shifted by 3 and 2 pixels": shifted,
    "blurred, sigma 1 pixel": lambda images: blurred(images, 1.0),
    "blurred, sigma 2 pixels": lambda images: blurred(images, 2.0),
    "noise of 25 grey levels": lambda images: images + 0.2 * torch.randn_like(images),
    "half the contrast, other hues": lambda images: 0.5 * images.roll(1, dims=1),
    "blurred (sigma 1), shifted, mirrored and pale": lambda images: 0.7 * shifted(blurred(images, 1.0)).flip(3),
    "rotated by 10 degrees": rotated,
    "enlarged by 14%": lambda images: T.resize(images[..., 2:-2, 2:-2], list(images.shape[2:])),
}


def read(folder: Path, count: int) -> ImageSource:
    """Random images of a folder, as one class."""
    random = np.random.default_rng(0)
    if (folder / "MNIST").is_dir():
        pixels = random.permutation(MNIST(folder).data.numpy())[:count, None]
    else:
        files = sorted(file for file in folder.rglob("*") if file.suffix in (".jpg", ".png"))
        opened = (Image.open(files[number]).convert("RGB") for number in random.permutation(len(files))[:count])
        pixels = np.stack([np.asarray(ImageOps.fit(image, (SIDE, SIDE))).transpose(2, 0, 1) for image in opened])
    return ImageSource(pixels, np.zeros(len(pixels), np.int64), ["all"])


def detection(source: ImageSource, images: int, new: int, copies: int) -> dict[str, str]:
    check = SourceCheck(source.subset(np.arange(images)))
    originals = source.take(np.arange(copies))
    scores = {name: check.match(change(originals)).scores for name, change in CHANGES.items()}
    new_scores = check.match(source.take(np.arange(images, images + new))).scores
    return {
        **{name: f"{(one < check.threshold).float().mean():.0%}" for name, one in scores.items()},
        "**new images** (false alarms)": f"{(new_scores < check.threshold).float().mean():.1%}",
        "new images taken for certain copies": f"{int((new_scores < CERTAIN_SCORE).sum())} of {new:,}",
    }


def mean_auroc(source: ImageSource, patients: int, trials: int = 200) -> float:
    """How well a noised mean colour tells its images from others, for an attacker who knows half of the source."""
    images = F.adaptive_avg_pool2d(source.take(np.arange(len(source))), 1).flatten(1).double()
    known, private = images.tensor_split(2)
    private = private - known.mean(dim=0)
    # The likelihood ratio for Gaussian images.
    precision = torch.linalg.inv(patients * known.T.cov() + NOISE_STD**2 * torch.eye(known.shape[1]))
    whitened = private @ precision
    offsets = (whitened * private).sum(dim=1) / 2
    wins = []
    for _ in range(trials):
        members, others = torch.randperm(len(private))[: 2 * patients].tensor_split(2)
        total = private[members].sum(dim=0) + NOISE_STD * torch.randn(private.shape[1])
        scores = whitened @ total - offsets
        wins.append((scores[members, None] > scores[others]).double().mean())
    return float(torch.stack(wins).mean())


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", nargs="+", metavar="NAME=FOLDER")
    parser.add_argument("--images", type=int, default=1000, help="of the training set")
    parser.add_argument("--new", type=int, default=1000, help="held-out images")
    parser.add_argument("--copies", type=int, default=100, help="of each kind")
    parser.add_argument("--means", type=int, nargs="*", default=[100, 450], help="the images of a class mean")
    options = parser.parse_args(argv)
    torch.set_num_threads(1)
    torch.manual_seed(0)

    columns = {}
    for name, folder in (one.split("=", 1) for one in options.data):
        source = read(Path(folder).expanduser(), options.images + options.new)
        columns[name] = detection(source, options.images, options.new, options.copies)
        columns[name] |= {f"AUROC of a mean of {size}": f"{mean_auroc(source, size):.2f}" for size in options.means}
    rows = next(iter(columns.values()))
    print(markdown([{"sample": row, **{name: one[row] for name, one in columns.items()}} for row in rows]), end="")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
