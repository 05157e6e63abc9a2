"""Workers' own network namespaces on one machine, joined by a switch over links of a chosen rate.

    namespace 0 -- veth --+
    namespace 1 -- veth --+-- switch, in a namespace of its own
    namespace 2 -- veth --+

Each link is shaped at both of its ends (tbf), so that a worker sends and receives at the rate. Nothing of it is in
the machine's own namespace, and all names have this process's number: removing the namespaces removes everything,
and the next run removes the remains of a killed one.

The switch is the kernel's bridge, which adds no delay. Between distant hosts it is `switch.c`, compiled on the spot,
and each host's `Link` has its own delay and loss, or is silent. Both can change while connections are open.
"""

import contextlib
import ctypes
import dataclasses
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NoReturn

NAME = "degan-bench"
CLONE_NEWNET = 0x40000000
BURST_BYTES = 32 * 1024
LATENCY = "50ms"
DEVICE = "wire"
SWITCH_SOURCE = Path(__file__).with_name("switch.c")
# The interface index of the switch's port 0.
FIRST_PORT = 100
# The most that TCP hands to `switch.c` in one frame. It is below tbf's burst, so tbf does not split it.
FRAME_BYTES = 24 * 1024


@dataclasses.dataclass(frozen=True)
class Link:
    """A host's link to the switch, the same in both directions. A packet crosses the sender's and the receiver's.

    Attributes:
        mbit: the rate, with headers; None for no limit. The queue holds `LATENCY` of it, and then drops whole frames.
        delay_ms: one way. Between two hosts with the same delay, a round trip takes four times as long.
        loss: the probability for each packet of at most 1,500 bytes, acknowledgements included.
        is_silent: all packets from and to the host are dropped, without an error for the sender.
        is_closed: inbound TCP connections are dropped, as by a firewall. The host can still connect to others.
    """

    mbit: float | None = None
    delay_ms: float = 0.0
    loss: float = 0.0
    is_silent: bool = False
    is_closed: bool = False


class Namespaces:
    """`count` namespaces that reach each other under `address(k)`; see `namespaces`."""

    def __init__(self, count: int):
        self.count = count
        self._links = [Link()] * count
        self._forwarder: subprocess.Popen[bytes] | None = None
        self._switch = f"{NAME}-{os.getpid()}-switch"

    def name(self, k: int) -> str:
        return f"{NAME}-{os.getpid()}-{k}"

    def address(self, k: int) -> str:
        return f"10.83.0.{k + 1}"

    def prefix(self, k: int) -> list[str]:
        """Words before a command that let it run in namespace `k`, as the same process."""
        return ["ip", "netns", "exec", self.name(k)]

    def open(self, is_distant: bool, seed: int) -> None:
        names = [self._switch, *map(self.name, range(self.count))]
        for name in names:
            _run("ip", "netns", "add", name)
            _run("ip", "-n", name, "link", "set", "lo", "up")
        for k in range(self.count):
            own = [DEVICE, "address", _mac(k), "netns", self.name(k)]
            _ip(self._switch, f"link add port{k} index {FIRST_PORT + k} up type veth peer name {' '.join(own)}")
            _ip(self.name(k), f"address add {self.address(k)}/24 dev {DEVICE}", f"link set {DEVICE} up")

        if is_distant:
            self._start_forwarder(seed)
        else:
            ports = [f"link set port{k} master bridge" for k in range(self.count)]
            _ip(self._switch, "link add name bridge up type bridge", *ports)

    def _start_forwarder(self, seed: int) -> None:
        # Without ARP, a silent host does not turn into "no route to host".
        known = [f"neighbour add {self.address(k)} lladdr {_mac(k)} dev {DEVICE}" for k in range(self.count)]
        for k in range(self.count):
            _ip(self.name(k), f"link set {DEVICE} gso_max_size {FRAME_BYTES}", *known)
            # A new connection must not inherit what an earlier one has learnt about another link.
            _run(*self.prefix(k), "sh", "-c", "echo 1 > /proc/sys/net/ipv4/tcp_no_metrics_save")

        with tempfile.TemporaryDirectory() as folder:
            program = f"{folder}/switch"
            _run("cc", "-O2", "-fno-strict-aliasing", "-o", program, str(SWITCH_SOURCE))
            words = ["ip", "netns", "exec", self._switch, program, str(self.count), str(FIRST_PORT), str(seed)]
            pipe = subprocess.PIPE
            self._forwarder = subprocess.Popen(words, 0, stdin=pipe, stdout=pipe, stderr=pipe, start_new_session=True)
            # The reply shows that the program runs, so its file can go.
            self._send_link(0, Link())

    def _send_link(self, k: int, link: Link) -> None:
        child = self._forwarder
        assert child is not None, "only distant hosts have more than a rate"
        line = f"{k} {round(link.delay_ms * 1e6)} {link.loss} {link.is_silent:d} {link.is_closed:d}\n"
        with contextlib.suppress(BrokenPipeError):
            child.stdin.write(line.encode())
        if not child.stdout.readline():
            raise subprocess.CalledProcessError(child.wait(), ["switch"], stderr=child.stderr.read().decode())

    def change(self, k: int, **fields: Any) -> None:
        """Set these fields of host `k`'s `Link`. Packets that are under way still arrive."""
        old, new = self._links[k], dataclasses.replace(self._links[k], **fields)
        if dataclasses.replace(new, mbit=old.mbit) != old:
            self._send_link(k, new)
        if "mbit" in fields:
            for name, device in ((self.name(k), DEVICE), (self._switch, f"port{k}")):
                words = ["tc", "-n", name, "qdisc"]
                subprocess.run([*words, "del", "dev", device, "root"], capture_output=True)
                if new.mbit is not None:
                    limits = ["rate", f"{new.mbit:g}mbit", "burst", str(BURST_BYTES), "latency", LATENCY]
                    _run(*words, "add", "dev", device, "root", "tbf", *limits)
        self._links[k] = new

    def shape(self, rate_mbit: float | None) -> None:
        """Give all links this rate in both directions; None for no limit."""
        for k in range(self.count):
            self.change(k, mbit=rate_mbit)

    def spread(self, round_trip_ms: float, loss: float = 0.0) -> None:
        """Give all links the same delay and loss, so that any two hosts have this round trip, and this loss one way."""
        for k in range(self.count):
            self.change(k, delay_ms=round_trip_ms / 4, loss=1 - (1 - loss) ** 0.5)

    def use_congestion_control(self, name: str) -> None:
        """Let new connections between the hosts use this algorithm, such as cubic, instead of the machine's default."""
        for k in range(self.count):
            try:
                _ip(self.name(k), f"route replace {self.address(-1)}/24 dev {DEVICE} congctl {name}")
            except subprocess.CalledProcessError:
                refuse(f"this kernel has no congestion control {name}; see net.ipv4.tcp_available_congestion_control")

    def delivered_bytes(self) -> int:
        """What the switch has sent to all namespaces so far, with the headers of the packets."""
        words = ["ip", "-n", self._switch, "-json", "-statistics", "link", "show", "type", "veth"]
        ports = json.loads(subprocess.run(words, check=True, capture_output=True).stdout)
        return sum(port["stats64"]["tx"]["bytes"] for port in ports if port)

    def socket(self, k: int) -> socket.socket:
        """A TCP socket of namespace `k`, for this process."""
        # A socket keeps the namespace in which it was made.
        with ThreadPoolExecutor(1) as thread:
            thread.submit(enter, self.name(k)).result()
            return thread.submit(socket.socket).result()

    def measure_mbit(self, seconds: float = 2.0) -> float:
        """The rate of a plain TCP transfer from namespace 0 to namespace 1, after a moment to get going."""
        with self.socket(1) as listener, self.socket(0) as sender:
            listener.bind((self.address(1), 0))
            listener.listen(1)
            sender.connect(listener.getsockname())
            receiver, _ = listener.accept()
            thread = threading.Thread(target=_send_all, args=(sender,), daemon=True)
            with receiver:
                thread.start()
                begin_s, count, began = time.monotonic() + 0.5, 0, 0.0
                while not began or time.monotonic() < began + seconds:
                    size = len(receiver.recv(1 << 16))
                    if began:
                        count += size
                    elif time.monotonic() >= begin_s:
                        began = time.monotonic()
                taken_s = time.monotonic() - began
            thread.join(10)
        return count * 8 / taken_s / 1e6

    def close(self) -> None:
        if self._forwarder is not None:
            with self._forwarder:
                self._forwarder.kill()
        _delete(f"{NAME}-{os.getpid()}-")


@contextlib.contextmanager
def namespaces(count: int, is_distant: bool = False, seed: int = 0) -> Iterator[Namespaces]:
    """Make `count` namespaces with links of 100 Mbit/s. They are gone after the block.

    Args:
        is_distant: whether a `Link` can have more than a rate. That needs a C compiler.
        seed: decides which of the packets from one host to another are lost, by their position.

    Raises:
        Unavailable: this machine cannot do it.
    """
    refuse_unless_possible()
    if is_distant and shutil.which("cc") is None:
        refuse("cc not found on PATH (apt install gcc libc6-dev)")
    _delete_stale()
    made = Namespaces(count)
    try:
        try:
            made.open(is_distant, seed)
            made.shape(100)
        except subprocess.CalledProcessError as error:
            refuse(f"{' '.join(error.cmd)}: {error.stderr.strip()}")
        yield made
    finally:
        made.close()


def enter(name: str) -> None:
    """Move this thread into a namespace, with the threads and processes that it starts from now on."""
    with open(f"/var/run/netns/{name}", "rb") as handle:
        if ctypes.CDLL(None, use_errno=True).setns(handle.fileno(), CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"cannot enter the network namespace {name}")


class Unavailable(SystemExit):
    """Ends a benchmark with the code 2. A test skips with `why`."""

    def __init__(self, why: str):
        super().__init__(2)
        self.why = why


def refuse(why: str) -> NoReturn:
    print(f"this benchmark needs Linux network namespaces with shaped links: {why}", file=sys.stderr)
    raise Unavailable(why)


def refuse_unless_possible() -> None:
    """Exit with 2 and one line where namespaces cannot be made."""
    if not sys.platform.startswith("linux"):
        refuse("this is no Linux")
    if os.geteuid() != 0:
        refuse("run it as root")
    missing = [program for program in ("ip", "tc") if shutil.which(program) is None]
    if missing:
        refuse(f"{' and '.join(missing)} not found on PATH (apt install iproute2)")


def _send_all(sender: socket.socket) -> None:
    block = bytes(1 << 16)
    with contextlib.suppress(OSError):
        while True:
            sender.sendall(block)


def _run(*command: str) -> None:
    subprocess.run(command, check=True, capture_output=True, text=True)


def _ip(namespace: str, *commands: str) -> None:
    words = ["ip", "-n", namespace, "-batch", "-"]
    subprocess.run(words, input="\n".join(commands), check=True, capture_output=True, text=True)


def _mac(k: int) -> str:
    return f"02:00:00:00:00:{k + 1:02x}"


def _existing() -> list[str]:
    done = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True)
    return [line.split()[0] for line in done.stdout.splitlines() if line.startswith(f"{NAME}-")]


def _delete(start: str) -> None:
    for name in _existing():
        if name.startswith(start):
            subprocess.run(["ip", "netns", "delete", name], capture_output=True)


def _delete_stale() -> None:
    for name in _existing():
        pid = name.removeprefix(f"{NAME}-").split("-")[0]
        if not os.path.exists(f"/proc/{pid}"):
            _delete(f"{NAME}-{pid}-")
