"""The allocator's limits, which some versions of glibc refuse."""

import types

import pytest

from degan.utils import allocator


@pytest.mark.parametrize(
    ("most", "expected"),
    [
        (2**31, {allocator.M_MMAP_THRESHOLD: 2**31 - 1, allocator.M_TRIM_THRESHOLD: 2**31 - 1, -2: 2**26}),
        # glibc up to 2.34.
        (32 * 2**20, {allocator.M_MMAP_THRESHOLD: 32 * 2**20, allocator.M_TRIM_THRESHOLD: 2**31 - 1, -2: 2**26}),
        # One limit without the other would be worse than none.
        (0, {}),
    ],
)
def test_large_memory_is_kept_as_far_as_glibc_allows(monkeypatch, most, expected):
    limits = {}

    def mallopt(name, value):
        if name == allocator.M_MMAP_THRESHOLD and value > most:
            return 0
        limits[name] = value
        return 1

    monkeypatch.setattr(allocator.ctypes, "CDLL", lambda name: types.SimpleNamespace(mallopt=mallopt))
    allocator.reuse_large_blocks.__wrapped__()
    assert limits == expected


@pytest.mark.parametrize(
    ("name", "value"), [("MALLOC_TRIM_THRESHOLD_", "131072"), ("GLIBC_TUNABLES", "glibc.malloc.trim_threshold=1")]
)
def test_the_limits_of_the_user_stay(monkeypatch, name, value):
    monkeypatch.setenv(name, value)
    monkeypatch.setattr(allocator.ctypes, "CDLL", lambda name: types.SimpleNamespace(mallopt=pytest.fail))
    allocator.reuse_large_blocks.__wrapped__()
