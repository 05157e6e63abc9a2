"""TLS without a server: how much is sent at once."""

import pytest

from peers.bus.redis.tls import SMALL_BYTES, TlsLink


class Encrypting:
    """A TLS socket that keeps the sent bytes, call by call."""

    def __init__(self):
        self.sent = []

    def sendall(self, data):
        self.sent.append(bytes(data))

    def close(self):
        pass

    def recv_into(self, view):
        raise ValueError("Read on closed or unwrapped SSL socket.")


def test_small_pieces_go_together_and_large_ones_alone():
    socket, large = Encrypting(), bytes(SMALL_BYTES)
    pieces = [b"a", b"b" * (SMALL_BYTES - 1), large, b"c", large, large, b"", b"d", b"e"]
    assert TlsLink(socket).sendmsg([memoryview(piece) for piece in pieces]) == sum(map(len, pieces))
    assert socket.sent == [pieces[0] + pieces[1], large, b"c", large, large, b"de"]


def test_a_connection_that_another_thread_has_closed_is_a_connection_error():
    with pytest.raises(ConnectionError, match="has been closed"):
        TlsLink(Encrypting()).recv_into(memoryview(bytearray(4)))
