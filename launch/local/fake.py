"""fakeredis's TCP server as a process, `python -m launch.local.fake PORT`: the last resort without a real Redis.

fakeredis executes the commands, but this module replaces its connection loop. The original forwards a payload line by
line, in quadratic time, and fails on a reply that exceeds the socket's buffer. The replacement only answers commands
and pushes nothing, so there is no pub/sub.
"""

import contextlib
import socket
import socketserver
import sys
import threading
from collections.abc import Iterator
from typing import Any, BinaryIO

import redis

# Redis' proto-max-bulk-len.
MAX_BULK_BYTES = 512 * 1024 * 1024


def make_server(port: int) -> socketserver.TCPServer:
    """Create a server on 127.0.0.1:`port`; port 0 picks any free port.

    Raises:
        OSError: the port is in use.
    """
    from fakeredis import TcpFakeServer

    class Server(TcpFakeServer):
        request_queue_size = 128

        def server_close(self) -> None:
            # The base method joins the threads, which are blocked on their clients.
            for connection in list(connections):
                with contextlib.suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)
            super().server_close()

        def process_request(self, request: Any, client_address: Any) -> None:
            connections.add(request)
            super().process_request(request, client_address)

        def close_request(self, request: Any) -> None:
            connections.discard(request)
            super().close_request(request)

    connections: set[socket.socket] = set()
    server = Server(("127.0.0.1", port), server_type="redis", server_version=(7, 0))
    # fakeredis creates a database at its first use, without a lock. Two first clients could each get their own.
    _ = server.fake_server.dbs[0]

    class Handler(server.RequestHandlerClass):  # type: ignore[name-defined,misc]
        # Otherwise the replies of a pipeline wait 40 ms for an acknowledgement.
        disable_nagle_algorithm = True

        def handle(self) -> None:
            self.connection.setblocking(True)
            # fakeredis' own method formats each reply for a debug log.
            self.writer.write = self.wfile.write
            with contextlib.suppress(OSError):
                try:
                    for piece in _read_chunks(self.rfile):
                        self.current_client.get_socket().sendall(piece)
                        self._reply()
                except Exception as error:  # Like Redis after a protocol error: report it, and close the connection.
                    self.writer.dump(error)

        def _reply(self) -> None:
            while self.current_client.can_read():
                try:
                    reply = self.current_client.read_response()
                except redis.ResponseError as error:
                    reply = error
                self.writer.dump(reply)

    server.RequestHandlerClass = Handler
    return server


def _read_chunks(stream: BinaryIO) -> Iterator[bytes]:
    """Yield a client's bytes line by line, with each bulk string joined to its length line. Raises ValueError."""
    while line := stream.readline():
        if line.startswith(b"$"):
            size = int(line[1:])
            if not 0 <= size <= MAX_BULK_BYTES:
                raise ValueError("Protocol error: invalid bulk length")
            line += stream.read(size + 2)
        yield line


@contextlib.contextmanager
def serving() -> Iterator[int]:
    """Run a server in a thread for the duration of the context, and yield its port."""
    server = make_server(0)
    thread = threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True)
    thread.start()
    try:
        yield server.server_address[1]
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


def main(argv: list[str]) -> int:
    """`python -m launch.local.fake PORT`."""
    try:
        make_server(int(argv[0])).serve_forever()
    except OSError as error:
        print(f"cannot serve on 127.0.0.1:{argv[0]}: {error.strerror or error}", file=sys.stderr)
        return 1
    except IndexError, ValueError, OverflowError:
        print("usage: python -m launch.local.fake PORT", file=sys.stderr)
        return 2
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
