"""The sparse codec: the values that travel, their bytes, and payloads that no encoder writes."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from peers.codecs import sparse
from peers.codecs.registry import CODECS, build
from peers.codecs.sparse import Sparse
from peers.errors import MessageError
from peers.types import Slice
from tests.support.feedback import WithFeedback


@pytest.mark.slow
@settings(max_examples=30, deadline=None)
@given(st.lists(st.integers(-4, 4).filter(bool), min_size=1, max_size=20), st.sampled_from([0.01, 0.2, 0.5, 1.0]))
def test_topk_sends_every_position_in_the_end(gradient, fraction):
    codec, gradient = build("topk", fraction=fraction), np.array(gradient, dtype=np.float32)
    size, produced = gradient.size, np.abs(gradient).sum()
    # The largest values take at least the share sent / size of everything kept, so the kept sum converges to this
    # bound.
    bound = produced * (size / codec.sent(size) - 1)
    rounds = int(bound + produced) + 1
    lossy, whole = WithFeedback(codec, size), Slice(0, size)
    delivered, out, is_sent = np.zeros(size), np.empty_like(gradient), np.zeros(size, dtype=bool)
    for _ in range(rounds):
        codec.decode(lossy.encode(whole, gradient.copy()), out)
        delivered += out
        is_sent |= out != 0
        assert np.abs(lossy.state()).sum() <= bound
    assert is_sent.all()
    np.testing.assert_array_equal(delivered + lossy.state(), rounds * gradient)


@pytest.mark.parametrize("kind", ["normal", "equal", "few", "falling", "in step", "bad"])
@pytest.mark.parametrize("fraction", [0.0001, 0.01, 0.3])
def test_topk_sends_the_largest_of_each_65536_values(kind, fraction):
    codec, rng = build("topk", fraction=fraction), np.random.default_rng(2)
    values = rng.standard_normal(2 * 65_536 + 5000).astype(np.float32)
    if kind == "equal":
        values = np.sign(values)
    elif kind == "few":
        values[rng.random(values.size) < 0.999] = 0
    elif kind == "falling":
        values = np.sort(values)
    elif kind == "in step":
        # All large values lie where the sample looks, and nowhere else.
        values[::17] *= 1e6
    elif kind == "bad":
        values[::3] = np.nan
    expected = np.zeros_like(values)
    for start in range(0, values.size, 65_536):
        block = values[start : start + 65_536]
        sizes = np.where(np.isnan(block), np.inf, np.abs(block))
        sent = np.lexsort((np.arange(block.size), -sizes))[: int(np.ceil(fraction * block.size))]
        expected[start + sent] = block[sent]
    payload, read = codec.encode(values), np.empty_like(values)
    assert len(payload) == codec.encoded_bytes(values.size)
    codec.decode(payload, read)
    np.testing.assert_array_equal(read, expected)


def test_topk_of_nearly_all_values_compares_fewer():
    """The choice belongs to the results of a run, and a run may go on with a later version."""
    codec, values = build("topk", fraction=0.8), np.ones(100_000, np.float32)
    read = np.empty_like(values)
    codec.decode(codec.encode(values), read)
    # Of equal values the first ones of each block travel, so a block ends with zeros.
    ends = np.flatnonzero(np.diff(read) > 0) + 1
    assert ends.tolist() == [54_612]


@given(st.integers(1, 3000), st.floats(0.001, 1.0), st.integers(0, 2**32 - 1))
def test_the_chosen_values_come_back_at_their_places(size, fraction, seed):
    codec, draw = Sparse(fraction, CODECS["raw"]), np.random.default_rng(seed)
    values, scores = draw.normal(size=(2, size)).astype(np.float32)
    positions = codec.choose(scores)
    assert positions.size == codec.sent(size)
    sent, read = np.full(size, np.nan, np.float32), np.empty(size, np.float32)
    sent[positions] = values[positions]
    payload = codec.encode(sent)
    assert len(payload) == codec.encoded_bytes(size)
    codec.decode(payload, read)
    np.testing.assert_array_equal(read, sent)


def test_a_tenth_of_the_values_takes_a_sixth_more_than_the_values_alone():
    codec = Sparse(0.1, build("float16"))
    assert codec.encoded_bytes(100_000) <= 10_000 * (2 + 6 / 8)


def test_a_vector_in_blocks_has_its_share_of_each():
    codec = Sparse(0.5, CODECS["raw"], block=10)
    assert codec.choose(np.arange(25, dtype=np.float32)).tolist() == [*range(5, 10), *range(15, 20), 22, 23, 24]
    assert codec.sent(25) == 13 and codec.chunk_values % 10 == 0


@pytest.mark.parametrize("numbers", [0, 2])
def test_a_vector_with_too_few_numbers_is_encoded_too(numbers):
    codec, read = Sparse(0.3, CODECS["raw"]), np.empty(10, np.float32)
    values = np.full(10, np.nan, np.float32)
    values[5 : 5 + numbers] = 7
    codec.decode(codec.encode(values), read)
    np.testing.assert_array_equal(read, values)


def test_the_other_values_are_kept():
    codec, kept = Sparse(0.25, CODECS["raw"]), np.array([0, 1, 0, 0], np.float32)
    read = np.empty(4, np.float32)
    codec.decode(codec.encode_with_feedback(np.array([1, 1, 0, -1.5], np.float32), kept), read)
    np.testing.assert_array_equal(read, [np.nan, 2, np.nan, np.nan])
    np.testing.assert_array_equal(kept, [1, 0, 0, -1.5])


def positions_by_hand(positions, low, length):
    """The bytes of positions: a row for each of the `low` lowest bits, and the rest in unary in `length` bits."""
    rows = [position >> bit & 1 for bit in range(low) for position in positions]
    distances = np.zeros(length, np.uint8)
    for index, position in enumerate(positions):
        distances[(position >> low) + index] = 1
    return np.packbits(rows).tobytes() + np.packbits(distances).tobytes()


@pytest.mark.parametrize("positions", [[1, 1, 2], [2, 1, 3], [0, 1, 100], [0, 1, 127], [0, 1]])
def test_impossible_positions_are_refused(positions):
    codec, out = build("topk", fraction=0.03), np.full(100, 7, dtype=np.float32)
    values = np.ones(3, dtype="<f4")
    good = np.zeros(100, np.float32)
    good[[0, 40, 99]] = 1
    assert bytes(codec.encode(good)) == values.tobytes() + positions_by_hand([0, 40, 99], 5, 6)
    payload = (values.tobytes() + positions_by_hand(positions, 5, 6)).ljust(codec.encoded_bytes(100), b"\0")
    with pytest.raises(MessageError) as caught:
        codec.decode(payload, out)
    assert caught.value.reason == "malformed"
    assert (out == 7).all()


@pytest.mark.parametrize("seed", range(20))
def test_any_other_positions_are_refused_or_in_order(seed):
    codec, draw = Sparse(0.2, CODECS["raw"]), np.random.default_rng(seed)
    for _ in range(50):
        read = np.zeros(57, np.float32)
        try:
            codec.decode(draw.bytes(codec.encoded_bytes(57)), read)
        except MessageError:
            assert not read.any(), "nothing of it is there"


@pytest.mark.parametrize("positions", [[1, 41, 41], [1, 42, 41]])
def test_later_positions_must_ascend_too(positions):
    payload = np.concatenate(sparse._pack(np.array(positions), 100)).tobytes()
    with pytest.raises(MessageError):
        sparse._unpack(payload, 100, len(positions))
