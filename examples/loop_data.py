"""Writes the data of the `loop_*.py` examples: `data/site0` to `data/site2`, with digits and synthetic volumes."""

from pathlib import Path

import numpy as np
from scipy.ndimage import gaussian_filter
from sklearn.datasets import load_digits

random = np.random.default_rng(0)
images, labels = load_digits(return_X_y=True)
images = (images / 16).astype(np.float32).reshape(-1, 1, 8, 8)
order = random.permutation(len(labels))


def volume(contrast):
    """A lesion in a noisy volume of 32 x 32 x 32 voxels, and its mask."""
    centre, radii = random.uniform(9, 23, (3, 1, 1, 1)), random.uniform(4, 8, (3, 1, 1, 1))
    mask = (((np.indices((32, 32, 32)) - centre) / radii) ** 2).sum(axis=0) < 1
    tissue = 4 * gaussian_filter(random.normal(size=mask.shape), 2)
    return (contrast * mask + tissue + random.normal(0, 0.7, mask.shape)).astype(np.float32), mask


for site, (scans, contrast) in enumerate([(16, 1.0), (8, 1.2), (2, 0.8)]):
    root = Path("data", f"site{site}")
    root.mkdir(parents=True)
    parts = dict(zip(("train", "valid", "test"), np.split(order[site::3], [300, 400]), strict=True))
    # Each site has never seen three of the ten digits in training.
    parts["train"] = parts["train"][labels[parts["train"]] // 3 != site]
    for part, count in (("train", scans), ("valid", 6), ("test", 12)):
        np.savez(root / f"digits-{part}.npz", images=images[parts[part]], labels=labels[parts[part]])
        (root / part).mkdir()
        for number in range(count):
            image, mask = volume(contrast)
            # A validation or test patient has two scans.
            np.save(root / part / f"{part}{number // 2}_{number % 2}_image.npy", image)
            np.save(root / part / f"{part}{number // 2}_{number % 2}_mask.npy", mask.astype(np.uint8))
    print(root)
