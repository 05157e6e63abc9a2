"""Small files of the data sets that tell people apart: LEAF's FEMNIST, and MovieLens' ratings."""

import json
from pathlib import Path

import numpy as np


def _offset(number: int, is_even: bool) -> int:
    """How many more samples than the mean a writer or user has."""
    return 0 if is_even else (1, -1, -2, 2)[number % 4]


def leaf_file(path: Path, writers: dict[str, list[int]]) -> Path:
    """A file with one image for each label: paper, with twelve values of ink in a row whose place tells the label."""
    data = {
        writer: {"x": [[0.0 if at // 12 == label else 1.0 for at in range(784)] for label in labels], "y": labels}
        for writer, labels in writers.items()
    }
    path.parent.mkdir(parents=True, exist_ok=True)
    counts = [len(labels) for labels in writers.values()]
    path.write_text(json.dumps({"users": list(writers), "num_samples": counts, "user_data": data}), encoding="utf-8")
    return path


def femnist(root: Path, writers: int = 4, samples: int = 12, is_even: bool = False) -> Path:
    """A folder as LEAF makes it: two files for training, and two with a third as many samples.

    Args:
        samples: the mean of the writers' training samples.
    """
    for name, first, count in (
        ("train/a", 0, samples),
        ("train/b", 1, samples),
        ("test/a", 0, samples // 3),
        ("test/b", 1, samples // 3),
    ):
        labels = {
            f"f{w:02d}": [(w + 7 * n) % 62 for n in range(count + _offset(w, is_even))]
            for w in range(first, writers, 2)
        }
        leaf_file(root / f"{name}.json", labels)
    return root


def movielens(root: Path, users: int = 8, films: int = 12, ratings: int = 10, is_even: bool = False) -> Path:
    """A folder with a `ratings.csv`, whose stars are the sum of a user's part and a film's."""
    random = np.random.default_rng(3)
    lines = ["userId,movieId,rating,timestamp"]
    for user in range(users):
        for film in np.sort(random.permutation(films)[: ratings + _offset(user, is_even)]):
            lines.append(f"{user + 1},{10 * film + 5},{(user % 5 + film % 6 + 1) / 2},{964982703 + film}")
    root.mkdir(parents=True, exist_ok=True)
    (root / "ratings.csv").write_text("\n".join(lines) + "\n", encoding="utf-8")
    return root
