"""Parallel loading: the batches are those of the shard, with the same random numbers for any number of processes."""

import json
import multiprocessing
import os
import random
import select
import signal
import threading
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from PIL import Image
from torch import nn

import degan
import degan.settings
from degan.data.base import ImageSource, PointSource
from degan.data.random_generators import find_reachable
from degan.data.shard import Shard
from degan.datasets import dataset
from degan.errors import DataError, SettingsError
from degan.settings.schema.data import Data
from degan.training.loading import loader
from degan.training.loading.loader import Loader
from tests.support import tasks
from tests.support.devices import assert_same, counted, on_device
from tests.support.forks import Fork
from tests.support.workers import DEADLINE_S

CPU = torch.device("cpu")
OF_MODULE = np.random.default_rng()


class Noisy(PointSource):
    """Each sample is its index, and one number of each kind of generator."""

    def __init__(self):
        super().__init__(np.zeros((10, 7)), np.arange(10), [])
        self.transforms = [SimpleNamespace(random=np.random.default_rng()), SimpleNamespace(random=random.Random())]

    def take(self, indices):
        draws = [np.random.rand, random.random, OF_MODULE.random, *(one.random.random for one in self.transforms)]
        return torch.tensor([[index, torch.rand(()), *(draw() for draw in draws)] for index in indices]).float()


def shard_of(source, workers, worker=0, device=CPU, name="own", **data) -> Shard:
    settings = SimpleNamespace(seed=1, data=Data(name=name, num_workers=workers, **data))
    shard = Shard(source, np.arange(len(source)), 1, worker, 3)
    shard.reader = Loader(settings, worker, source, device)
    return shard


def drawn(shard: Shard, batches: int) -> torch.Tensor:
    try:
        return torch.stack([shard.next_batch().samples for _ in range(batches)])
    finally:
        shard.close()


def check_the_generators():
    shard = shard_of(Noisy(), 0)
    before = torch.get_rng_state(), random.getstate(), OF_MODULE.bit_generator.state
    found = torch.cat([drawn(shard, 7), drawn(shard_of(Noisy(), 0, worker=1), 7)])

    assert found[..., 1:].unique().numel() == 14 * 3 * 6
    assert torch.equal(torch.get_rng_state(), before[0])
    assert (random.getstate(), OF_MODULE.bit_generator.state) == before[1:]
    assert torch.equal(found[:7, :, 0], drawn(Shard(Noisy(), np.arange(10), 1, 0, 3), 7)[..., 0])


@pytest.mark.slow
def test_each_generator_has_its_own_numbers_in_each_batch_and_worker_and_is_left_as_it_was():
    """In a process of its own, because any thread of this one may draw from the global generators."""
    assert Fork(check_the_generators).join(60) == 0


def test_without_the_setting_a_dataset_draws_from_the_workers_stream():
    torch.manual_seed(5)
    found = drawn(shard_of(Noisy(), None), 1)[0, :, 1]
    assert torch.equal(found, torch.rand(3, generator=torch.Generator().manual_seed(5)))


def test_the_generators_of_a_dataset_are_found_in_the_order_of_its_references():
    source = Noisy()
    assert find_reachable(source)[:2] == [one.random for one in source.transforms]
    assert OF_MODULE in find_reachable(source)


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "prefetch"), [(1, None), (3, 4)])
def test_any_number_of_loader_workers_gives_the_same_batches_also_after_a_resume(workers, prefetch):
    expected = drawn(shard_of(Noisy(), 0), 8)
    stream, shard = torch.get_rng_state(), shard_of(Noisy(), workers, prefetch_factor=prefetch)
    first = [shard.next_batch().samples for _ in range(4)]
    assert len(multiprocessing.active_children()) == workers and shard.drawn == 12

    resumed = shard_of(Noisy(), 2)
    resumed.load_state(shard.state())
    assert torch.equal(torch.cat([torch.stack(first), drawn(resumed, 4)]), expected)
    # The processes of the reader have read ahead for another position.
    assert torch.equal(drawn(shard.rewound(), 2), expected[:2])
    assert not multiprocessing.active_children() and torch.equal(torch.get_rng_state(), stream)


@pytest.mark.slow
def test_signals_to_all_processes_leave_the_step_its_batches():
    shard = shard_of(Noisy(), 1)
    shard.next_batch()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        os.kill(multiprocessing.active_children()[0].pid, number)
    assert torch.equal(drawn(shard, 5), drawn(shard_of(Noisy(), 0), 6)[1:])


@pytest.mark.slow
def test_a_loader_worker_that_is_left_behind_cannot_hold_up_the_end_of_the_program():
    shard = shard_of(Noisy(), 1)
    shard.next_batch()
    (process,) = multiprocessing.active_children()
    # What multiprocessing does at the exit.
    process.terminate()
    process.join(DEADLINE_S)
    assert process.exitcode is not None
    shard.close()


class Failing(Noisy):
    def __init__(self, how: str):
        super().__init__()
        self.how, self.pid = how, os.getpid()

    def take(self, indices):
        is_fork = os.getpid() != self.pid
        if self.how == "always" or (self.how == "in a fork" and is_fork):
            raise DataError("the file is gone")
        if self.how == "killed" and is_fork:
            os.kill(os.getpid(), signal.SIGKILL)
        return threading.Lock() if self.how == "unsendable" else super().take(indices)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "line"),
    [
        ("always", "^the file is gone$"),
        ("in a fork", "loader worker .*the file is gone.*data.num_workers to 0"),
        ("unsendable", "cannot be sent: TypeError.*set data.num_workers to 0"),
        ("killed", "data.num_workers: a loader worker has ended by SIGKILL"),
    ],
)
def test_a_failure_of_a_loader_worker_is_one_line(how, line):
    with pytest.raises(DataError, match=line):
        drawn(shard_of(Failing(how), 1), 1)
    assert not multiprocessing.active_children()


@pytest.mark.slow
def test_a_batch_may_take_longer_than_the_check_of_the_processes(monkeypatch):
    gate, checks = multiprocessing.Event(), []

    class Slow(Noisy):
        def take(self, indices):
            gate.wait()
            return super().take(indices)

    monkeypatch.setattr(loader, "POLL_S", 0.01)
    monkeypatch.setattr(Loader, "_ended", lambda self, wait_s: checks.append(gate.set()))
    found = drawn(shard_of(Slow(), 2), 3)
    assert checks and torch.equal(found[..., :4], drawn(shard_of(Noisy(), 0), 3)[..., :4])


def test_a_prefetch_factor_needs_loader_workers():
    with pytest.raises(SettingsError, match="data.prefetch_factor"):
        degan.settings.load("smoke", ["data.prefetch_factor=4"])


@pytest.mark.slow
def test_loader_workers_decode_the_images_of_a_folder_once_for_all(tmp_path):
    pixels = np.random.default_rng(0).integers(0, 256, (12, 8, 8, 3), np.uint8)
    for number, one in enumerate(pixels):
        Image.fromarray(one).save(tmp_path / f"{number}.png")
    data = Data(name="folder", root=str(tmp_path))
    source, other = (dataset(data).read("train").resized(8) for _ in range(2))
    expected = drawn(Shard(other, np.arange(len(other)), 1, 0, 3), 6)

    assert torch.equal(drawn(shard_of(source, 2, name="folder"), 6), expected)
    for file in tmp_path.glob("*.png"):
        file.unlink()
    assert torch.equal(drawn(shard_of(source, None, name="folder"), 6), expected)


@pytest.mark.slow
@pytest.mark.parametrize("workers", [None, 1])
@on_device
def test_images_cross_to_the_device_as_bytes_without_a_wait(device, workers):
    source = ImageSource(np.random.default_rng(0).integers(0, 256, (9, 3, 8, 8)), np.zeros(9), ["a"])
    pytest.MonkeyPatch().setattr(Loader, "_start", lambda *given: pytest.fail("images that stay need no loader worker"))
    with counted() as counts:
        found = drawn(shard_of(source, workers, device=device, name="folder"), 4)
    # Each image crosses once, and each batch has three indices.
    assert (counts["bytes_to_device"], counts["wait"]) == (9 * 3 * 8 * 8 + 4 * 3 * 8, 0)
    assert_same(found.cpu(), drawn(Shard(source, np.arange(9), 1, 0, 3), 4))


class Augmented(torch.utils.data.Dataset):
    """Images, or arrays of bytes, with a random brightness."""

    def __len__(self):
        return 24

    def __getitem__(self, number):
        pixels = np.full((8, 8), 4 * number + np.random.randint(50) + int(torch.randint(50, ())), np.uint8)
        return Image.fromarray(pixels) if number % 3 else pixels[None].repeat(3, 0).reshape(3, 8, 8), number % 2


@pytest.mark.costly
def test_no_loader_worker_inherits_the_pipe_of_another_threads_subprocess(tmp_path, monkeypatch):
    has_forked, has_ended, start = threading.Event(), [], Loader._start

    def start_and_tell(*arguments):
        batches = start(*arguments)
        has_forked.set()
        return batches

    def describe(*arguments):
        """As `subprocess.run`, which reads until all processes have closed the pipe. The first call is slow."""
        if not has_ended:
            has_ended.append(False)
            reading, writing = os.pipe()
            has_forked.wait(1.5)
            os.close(writing)
            has_ended[0] = bool(select.select([reading], [], [], 0)[0])
            os.close(reading)
        return "{}"

    monkeypatch.setattr(Loader, "_start", start_and_tell)
    monkeypatch.setattr("degan.core.job.describe.describe", describe)
    settings = {"peers": 2, "mode": {"name": "partial_exchange", "slack": 0}, "run": {"steps": 2, "evaluate_every": 0}}
    settings["data"] = {"batch_size": 8, "num_workers": 1}
    degan.train(settings, model=tasks.model, loss=tasks.loss, data=tasks.DATA, out=tmp_path / "run", processes=False)
    assert has_ended == [True]


@pytest.mark.costly
def test_a_resumed_run_with_loader_workers_ends_as_a_whole_one_without(tmp_path):
    def train(out: str, steps: int, workers: int, resume: bool = False) -> torch.Tensor:
        settings = {
            "peers": 2,
            "mode": {"name": "local"},
            "classifier": {"name": "own", "image_size": 8},
            "data": {"batch_size": 4, "num_workers": workers},
            "run": {"steps": steps, "evaluate_every": 0, "snapshot_every": 0},
        }
        network = lambda: nn.Sequential(nn.Flatten(), nn.Dropout(), nn.Linear(192, 2))  # noqa: E731
        parts = {"classifier": network, "data": (Augmented(), Augmented())}
        run = degan.train(settings, **parts, out=tmp_path / out, resume=resume, processes=False)
        return nn.utils.parameters_to_vector(run.network().parameters())

    train("parts", 2, 2)
    assert torch.equal(train("parts", 5, 1, resume=True), train("whole", 5, 0))
    assert json.loads((tmp_path / "whole/w0/stats.jsonl").read_text().splitlines()[-1])["data_s"] > 0
    assert not multiprocessing.active_children()
