"""Small trained runs, and the command."""

import csv
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pytest

import degan.settings
from degan import user_code
from degan.cli import predict
from degan.datasets import load
from degan.trained.saved import Saved
from tests.golden.runs import live
from tests.support.pictures import save

CLASSES = ("dark", "light")


class Outcome(NamedTuple):
    code: int
    said: str
    head: list[str]
    rows: dict[str, list[str]]

    @property
    def probabilities(self) -> dict[str, np.ndarray]:
        return {name: np.array(row[1:], float) for name, row in self.rows.items()}

    @property
    def refusal(self) -> str:
        assert self.code == 2 and self.said.count("\n") == 1 and not self.rows, self.said
        return self.said


@pytest.fixture(autouse=True)
def no_code_afterwards():
    yield
    user_code.give({})


@pytest.fixture
def predicted(capsys, tmp_path):
    def call(*words, out="out.csv") -> Outcome:
        (file := tmp_path / out).unlink(missing_ok=True)
        capsys.readouterr()
        code = predict.main([*map(str, words), "--out", str(file)])
        has_table = file.suffix == ".csv" and file.exists()
        head, *rows = csv.reader(file.read_text(encoding="utf-8").splitlines()) if has_table else [[]]
        return Outcome(code, capsys.readouterr().err, head, {row[0]: row[1:] for row in rows})

    return call


def noise(seed: int, *shape: int, top: int = 256, dtype=np.uint8) -> np.ndarray:
    return np.random.default_rng(seed).integers(0, top, shape).astype(dtype)


def trained(run: Path, root: Path | None, **data) -> Path:
    """A logistic regression on 8 x 8 pixels, whose outputs change with each of them."""
    data = {"name": "folder", "root": root and str(root), "batch_size": 4, **data}
    plain = {"name": "secret-name", "peers": 1, "device": "cpu", "data": data, "mode": {"name": "local"}}
    plain |= {"classifier": {"name": "logistic", "image_size": 8}, "run": {"steps": 2, "evaluate_every": 2}}
    live(degan.settings.build(plain).of_run(run / "w0"), run)
    return run


def as_in_training(run: Path, part: str = "test") -> tuple[object, np.ndarray]:
    """A part as the workers read it, and the model's probabilities for it."""
    saved = Saved.load(run, None)
    source = load(saved.settings.data, 8, part)
    return source, saved.network(source.take(range(len(source)))).detach().softmax(dim=1).numpy()


@pytest.fixture(scope="package")
def photos(tmp_path_factory) -> Path:
    """Images of many sizes, modes and formats."""
    root = tmp_path_factory.mktemp("photos")
    forms = [((90, 70, 3), "jpg"), ((9, 14, 4), "png"), ((8, 8), "png"), ((5, 6, 3), "bmp")]
    for part in ("train", "test"):
        for label, name in enumerate(CLASSES):
            for number, (shape, suffix) in enumerate(forms):
                seed = 100 * len(part) + 10 * label + number
                save(root / part / name / f"{number}.{suffix}", noise(seed, *shape, top=128 + 128 * label))
    return root


@pytest.fixture(scope="package")
def run(photos, tmp_path_factory) -> Path:
    return trained(tmp_path_factory.mktemp("classifier") / "run", photos)
