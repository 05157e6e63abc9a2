"""An HTTP proxy (CONNECT) on loopback that leads every tunnel to one local port, whatever address is asked for."""

import base64
import contextlib
import socket
import socketserver
import ssl
import threading

# Tests clear these, so that they use no proxy but their own.
VARIABLES = ("https_proxy", "HTTPS_PROXY", "no_proxy", "NO_PROXY")


def _copy(source, target):
    with contextlib.suppress(OSError):
        while data := source.recv(65536):
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


class _Tunnel(socketserver.StreamRequestHandler):
    rbufsize = 0

    def handle(self):
        proxy, lines = self.server, []
        while line := self.rfile.readline().decode().strip():
            lines.append(line)
        proxy.requests.append(lines[0])
        if proxy.login and f"Proxy-Authorization: Basic {base64.b64encode(proxy.login.encode()).decode()}" not in lines:
            self.wfile.write(b"HTTP/1.1 407 Login\r\nProxy-Authenticate: Basic\r\n\r\n")
        elif proxy.refusal:
            self.wfile.write(proxy.refusal)
        elif proxy.inspects_with:
            self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            with contextlib.suppress(OSError), proxy.inspects_with.wrap_socket(self.request, server_side=True) as link:
                proxy.inspected += link.recv(4096)
        else:
            with contextlib.suppress(OSError), socket.create_connection(proxy.target) as relay:
                self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
                threading.Thread(target=_copy, args=(relay, self.request), daemon=True).start()
                _copy(self.request, relay)


class HttpProxy(socketserver.ThreadingTCPServer):
    """Serves within `with`.

    Attributes:
        login: `user:password` that it demands; empty for none.
        refusal: its answer instead of a tunnel.
        inspects_with: ends TLS itself with this context; `inspected` is what it has read then.
        requests: the first line of each.
    """

    daemon_threads = True
    refusal = inspected = b""
    inspects_with: ssl.SSLContext | None = None

    def __init__(self, target: tuple[str, int], login: str = "", address: tuple[str, int] = ("127.0.0.1", 0)):
        super().__init__(address, _Tunnel)
        self.target, self.login, self.requests = target, login, []
        self.address = "{}:{}".format(*self.server_address)

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()
        return self

    def __exit__(self, *error):
        self.shutdown()
        self.server_close()
