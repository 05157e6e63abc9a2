"""The TCP receive window of a reader that takes turns among many nodes. Without Linux, the system's own applies.

On a long path, a connection must keep receiving while the others are read, so its buffer is large from the start.

On a short, thin link, many nodes that all probe for the whole link overflow its queue (TCP incast), and a loss at the
end of a chunk stops the round for a retransmission timeout. So each may have only so much in flight that together they
deliver `FAST_RATE`. The limit follows the round trip, and never a measured rate, which would take waiting for a thin
link. It is lifted while transfers are fast.
"""

import contextlib
import math
import socket
import sys

# In bytes a second, from all nodes together. A transfer that reaches a third of it lifts the limit for the next.
FAST_RATE = 125e6
LIFTING_RATE = FAST_RATE / 3
# Fewer segments in flight cannot repair a loss without a timeout.
MIN_SEGMENTS = 6
# A larger limit has no effect on a queue, and is left to the system.
MAX_LIMIT_BYTES = 2**19
BUFFER_BYTES = 6 * 2**20


class ReceiveWindow:
    """Of one connection; a Unix socket has none."""

    def __init__(self, connected: socket.socket):
        self._socket = connected
        self._is_limited = False
        if sys.platform == "linux":
            # The buffer grows to fit a low-water mark. SO_RCVBUF would stop its growth, and is capped at 208 KiB.
            with contextlib.suppress(OSError):
                connected.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, BUFFER_BYTES)
                connected.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)

    def limit(self, size_bytes: float) -> None:
        """Limit the bytes in flight. Call it for each reply, because the system may raise the limit again."""
        was_limited, self._is_limited = self._is_limited, size_bytes <= MAX_LIMIT_BYTES
        if sys.platform == "linux" and (was_limited or self._is_limited):
            with contextlib.suppress(OSError):
                least = MIN_SEGMENTS * self._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)
                clamp = max(int(size_bytes), least) if self._is_limited else BUFFER_BYTES
                self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_WINDOW_CLAMP, clamp)


def limit_bytes(round_trip_s: float, connections: int, latest_rate: float) -> float:
    """The limit for one of so many connections; infinite for none."""
    return math.inf if connections < 2 or latest_rate >= LIFTING_RATE else FAST_RATE * round_trip_s / connections
