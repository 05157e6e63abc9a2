"""Folders of random images for `degan stats`, and their summaries."""

import numpy as np
from PIL import Image

import degan.settings
from degan.features.study.stats.summarise import summarise

CLASSES = ["a", "b", "rare"]
SEATS = ["hamburg", "berlin", "paris", "porto"]
SIZE = 8


def write_images(root, counts, seed=0, high=256, size=SIZE):
    """Returns the pixels by class, (n, size, size, 3)."""
    random, written = np.random.default_rng(seed), {}
    for name, count in counts.items():
        (root / name).mkdir(parents=True, exist_ok=True)
        written[name] = random.integers(0, [high, high // 2, high // 4], (count, size, size, 3), dtype=np.uint8)
        for number, pixels in enumerate(written[name]):
            Image.fromarray(pixels).save(root / name / f"Mueller-{seed}-{number}.png")
    return written


def settings_of(root, **data):
    return degan.settings.build(
        {
            "name": "study",
            "peers": {"relay": "rediss://localhost:1", "seats": SEATS},
            "data": {"name": "folder", "root": str(root), "classes": CLASSES, "split": {"kind": "own"}, **data},
            "classifier": {"name": "logistic", "image_size": SIZE},
            "mode": {"name": "federated"},
            "run": {"record": True},
            "security": {"study": "0" * 16},
        }
    )


def summary_of(root, min_count=3, **data):
    return summarise(settings_of(root, **data), 0, min_count)
