"""What works block by block gives the result for the whole input."""

import contextlib
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from degan.core.runtime import in_place_writes
from degan.core.runtime.peer_runner import weight_blocks
from degan.data import contents
from degan.data.base import PointSource
from degan.features.study.relay.relay_queue import RelayQueue
from degan.metrics.copies import read_small
from degan.metrics.nearest import CANDIDATES, NearestIndex
from degan.training.device.transfers import any_nonzero
from peers.bus.redis.tls import Access
from tests.support import servers
from tests.support.blocks import tiny_blocks

SIZE = 11


@pytest.fixture(autouse=True)
def tiny():
    with tiny_blocks("degan", 3):
        yield


def test_a_single_changed_value_is_found_at_any_position():
    zeros = np.zeros(SIZE, np.float32)
    assert not any_nonzero(zeros)
    for changed in np.identity(SIZE, np.float32):
        pieces = np.split(changed, [4, 6])
        assert any_nonzero(changed)
        assert in_place_writes._is_same(changed, pieces) and not in_place_writes._is_same(zeros, pieces)


def test_the_blocks_of_the_weights_hold_each_value_once():
    learner = SimpleNamespace(size=SIZE, parameters=lambda span: np.arange(*span))
    assert np.concatenate(list(weight_blocks(learner))).tolist() == list(range(SIZE))


def test_a_files_digest_covers_each_byte_up_to_the_limit(tmp_path):
    def digest(content):
        (tmp_path / "file").write_bytes(content)
        return contents._file_digest(tmp_path / "file", 8)

    is_seen = [digest(one.tobytes()) != digest(bytes(SIZE)) for one in np.identity(SIZE, np.uint8)]
    assert is_seen == [True] * 8 + [False] * 3


def test_each_sample_has_the_digest_that_it_has_alone():
    def digests(points):
        return PointSource(points, [0] * len(points), ["a"]).sample_digests()

    points = np.arange(2 * SIZE, dtype=np.float32).reshape(SIZE, 2)
    np.testing.assert_array_equal(digests(points), np.concatenate([digests(one[None]) for one in points]))


def test_real_images_keep_their_order_and_their_labels():
    images, indices = torch.rand(SIZE, 1, 4, 4), np.array([9, 0, 4, 10, 2, 7, 5])
    source = SimpleNamespace(sample_shape=(1, 4, 4), take=images.__getitem__, labels=np.arange(SIZE))
    found = read_small(source, indices)
    assert torch.equal(found.samples, images[indices]) and found.labels.tolist() == indices.tolist()


def test_a_copy_is_found_in_any_block():
    images = torch.rand(3 * CANDIDATES + 1, 1, 8, 8)
    distances = NearestIndex(images).distances(images.flip(0)[::5])
    assert distances[:, 0].max() < 0.01 < distances[:, 1].min()


@pytest.mark.slow
def test_attached_files_arrive_whole_and_a_second_queue_replaces_them(tmp_path):
    files = {"a": b"eleven byte", "b": b"six by", "c": b"four"}
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    with servers.redis_server() as url, contextlib.closing(RelayQueue(url, Access(), bytes(32))) as queue:
        for names in ("ab", "bc"):
            queue.publish(b"index", {}, [tmp_path / name for name in names])
            for name, content in files.items():
                assert b"".join(queue.file(name)) == (content if name in names else b"")
