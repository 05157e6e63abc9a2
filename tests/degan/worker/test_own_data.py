"""Own data in several workers: whose samples they read, and the random numbers of each."""

import random
import sys

import numpy as np
import pytest
import torch
from torch import nn

import degan
import degan.settings
from degan import user_code as own
from degan.assemble import build_setup

pytestmark = pytest.mark.slow

SAMPLES, VALUES = 60, 700
SETTINGS = {"peers": 2, "data": {"batch_size": 8}, "model": {"latent": 4}}


@pytest.fixture(autouse=True)
def nothing_stays():
    yield
    own.give({})


def generator():
    return nn.Linear(4, VALUES)


def discriminator():
    return nn.Linear(VALUES, 1)


class Open:
    """Vectors in a file that stays open; sample n has the value n / 100 everywhere."""

    def __init__(self, path):
        self.file = open(path, "rb", buffering=0)  # noqa: SIM115

    def __len__(self):
        return SAMPLES

    def __getitem__(self, number):
        self.file.seek(number * VALUES * 4)
        found = b"".join(self.file.read(VALUES) for _ in range(4))
        assert set(np.frombuffer(found, np.float32)) == {np.float32(number / 100)}, "the bytes of another sample"
        return torch.frombuffer(bytearray(found), dtype=torch.float32)


@pytest.mark.costly
def test_threads_do_not_read_the_samples_of_others(tmp_path, monkeypatch):
    np.repeat(np.arange(SAMPLES, dtype=np.float32) / 100, VALUES).tofile(tmp_path / "data")
    # A thread may be interrupted between any two lines.
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        settings = {**SETTINGS, "mode": {"name": "local"}, "run": {"steps": 30, "evaluate_every": 0}}
        parts = {"generator": generator, "discriminator": discriminator, "data": Open(tmp_path / "data")}
        degan.train(settings, **parts, out=tmp_path / "run", processes=False)
    finally:
        sys.setswitchinterval(before)
        parts["data"].file.close()


class Drawing:
    """Vectors at random, of the three global generators and of two that the dataset holds."""

    def __init__(self):
        self.random, self.torch = np.random.default_rng(1), torch.Generator().manual_seed(1)

    def __len__(self):
        return SAMPLES

    def __getitem__(self, number):
        own = [self.random.random(), torch.rand((), generator=self.torch).item()]
        return torch.tensor([torch.rand(()).item(), np.random.rand(), random.random(), *own])


def test_each_worker_draws_its_own_random_numbers_and_others_after_a_resume():
    own.give({"generator": lambda: nn.Linear(4, 5), "discriminator": lambda: nn.Linear(5, 1), "dataset": Drawing()})
    settings = degan.settings.build(
        {"name": "own", **SETTINGS, "data": {"name": "own", "batch_size": 8}, "model": {"name": "own", "latent": 4}}
    )

    def drawn(worker, is_resumed=False):
        setup = build_setup(settings, worker)
        checkpoint = setup.checkpoint(5, ({}, {}))
        if is_resumed:
            setup.shard.next_batch()
            checkpoint = setup.checkpoint(5, ({}, {}))
            setup = build_setup(settings, worker)
            setup.restore(checkpoint)
        return setup.shard.next_batch().samples

    first, again, other, resumed = drawn(0), drawn(0), drawn(1), drawn(0, is_resumed=True)
    assert torch.equal(first, again)
    for column in range(5):
        for different in (other, resumed):
            assert not set(first[:, column].tolist()) & set(different[:, column].tolist())
