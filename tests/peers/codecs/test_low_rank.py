"""Gradients as products of thin matrices: sizes, precision, error feedback, and the same bits for every reader."""

import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from peers.codecs.base import Codec
from peers.codecs.low_rank import MIN_CHUNK_VALUES, RANKS, LowRank
from peers.codecs.registry import CODECS
from peers.types import Slice
from tests.support.feedback import WithFeedback

SHAPES = [(40, 30), (40,), (12, 6, 4, 4), (), (1, 50), (300, 2), (7, 5)]
SIZE = sum(map(math.prod, SHAPES))


def whole(codec: LowRank) -> Slice:
    return Slice(0, codec.chunk_values)


def sent(lossy: WithFeedback, values: np.ndarray) -> np.ndarray:
    """A reader's values of a vector that travels under error feedback."""
    out = np.empty_like(values)
    for piece in lossy.codec.pieces(Slice(0, values.size)):
        payload = lossy.encode(piece, values[piece.start : piece.stop])
        codec = lossy.codec.at(piece)
        assert len(payload) == codec.encoded_bytes(piece.size)
        codec.decode(payload, out[piece.start : piece.stop])
    return out


def gradient(rank: int, seed: int = 1, shapes=SHAPES) -> np.ndarray:
    """A vector whose matrices have this rank."""
    dice, parts = np.random.default_rng(seed), []
    for shape in shapes:
        rows, columns = (shape[0], math.prod(shape) // shape[0]) if shape else (1, 1)
        parts.append((dice.standard_normal((rows, rank)) @ dice.standard_normal((rank, columns))).reshape(-1))
    return np.concatenate(parts).astype(np.float32)


@pytest.mark.slow
@pytest.mark.parametrize("rank", RANKS)
def test_matrices_of_the_rank_come_back_as_exactly_as_four_bits_can(rank):
    """Each code is off by at most half a step of 7, in both factors; what is left goes with the next steps."""
    values, lossy = gradient(rank), WithFeedback(LowRank(SHAPES, rank), SIZE)
    out = sent(lossy, values)
    assert np.linalg.norm(out - values) <= 0.25 * np.linalg.norm(values)
    for _ in range(12):
        out += sent(lossy, np.zeros_like(values))
    assert np.linalg.norm(out - values) <= 0.01 * np.linalg.norm(values)


@pytest.mark.parametrize("rank", [1, 4])
def test_the_strongest_part_of_a_matrix_travels(rank):
    """Near the best product of that rank, which the singular values give."""
    matrix = gradient(20, shapes=[(60, 80)]).reshape(60, 80)
    out = sent(WithFeedback(LowRank([(60, 80)], rank), 4800), matrix.reshape(-1)).reshape(60, 80)
    sizes = np.linalg.svd(matrix, compute_uv=False)
    best = math.sqrt((sizes[rank:] ** 2).sum())
    assert best <= np.linalg.norm(matrix - out) <= 1.15 * best


@pytest.mark.slow
@given(st.integers(0, 2**32), st.sampled_from(RANKS), st.floats(-30, 30))
def test_error_feedback_loses_nothing(seed, rank, size):
    lossy, produced, delivered = WithFeedback(LowRank(SHAPES, rank), SIZE), np.zeros(SIZE), np.zeros(SIZE)
    for step in range(4):
        values = gradient(3, seed + step) * np.float32(10.0**size)
        produced += values
        delivered += sent(lossy, values)
    np.testing.assert_allclose(delivered + lossy.state(), produced, rtol=0, atol=1e-5 * np.abs(produced).max())


@given(st.sampled_from(RANKS), st.integers(0, 2**32))
def test_every_reader_gets_the_same_bits(rank, seed):
    """The product is one of whole numbers, whatever the payload is: so no order of its sums changes a bit."""
    codec = LowRank([(40, 30)], rank)
    read = np.random.default_rng(seed).integers(0, 256, codec.encoded_bytes(1200), dtype=np.uint8)
    read[:4].view("<f4")[0] = 0.3
    out = np.empty(1200, np.float32)
    codec.decode(read.data, out)
    codes = np.stack([read[4 + rank :] >> 4, read[4 + rank :] & 15], axis=1).reshape(-1).astype(np.int64) - 8
    shifts = np.minimum(read[4 : 4 + rank], int(math.log2(2**24 / (rank * 64)))).astype(np.int64)
    left, right = codes[: 40 * rank].reshape(rank, 40), codes[40 * rank :].reshape(rank, 30) << shifts[:, None]
    exact = left.T @ right
    assert (np.abs(left).T @ np.abs(right)).max() <= 2**24, "no part of the sum is rounded"
    np.testing.assert_array_equal(out, (exact.astype(np.float32) * np.float32(0.3)).reshape(-1))


def test_small_tensors_travel_as_int8():
    shapes = [(4, 4), (9,), (2, 3)]
    values, out = gradient(2, shapes=shapes), np.empty(31, np.float32)
    CODECS["int8"].decode(CODECS["int8"].encode(values.copy()), out)
    np.testing.assert_array_equal(sent(WithFeedback(LowRank(shapes, 8), 31), values), out)


@pytest.mark.parametrize("bad", [np.nan, np.inf])
def test_a_value_that_is_not_finite_stays_visible_and_is_not_kept(bad):
    values, lossy = gradient(2), WithFeedback(LowRank(SHAPES, 2), SIZE)
    values[700] = bad
    out = sent(lossy, values)
    assert np.isnan(out[:1200]).all() and np.isfinite(out[1200:]).all()
    assert np.isfinite(lossy.state()).all()
    assert np.isfinite(sent(lossy, gradient(2))).all()


def test_zeros_are_zeros():
    assert not sent(WithFeedback(LowRank(SHAPES, 4), SIZE), np.zeros(SIZE, np.float32)).any()


def test_a_large_vector_travels_in_pieces_of_whole_tensors():
    shapes = [(600, 500), (500,), (500, 400), (200, 400), (3,)]
    codec = LowRank(shapes, 4)
    pieces = list(codec.pieces(whole(codec)))
    assert pieces == [Slice(0, 300_000), Slice(300_000, 580_500), Slice(580_500, 580_503)]
    assert all(piece.size >= MIN_CHUNK_VALUES for piece in pieces[:-1])
    values = gradient(4, shapes=shapes)
    found = sent(WithFeedback(codec, values.size), values)
    assert np.linalg.norm(found - values) <= 0.25 * np.linalg.norm(values)


def test_anything_but_the_whole_vector_is_refused():
    codec: Codec = LowRank(SHAPES, 4)
    with pytest.raises(ValueError, match="whole vector of"):
        list(codec.pieces(Slice(0, SIZE - 1)))
    with pytest.raises(ValueError, match="rank .*1, 2, 3, 4, 6, 8, 12, 16, 24, 32.* 5"):
        LowRank(SHAPES, 5)
