"""The random numbers of a custom dataset and of dropout depend on neither the garbage collector nor other workers."""

import gc

import numpy as np
import pytest
import torch
from torch import nn

import degan.settings
from degan import user_code
from degan.assemble import build_setup
from degan.core.job import describe
from degan.storage.runs.folder import REALS
from degan.utils.seeds import spawn_seed


class Augmented:
    def __init__(self):
        self.first = np.random.default_rng()
        self.second = np.random.default_rng()

    def __len__(self):
        return 20

    def __getitem__(self, index):
        return torch.rand(1, 4, 4), index % 2


@pytest.fixture
def build():
    settings = {"name": "own", "peers": 2, "mode": {"name": "local"}, "data": {"name": "own", "batch_size": 4}}
    settings = degan.settings.build(settings | {"classifier": {"name": "own", "image_size": 4}})

    def build(dataset):
        user_code.give({"classifier": nn.Sequential(nn.Flatten(), nn.Linear(16, 2)), "dataset": (dataset, Augmented())})
        return build_setup(settings, 0)

    yield build
    user_code.give({})


def test_a_datasets_generators_get_their_seeds_in_the_order_of_its_attributes(build):
    dataset = Augmented()
    gc.collect()
    younger = [np.random.default_rng() for _ in range(3)]
    seed = spawn_seed(build(dataset).settings.seed, "global", 0)

    expected = [np.random.default_rng(spawn_seed(seed, index)).random() for index in range(2)]
    assert [dataset.first.random(), dataset.second.random()] == expected
    assert not {one.random() for one in younger} & {*expected}


@pytest.mark.slow
@pytest.mark.parametrize("is_start", [True, False])
def test_the_streams_do_not_depend_on_which_worker_writes_the_real_samples(build, tmp_path, is_start):
    (tmp_path / "w0").mkdir()
    drawn = []
    for has_file in (False, True):
        assert (tmp_path / REALS).exists() == has_file
        describe.write_files(build(Augmented()), tmp_path, True, is_start)
        drawn.append(torch.rand(3))
    assert torch.equal(*drawn)
