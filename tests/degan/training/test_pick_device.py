"""Which device a worker takes."""

import pytest
import torch

import degan.settings
from degan.errors import UsageError
from degan.training.device.choice import pick_device, pick_for_command
from tests.support.devices import pretend


@pytest.mark.parametrize(
    ("kind", "count", "name", "found"),
    [
        ("cuda", 0, "auto", "cpu"),
        ("cuda", 2, "auto", "cuda:0"),
        ("cuda", 2, "cpu", "cpu"),
        ("cuda", 2, "cuda", "cuda:0"),
        ("cuda", 2, "cuda:1", "cuda:1"),
        ("mps", 1, "mps", "mps:0"),
        ("mps", 1, "auto", "cpu"),
        ("xpu", 2, "xpu:1", "xpu:1"),
    ],
)
def test_the_device_of_a_setting(monkeypatch, kind, count, name, found):
    pretend(monkeypatch, kind, count)
    assert pick_device(degan.settings.load("smoke", [f"device={name}"]).device) == torch.device(found)


@pytest.mark.parametrize(("count", "name"), [(2, "cuda:2"), (0, "cuda"), (1, "mps"), (1, "cude"), (1, "meta")])
def test_a_device_that_is_not_here_is_refused_with_those_that_are(monkeypatch, count, name):
    pretend(monkeypatch, "cuda", count)
    with pytest.raises(UsageError, match=f"device: {name} is not available .*{'cuda:0' if count else 'no accel'}"):
        pick_device(name)


def test_the_gpus_of_a_host_are_dealt_to_its_workers(monkeypatch):
    pretend(monkeypatch, "cuda", 2)
    hosts = [f"redis://{host}:{port}" for host, port in (("a", 1), ("b", 1), ("a", 2), ("a", 3), ("b", 2))]
    for peers, found in ((5, [0, 1, 0, 1, 0]), (hosts, [0, 0, 1, 0, 1])):
        settings = degan.settings.load("smoke", [f"peers={peers}"])
        places = [settings.local_rank(worker) for worker in range(5)]
        for name in ("auto", "cuda"):
            assert [pick_device(name, place).index for place in places] == found
        assert {pick_device("cuda:1", place).index for place in places} == {1}


def test_a_site_takes_its_first_gpu_whatever_its_seat():
    settings = degan.settings.load("smoke", ["peers={relay: 'redis://relay', seats: [a, b, c]}"])
    assert [settings.local_rank(worker) for worker in range(3)] == [0, 0, 0]


@pytest.mark.parametrize(
    ("option", "of_run", "found"), [(None, "cuda:1", 1), (None, "cuda:7", 0), (None, "mps", 0), ("cuda:1", "cpu", 1)]
)
def test_a_command_takes_its_option_or_the_device_of_the_run_and_makes_it_current(monkeypatch, option, of_run, found):
    pretend(monkeypatch, "cuda", 2)
    monkeypatch.setattr(torch.accelerator, "set_device_index", (current := []).append)
    assert pick_for_command(option, of_run) == torch.device("cuda", found) and current == [found]
    with pytest.raises(UsageError, match="--device cuda:2 is not available"):
        pick_for_command("cuda:2", of_run)
