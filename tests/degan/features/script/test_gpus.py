"""Which GPUs the script workers of a host see first."""

import os

import pytest

from degan.features.script import gpus
from tests.support.devices import pretend


@pytest.mark.parametrize(
    ("visible", "count", "ranks", "orders"),
    [
        (None, 2, 1, [None, "1,0", None]),
        (None, 4, 2, [None, "2,3,0,1", None]),
        (None, 1, 1, [None, None]),
        (None, 0, 1, [None, None]),
        ("5,2,GPU-a", 3, 1, ["5,2,GPU-a", "2,GPU-a,5", "GPU-a,5,2"]),
        ("3,1,9", 2, 1, ["3,1,9", "1,3"]),
        ("", 0, 1, ["", ""]),
        ("MIG-a,MIG-b", 1, 1, ["MIG-a,MIG-b", "MIG-b,MIG-a"]),
    ],
)
def test_each_worker_sees_its_own_gpus_first(monkeypatch, visible, count, ranks, orders):
    pretend(monkeypatch, "cuda", max(count, 1))
    monkeypatch.setattr(gpus, "count_devices_in_fork", lambda: count)
    for worker, order in enumerate(orders):
        with monkeypatch.context() as patch:
            patch.setattr(os, "environ", {} if visible is None else {"CUDA_VISIBLE_DEVICES": visible})
            gpus.put_own_first(worker, ranks)
            found = os.environ.get("CUDA_VISIBLE_DEVICES")
        assert found == order
