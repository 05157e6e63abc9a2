"""The thread pool in the patterns: it decodes several senders at once, and no result depends on its size."""

import os
import threading

import numpy as np
import pytest

from peers.averaging import Averaging
from peers.bus.redis.bus import RedisBus
from peers.errors import PeersError
from peers.exchange.options import Options
from peers.session.reader import ServerReader
from peers.types import Slice, StreamEntry
from peers.vectors.pool import SLICE_VALUES
from peers.wire.encode import encode_vector
from tests.peers.session.test_reader import Notes
from tests.support.fleets import HANG_S, Fleet, in_threads, make_layout, memory_buses

WORKERS = 4
# With two parts each has two chunks, and ends within a slice.
SIZE = 2 * SLICE_VALUES + 77


def drawn(worker, round):
    return np.random.default_rng([worker, round]).standard_normal(SIZE, np.float32)


def exchanged(buses, parts, codec, options):
    def job(worker, exchange):
        return [exchange.exchange(drawn(worker, round)) for round in range(3)]

    layout = make_layout(SIZE, parts, codec, may_be_whole=options.exchange == "parameters")
    return np.array(Fleet(buses, layout, SIZE, options).run(job))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("parts", "codec", "options"),
    [
        (2, "raw", Options(slack=0)),
        (2, "int8", Options(slack=1, own="delayed")),
        (1, "raw", Options(slack=0, own="delayed", reduce="centered_clip")),
        (1, "int8", Options(slack=1, exchange="parameters")),
    ],
)
def test_an_exchange_is_bitwise_equal_for_any_size_of_the_pool(parts, codec, options, pooled, monkeypatch):
    found = []
    for threads in (1, 2, 5):
        pooled(threads)
        found.append(exchanged(memory_buses(WORKERS), parts, codec, options).tobytes())
    assert found[0] == found[1] == found[2]

    # Only the norms' last bits depend on the slices.
    monkeypatch.setattr("peers.vectors.pool.SLICE_VALUES", SIZE)
    unsliced = exchanged(memory_buses(WORKERS), parts, codec, options)
    assert np.allclose(unsliced.ravel(), np.frombuffer(found[0], np.float32), rtol=0, atol=1e-4)


@pytest.mark.slow
def test_encrypted_gradients_on_one_relay_are_summed_in_worker_order(redis_url, pooled):
    pooled(3)
    run, others = f"pool{os.getpid()}", [[k for k in range(WORKERS) if k != me] for me in range(WORKERS)]
    buses = [RedisBus(run, k, [redis_url] * WORKERS, "a", others[k], run_key=bytes(32)) for k in range(WORKERS)]
    means = [sum(drawn(worker, round) for worker in range(WORKERS)) / np.float32(WORKERS) for round in range(3)]
    assert all(np.array_equal(found, means) for found in exchanged(buses, 1, "raw", Options(slack=0)))


@pytest.mark.slow
def test_neighbours_on_one_relay_are_averaged_in_worker_order(redis_url, pooled):
    def job(worker):
        with Averaging(f"pool-graph{os.getpid()}", worker, [redis_url] * WORKERS, drawn(worker, 0)) as averaging:
            return averaging.average()

    pooled(3)
    mean = sum(drawn(worker, 0) for worker in range(WORKERS)) * np.float32(1 / WORKERS)
    assert all(np.array_equal(found, mean) for found in in_threads([lambda k=k: job(k) for k in range(WORKERS)]))


def reader_of_two_senders(feed):
    """A reader whose next reply has three chunks of each of two senders, and a decoder that calls `feed`."""
    notes = Notes()
    notes.get_leases, notes.feed = lambda server: {}, feed
    chunks = list(encode_vector(make_layout(SIZE), "part", 1, Slice(0, SIZE), drawn(0, 0)))
    notes.entries = [
        [StreamEntry(sender, "a", k, True, *chunk) for sender in (1, 2) for k, chunk in enumerate(chunks, 1)]
    ]
    return ServerReader(notes, 0, notes, notes, 20.0, {1: "a", 2: "a"}, print)


def test_two_senders_of_one_server_are_decoded_at_once_and_each_in_order(pooled):
    together, fed = threading.Barrier(2, timeout=HANG_S), {1: [], 2: []}

    def feed(entry):
        together.wait()
        fed[entry.sender].append(entry.sequence)

    pooled(2)
    reader_of_two_senders(feed).serve(0.0)
    assert fed == {1: [1, 2, 3], 2: [1, 2, 3]}


def test_a_failure_in_a_pool_thread_ends_the_worker(pooled):
    together, reader = threading.Barrier(2, timeout=HANG_S), threading.current_thread()

    def feed(entry):
        if entry.sequence == 1:
            together.wait()
        if threading.current_thread() is not reader:
            raise MemoryError("none left")

    pooled(2)
    with pytest.raises(PeersError, match="none left"):
        reader_of_two_senders(feed).serve(0.0)
