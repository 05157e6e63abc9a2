"""A bus wrapper that injects faults before, during and after publishing, and the injection of signals.

A worker uses it only if `DEGAN_FAULTS` is set (see `peers.chaos.faults`). All other calls are forwarded unchanged.
"""

import itertools
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import msgpack

from peers.bus.interface import Bus
from peers.chaos.faults import Fault, FaultPlan
from peers.types import Buffer

Entries = Iterable[tuple[bytes, Buffer]]


class FaultyBus:
    """A bus with the hooks `before_publish`, `between_chunks` and `after_publish`; see `peers.bus.interface.Bus`.

    A message's round number is its step. `between_chunks` fires after the first entry of a message is written, and
    never for a message with a single entry. In an all-reduce it fires after the first mean that this worker owns.

    Args:
        plan: the faults at those hooks.
        act: called with each fault that is due.
    """

    def __init__(self, bus: Bus, plan: FaultPlan, act: Callable[[Fault], None]):
        self._bus = bus
        self._plan = plan
        self._act = act

    def __getattr__(self, name: str) -> Any:
        return getattr(self._bus, name)

    def publish(self, entries: Entries) -> None:
        self._inject_around(self._bus.publish, entries)

    def send(self, peer: int, entries: Entries) -> None:
        self._inject_around(lambda some: self._bus.send(peer, some), entries)

    def post(self, round: int, entries: Entries, kept: int, board: str = "") -> None:
        def injecting() -> Iterator[tuple[bytes, Buffer]]:
            self._fire_hook(round, "before_publish")
            for index, entry in enumerate(entries):
                if index == 1:
                    self._fire_hook(round, "between_chunks")
                yield entry

        self._bus.post(round, injecting(), kept, board)
        self._fire_hook(round, "after_publish")

    def put_chunks(self, round: int, chunks: Sequence[tuple[int, bytes, Buffer]], board: str) -> None:
        self._bus.put_chunks(round, chunks[:1], board)
        if msgpack.unpackb(chunks[0][1])["k"] == "mean":
            self._fire_hook(round, "between_chunks")
        if len(chunks) > 1:
            self._bus.put_chunks(round, chunks[1:], board)

    def _inject_around(self, write: Callable[[Entries], None], entries: Entries) -> None:
        rest = iter(entries)
        first = list(itertools.islice(rest, 1))
        step = int(msgpack.unpackb(first[0][0])["r"]) if first else 0
        self._fire_hook(step, "before_publish")
        second = list(itertools.islice(rest, 1))
        between = self._plan.due(step, "between_chunks") if second else []
        if between:
            write(first)
            first = []
            for fault in between:
                self._act(fault)
        write(itertools.chain(first, second, rest))
        self._fire_hook(step, "after_publish")

    def _fire_hook(self, step: int, hook: str) -> None:
        for fault in self._plan.due(step, hook):
            self._act(fault)


def inject(fault: Fault) -> None:
    """Inject a signal fault into this process, or a hang into this thread."""
    if fault.action == "hang":
        time.sleep(fault.seconds or 0.0)
        return
    me = os.getpid()
    if fault.action == "stop":
        # A stopped process cannot wake itself. The helper has its own session, so that it survives Ctrl-C.
        words = ["sh", "-c", 'sleep "$1"; kill -CONT "$2"', "sh", f"{fault.seconds:g}", str(me)]
        subprocess.Popen(words, start_new_session=True)
        os.kill(me, signal.SIGSTOP)
        return
    os.kill(me, getattr(signal, f"SIG{fault.action.upper()}"))
