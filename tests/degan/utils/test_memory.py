"""The free memory of a host: the lowest of what is free there and of the limits of the control groups."""

from types import SimpleNamespace

import numpy as np
import pytest

from degan.data.base import resize
from degan.errors import UsageError
from degan.features.study.relay.server import default_memory
from degan.utils import cgroups, memory


@pytest.fixture
def system(tmp_path, monkeypatch):
    """Files of the system: 8 GB are free, and the process is in the group /jobs/7."""
    for name, text in (
        ("self", "1:cpu:/x\n0::/jobs/7\n"),
        ("groups/jobs/7/memory.max", "max\n"),
        ("groups/jobs/memory.max", "9000000000000\n"),
    ):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(available=8_192_000_000))
    monkeypatch.setattr(cgroups, "MEMBERSHIPS", tmp_path / "self")
    monkeypatch.setattr(cgroups, "ROOT", tmp_path / "groups")
    return tmp_path


def test_the_lowest_limit_counts(system):
    assert memory.free_bytes() == 8_192_000_000
    (system / "groups/jobs/memory.max").write_text("2000000000\n")
    assert memory.free_bytes() == 2_000_000_000
    (system / "self").unlink()
    assert memory.free_bytes() == 8_192_000_000


def test_a_data_set_that_would_not_fit_is_refused_before_it_is_made(system):
    pixels = np.broadcast_to(np.zeros((1, 1, 28, 28), np.uint8), (60_000, 1, 28, 28))
    line = r"60,000 images of 1024 x 1024 .*62\.9 GB.*8\.2.*image_size"
    with pytest.raises(UsageError, match=line):
        resize(pixels, 1024)


@pytest.mark.parametrize(
    ("membership", "file", "limit"),
    [
        ("0::/jobs/7", "jobs/7/memory.max", "512mb"),
        ("4:memory:/jobs/7", "memory/memory.limit_in_bytes", "512mb"),
        ("0::/other", "jobs/7/memory.max", "32768mb"),
    ],
)
def test_a_relay_takes_half_of_its_containers_memory(system, monkeypatch, membership, file, limit):
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(total=64 * 2**30))
    (system / "self").write_text(f"{membership}\n")
    (system / "groups" / file).parent.mkdir(exist_ok=True)
    (system / "groups" / file).write_text(f"{2**30}\n")
    assert default_memory() == limit
