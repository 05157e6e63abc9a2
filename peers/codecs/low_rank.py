"""Low-rank compression: each layer's gradient as the product of two thin matrices of 4-bit codes.

A batch gradient is close to a low-rank matrix. Each weight tensor is viewed as a matrix with one row per first index,
and its top `rank` pairs of singular vectors are sent. Tensors too small to benefit are sent as int8. A chunk consists
of a few whole tensors. Its payload holds, for each matrix, the scale (float32), the shift of each pair (uint8), and the
codes of the left and then the right factor, column by column, two per byte. The int8 tensors follow.

Invariant: all readers decode bitwise equal values, on any CPU and BLAS. The right factor's codes are scaled by powers
of two, so the sums in the matrix product are integers that float32 holds exactly in any order. Only the final
multiplication by the scale rounds.

Sources: Vogels et al., "PowerSGD", NeurIPS 2019; Halko et al., SIAM Review 2011 (the randomised range finder, with one
power iteration). Departures: each worker sends its own factors instead of shared ones, so one message per round is
enough, and the mean of n workers has rank n x `rank`. For the same size, 4-bit codes at twice the rank have a smaller
error than 8-bit codes.
"""

import functools
import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from peers.codecs.base import CHUNK_BYTES, Codec, as_bytes
from peers.codecs.quantised import Int8
from peers.types import Buffer, Slice

RANKS = (1, 2, 3, 4, 6, 8, 12, 16, 24, 32)
# Codes are in [-7, 7], and are stored with an offset of 8.
MAX_CODE, ZERO_POINT = 7, 8
# The two codes of a byte, (256, 2).
CODES = np.stack([np.arange(256) >> 4, np.arange(256) & 15], axis=1).astype(np.float32) - ZERO_POINT
# Tensors are added to a chunk until it has at least this many values.
MIN_CHUNK_VALUES = CHUNK_BYTES


class MatrixSpan(NamedTuple):
    """The offset of a weight tensor in the vector, and its shape as a matrix."""

    start: int
    rows: int
    columns: int

    @property
    def stop(self) -> int:
        return self.start + self.rows * self.columns


class LowRank(Codec):
    """A codec for a model's gradient. Each chunk holds some of the tensors, and has its own codec instance.

    Args:
        shapes: the tensors' shapes, in vector order.
        rank: the rank of each matrix's approximation.
    """

    def __init__(self, shapes: Sequence[tuple[int, ...]], rank: int):
        if rank not in RANKS:
            raise ValueError(f"the rank must be one of {', '.join(map(str, RANKS))}, but is {rank}")
        if not shapes:
            raise ValueError(f"rank{rank} encodes the weight tensors of a model, but their `shapes` are missing")
        self.name = f"rank{rank}"
        self._shapes = tuple(shapes)
        self._rank = rank
        self._int8 = Int8()
        # Keeps a sum of `rank` products of two codes, one of them shifted, within 2^24.
        self._max_shift = int(math.log2(2**24 / (rank * ZERO_POINT * ZERO_POINT)))
        self._matrices: list[MatrixSpan] = []
        others = [np.arange(0)]
        start = 0
        for shape in self._shapes:
            size = math.prod(shape)
            rows = shape[0] if shape else 1
            matrix = MatrixSpan(start, rows, size // max(1, rows))
            if self._matrix_bytes(matrix) < size:
                self._matrices.append(matrix)
            else:
                others.append(np.arange(start, start + size))
            start += size
        self.chunk_values = start
        self._int8_indices = np.concatenate(others)

    @functools.cached_property
    def _pieces(self) -> dict[Slice, LowRank]:
        pieces: dict[Slice, LowRank] = {}
        start = 0
        shapes: list[tuple[int, ...]] = []
        for index, shape in enumerate(self._shapes, 1):
            shapes.append(shape)
            size = sum(map(math.prod, shapes))
            if size >= MIN_CHUNK_VALUES or index == len(self._shapes):
                pieces[Slice(start, start + size)] = LowRank(shapes, self._rank)
                start += size
                shapes = []
        return pieces

    def pieces(self, whole: Slice) -> Iterator[Slice]:
        if whole != Slice(0, self.chunk_values):
            raise ValueError(f"{self.name} encodes only a whole vector of {self.chunk_values} values, not {whole}")
        yield from self._pieces

    def at(self, piece: Slice) -> Codec:
        return self._pieces[piece]

    def _matrix_bytes(self, matrix: MatrixSpan) -> int:
        return 4 + self._rank + -(-self._rank * (matrix.rows + matrix.columns) // 2)

    def encoded_bytes(self, count: int) -> int:
        return sum(map(self._matrix_bytes, self._matrices)) + self._int8.encoded_bytes(self._int8_indices.size)

    def encode(self, values: np.ndarray) -> Buffer:
        matrices = [self._write(values[span.start : span.stop].reshape(span.rows, -1)) for span in self._matrices]
        others = np.frombuffer(self._int8.encode(values[self._int8_indices]), np.uint8)
        return as_bytes(np.concatenate([*matrices, others]))

    def _write(self, matrix: np.ndarray) -> np.ndarray:
        """Encode one float32 (rows, columns) matrix."""
        rank = self._rank
        lefts = np.zeros((rank, matrix.shape[0]), np.float32)
        rights = np.zeros((rank, matrix.shape[1]), np.float32)
        shifts = np.zeros(rank, np.uint8)
        scale = np.float32(0)
        with np.errstate(over="ignore", invalid="ignore"):
            largest = np.abs(matrix).max()
            if not np.isfinite(largest):
                scale = np.float32(np.nan)
            elif largest >= np.finfo(np.float32).tiny:
                remainder = matrix / largest
                unit = np.float32(0)
                # The second half of the pairs approximates the residual of the quantised first half.
                for half in np.array_split(np.arange(rank), min(rank, 2)):
                    left, right, halvings, unit = quantise_factors(remainder, half.size, unit)
                    # Zero the pairs that are too small for the range of the shifts.
                    left[halvings > self._max_shift] = 0
                    halvings = np.minimum(halvings, self._max_shift)
                    remainder -= (left * np.exp2(-halvings)[:, None] * unit).astype(np.float32).T @ right
                    lefts[half] = left
                    rights[half] = right
                    shifts[half] = self._max_shift - halvings
                scale = np.float32(largest * unit * 2.0**-self._max_shift)
        codes = np.concatenate([lefts, rights], axis=None)
        # Two codes per byte; an odd count is padded with a zero.
        codes = np.append(codes, np.zeros(codes.size % 2)) + ZERO_POINT
        codes = codes.astype(np.uint8)
        return np.concatenate([np.array([scale], "<f4").view(np.uint8), shifts, codes[::2] << 4 | codes[1::2]])

    def decode(self, payload: Buffer, out: np.ndarray) -> None:
        octets = np.frombuffer(payload, np.uint8)
        rank = self._rank
        for matrix in self._matrices:
            scale, shifts, codes, octets = np.split(octets, [4, 4 + rank, self._matrix_bytes(matrix)])
            columns = CODES[codes].reshape(-1)
            lefts = columns[: rank * matrix.rows].reshape(rank, -1)
            rights = columns[lefts.size :][: rank * matrix.columns].reshape(rank, -1)
            factors = np.exp2(np.minimum(shifts, self._max_shift), dtype=np.float32)
            product = out[matrix.start : matrix.stop]
            scaled_rights = rights * factors[:, None]
            np.matmul(lefts.T, scaled_rights, out=product.reshape(matrix.rows, -1))
            with np.errstate(over="ignore", invalid="ignore"):
                product *= scale.view("<f4")[0]
        others = np.empty(self._int8_indices.size, np.float32)
        self._int8.decode(octets.data, others)
        out[self._int8_indices] = others


def quantise_factors(
    matrix: np.ndarray, rank: int, unit: np.float32
) -> tuple[np.ndarray, np.ndarray, np.ndarray, np.float32]:
    """Compute and quantise the top `rank` pairs of singular vectors of a matrix.

    Args:
        matrix: float32 (rows, columns).
        unit: the quantisation step of the largest pair encoded so far; 0 for none.

    Returns:
        the left codes (rank, rows); the right codes (rank, columns); each pair's step as a number of halvings of the
        unit (rank,); and the unit.
    """
    left, right = randomised_svd_factors(matrix, rank)
    # A pair's step is the product of its columns' steps.
    steps = np.abs(left).max(axis=0) / MAX_CODE, np.abs(right).max(axis=0) / MAX_CODE
    pairs = np.maximum(steps[0] * steps[1], np.finfo(np.float32).tiny)
    unit = unit or pairs.max()
    halvings = np.maximum(np.floor(np.log2(unit / pairs)), 0)
    left_steps = np.where(steps[0] > 0, steps[0], 1)
    lefts = left / left_steps
    rights = right * left_steps / (unit * np.exp2(-halvings))
    lefts, rights = (np.clip(np.rint(codes.T), -MAX_CODE, MAX_CODE) for codes in (lefts, rights))
    return lefts, rights, halvings, unit


def randomised_svd_factors(matrix: np.ndarray, rank: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the factors of a rank-`rank` approximation, (rows, rank) and (columns, rank)."""
    right = matrix.T @ (matrix @ random_projection(matrix.shape[1], rank))
    left = orthonormalise(matrix @ right)
    right = matrix.T @ left
    # Rotate to singular vectors, so that each pair has its own magnitude.
    _, rotation = np.linalg.eigh(right.T @ right)
    return left @ rotation, right @ rotation


def orthonormalise(columns: np.ndarray) -> np.ndarray:
    """Return an orthonormal basis of the columns' span, float32 (rows, rank), zero-padded if it is rank-deficient."""
    exact = columns.astype(np.float64)
    eigenvalues, rotation = np.linalg.eigh(exact.T @ exact)
    lengths = np.sqrt(np.maximum(eigenvalues, 0))
    is_nonzero = lengths > 1e-6 * lengths[-1]
    rotation *= np.where(is_nonzero, 1 / np.where(is_nonzero, lengths, 1), 0)
    basis: np.ndarray = columns @ rotation.astype(np.float32)
    return basis


@functools.cache
def random_projection(columns: int, rank: int) -> np.ndarray:
    """Return the fixed random start vectors for matrices of this width, float32 (columns, rank)."""
    return np.random.default_rng(columns).standard_normal((columns, rank), dtype=np.float32)
