"""int8 with entropy coding reads as int8 does, in fewer bytes, and refuses what no worker sends."""

import tracemalloc
from compression import zstd

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from peers.codecs.packed import ZSTD_LEVEL, PackedInt8, compress, decompress
from peers.codecs.registry import build
from peers.doctor.goodput import packing_pays_below
from peers.errors import MessageError
from peers.exchange.layout import ExchangeLayout
from peers.exchange.options import Options
from peers.vectors.partition import Schedule
from tests.support.fleets import Fleet, memory_buses

CODEC, PLAIN = PackedInt8(), build("int8")


@given(st.integers(0, 5000), st.sampled_from(["laplace", "normal", "uniform", "zero", "bad"]), st.integers(0, 2**32))
def test_it_is_read_as_int8(size, kind, seed):
    rng = np.random.default_rng(seed)
    values = np.zeros(size) if kind == "zero" else getattr(rng, "normal" if kind == "bad" else kind)(size=size)
    values = values.astype(np.float32)
    if kind == "bad":
        values[::700] = np.nan
    kept = np.zeros((2, size), np.float32)
    payload, plain = CODEC.encode_with_feedback(values, kept[0]), PLAIN.encode_with_feedback(values, kept[1])
    assert bytes(payload) == bytes(CODEC.encode(values)) and CODEC.fits(len(payload), size)
    read = np.zeros((2, size), np.float32)
    CODEC.decode(payload, read[0])
    PLAIN.decode(plain, read[1])
    np.testing.assert_array_equal(read[0], read[1])
    np.testing.assert_array_equal(kept[0], kept[1])


def test_differences_take_four_fifths_and_noise_no_more_than_before():
    values = np.random.default_rng(1).laplace(size=CODEC.chunk_values).astype(np.float32)
    assert 0.75 < len(CODEC.encode(values)) / CODEC.encoded_bytes(values.size) < 0.87
    noise = np.random.default_rng(1).bytes(10_000)
    assert compress(noise) is noise
    assert packing_pays_below() > 0


def test_a_chunk_that_packs_to_its_own_length_is_read_as_it_is():
    """The length tells a receiver whether a payload is compressed."""
    noise = np.random.default_rng(5).integers(-127, 128, 300).astype(np.float32)
    # The more of the values are equal, the shorter is the compressed payload: at some number it is as long.
    chunks = [np.where(np.arange(noise.size) < equal, 0, noise).astype(np.float32) for equal in range(100)]
    payloads = [bytes(PLAIN.encode(values)) for values in chunks]
    (values, *_) = [v for v, p in zip(chunks, payloads, strict=True) if len(zstd.compress(p, ZSTD_LEVEL)) == len(p)]
    read = np.zeros((2, noise.size), np.float32)
    CODEC.decode(CODEC.encode(values), read[0])
    PLAIN.decode(PLAIN.encode(values), read[1])
    np.testing.assert_array_equal(read[0], read[1])


def test_the_wire_format_is_a_zstd_frame_with_its_size():
    values, read = np.arange(64, dtype=np.float32) % 4, np.zeros((2, 64), np.float32)
    CODEC.decode(bytes.fromhex("28b52ffd2044750000400683c13c002a557f010059725c"), read[0])
    PLAIN.decode(PLAIN.encode(values), read[1])
    np.testing.assert_array_equal(read[0], read[1])
    assert zstd.get_frame_info(CODEC.encode(values)).decompressed_size == PLAIN.encoded_bytes(64)


def test_a_frame_that_understates_its_size_is_not_expanded():
    large, honest = zstd.compress(bytes(2**26)), zstd.compress(bytes(1004))
    # The headers have 10 and 7 bytes.
    payload = honest[:7] + large[10:]
    tracemalloc.start()
    try:
        with pytest.raises(MessageError):
            decompress(payload, 1004)
        assert tracemalloc.get_traced_memory()[1] < 2**20
    finally:
        tracemalloc.stop()


@pytest.mark.slow
def test_workers_that_pack_agree_on_the_same_values_and_send_less():
    agreed, sent = [], []
    for codec in (PLAIN, CODEC):
        layout = ExchangeLayout(Schedule(20_000, 2), codec, 0, b"testtest")
        fleet = Fleet(memory_buses(2), layout, 20_000, Options(slack=1, exchange="parameters"))

        def job(worker, exchange):
            rng, values = np.random.default_rng(worker), np.zeros(20_000, np.float32)
            for _ in range(40):
                values = exchange.exchange(values + rng.laplace(size=values.size).astype(np.float32)).copy()
            exchange.finish(values)
            return values, exchange.stats()["sent_bytes"]

        values, sizes = zip(*fleet.run(job), strict=True)
        agreed.append(np.array(values))
        sent.append(sum(sizes))
    np.testing.assert_array_equal(*agreed)
    assert sent[1] < 0.9 * sent[0]


@pytest.mark.parametrize(
    "payload",
    [
        pytest.param(b"", id="nothing"),
        pytest.param(b"\x00" * 50, id="no frame"),
        pytest.param(zstd.compress(bytes(2**30 // 8)), id="far more than it should have"),
        pytest.param(zstd.compress(bytes(1003)), id="a byte less"),
        pytest.param(
            zstd.compress(bytes(1004), options={zstd.CompressionParameter.content_size_flag: 0}), id="no size"
        ),
        pytest.param(zstd.compress(bytes(1004))[:-2], id="cut off"),
        pytest.param(
            zstd.compress(bytes(1004), options={zstd.CompressionParameter.checksum_flag: 1})[:-2], id="no end"
        ),
        pytest.param(zstd.compress(bytes(1004)) + b"more", id="more behind it"),
        pytest.param(zstd.compress(bytes(1004)) + zstd.compress(b""), id="a second frame"),
    ],
)
def test_what_no_worker_sends_is_refused(payload):
    out = np.full(1000, 7, np.float32)
    with pytest.raises(MessageError) as caught:
        CODEC.decode(payload, out)
    assert caught.value.reason == "malformed" and (out == 7).all()
    assert not CODEC.fits(1005, 1000) and CODEC.fits(1004, 1000)
