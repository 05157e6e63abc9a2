"""`benchmarks.all_reduce.cities` and its network. Lower bounds on time are tested, and speed is not."""

import select
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from benchmarks.all_reduce import cities
from benchmarks.support.namespaces import Unavailable, namespaces

# A packet that is dropped stays away for any length of time.
NEVER_S = 0.3


@pytest.fixture
def wire():
    try:
        with namespaces(2, is_distant=True, seed=1) as made:
            yield made
    except Unavailable as error:
        pytest.skip(f"needs network namespaces: {error.why}")


def connect(wire, client, server):
    """Both ends of a new connection."""
    with wire.socket(server) as listener:
        listener.bind((wire.address(server), 0))
        listener.listen()
        near = wire.socket(client)
        near.settimeout(60)
        near.connect(listener.getsockname())
        far = listener.accept()[0]
        far.settimeout(60)
        return near, far


@pytest.mark.slow
def test_a_link_delays_and_loses_single_segments_and_tcp_repairs_them(wire):
    near, far = connect(wire, 0, 1)
    sent = np.random.default_rng(0).bytes(1448 * 2000)
    with near, far, far.makefile("rb") as stream, ThreadPoolExecutor(1) as pool:
        wire.change(1, delay_ms=200)
        began = time.monotonic()
        near.sendall(b"?")
        far.sendall(stream.read(1))
        assert near.recv(1) == b"?" and time.monotonic() - began >= 0.4

        wire.change(1, delay_ms=5, loss=0.02)
        received = pool.submit(stream.read, len(sent))
        near.sendall(sent)
        assert received.result() == sent
        # tcpi_total_retrans of Linux's struct tcp_info; 40 segments are lost on average.
        repeated = int.from_bytes(near.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 104)[100:], sys.byteorder)
        assert repeated >= 20


@pytest.mark.slow
def test_a_closed_host_only_connects_outwards_and_a_silent_one_returns(wire):
    wire.change(1, is_closed=True)
    with wire.socket(0) as caller, pytest.raises(TimeoutError):
        caller.settimeout(NEVER_S)
        caller.connect((wire.address(1), 7000))

    near, far = connect(wire, 1, 0)
    with near, far:
        wire.change(1, is_silent=True)
        near.sendall(b"!")
        assert not select.select([far], [], [], NEVER_S)[0]
        wire.change(1, is_silent=False)
        assert far.recv(1) == b"!"


@pytest.mark.parametrize(
    "words",
    [
        ["--loss", "100"],
        ["--ms", "nan"],
        ["--far", "10", "--ms", "40"],
        ["--shares", "1", "1"],
        ["--shares", "0", "0", "0", "0"],
        ["--closed"],
        ["--checkout", "/no/checkout"],
    ],
)
def test_invalid_options_are_refused(words, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["cities", *words])
    with pytest.raises(SystemExit) as raised:
        cities.main()
    assert raised.value.code == 2 and words[0] in capsys.readouterr().err.splitlines()[-1]
