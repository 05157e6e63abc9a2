"""Large vectors by reference: written once, read once by each, and refused where they do not fit."""

import threading

import numpy as np
import pytest

from peers.codecs.registry import build
from peers.neighbours.parcels import Parcels, ParcelVersion
from tests.support.memory_bus import MemoryHub

SIZES = {"model": {"weights": 3000, "statistics": 0}}


class Side:
    """One worker's parcels, whose sender thread is the caller."""

    def __init__(self, hub: MemoryHub, worker: int, sizes=SIZES, codec: str = "raw"):
        self.bus, self.touched = hub.bus(worker, (1 - worker,), f"life{worker}"), threading.Event()
        self.parcels = Parcels(
            self.bus, lambda job: job(), b"testtest", sizes, dict.fromkeys(sizes, build(codec)), 2, self.touched.set
        )

    def read(self, version: int):
        """The vectors of a version of the other worker."""
        order = ParcelVersion(1 - self.bus.worker, "model", f"life{1 - self.bus.worker}", version)
        self.touched.clear()
        self.parcels.order([order, order])
        assert self.touched.wait(10) and not self.parcels.has_pending()
        (found,) = self.parcels.found().items()
        assert found[0] == order and not self.parcels.found()
        return None if found[1] is None else found[1].vectors


@pytest.fixture
def hub():
    return MemoryHub()


def vectors(seed: int) -> dict[str, np.ndarray]:
    weights = np.random.default_rng(seed).normal(size=3000).astype(np.float32)
    return {"weights": weights, "statistics": np.zeros(0, np.float32)}


@pytest.mark.parametrize("codec, error", [("raw", 0.0), ("float16", 2e-3)])
def test_a_version_is_written_once_and_read_as_it_was(hub, codec, error):
    one, other = Side(hub, 0, codec=codec), Side(hub, 1, codec=codec)
    one.parcels.put("model", 7, vectors(7))
    before = one.bus.sent_bytes
    found = other.read(7)
    assert np.abs(found["weights"] - vectors(7)["weights"]).max() <= error and found["statistics"].size == 0
    assert one.bus.sent_bytes == before
    one.parcels.close()
    other.parcels.close()


def test_old_versions_go(hub):
    one, other = Side(hub, 0), Side(hub, 1)
    for version in (1, 4, 5):
        one.parcels.put("model", version, vectors(version))
    assert other.read(1) is None and other.read(9) is None
    assert not other.parcels.counts, "a version that has been replaced is no loss"
    for version in (4, 5):
        assert (other.read(version)["weights"] == vectors(version)["weights"]).all()
    other.parcels.close()


def test_what_does_not_fit_is_none_and_counted(hub):
    one, other = Side(hub, 0, sizes={"model": {"weights": 2999, "statistics": 0}}), Side(hub, 1)
    one.parcels.put("model", 1, {**vectors(1), "weights": vectors(1)["weights"][:2999]})
    assert other.read(1) is None and dict(other.parcels.counts) == {"layout": 1}
    one.bus.post(2, [(b"no header", b"")], 1, "model")
    assert other.read(2) is None and sum(other.parcels.counts.values()) == 2
    other.parcels.close()
