"""Passes the model of `init_from` from a worker that has it to one that lacks it.

A holder puts the files into its state hash before it claims its lease, and they stay there while it lives. A worker
without them takes them from any live peer before it builds its networks. From then on it is a holder like the others:
it loads the files in the same way, and the rendezvous compares the weights.
"""

import contextlib
import shutil
import time
from collections.abc import Callable
from pathlib import Path, PurePosixPath

import msgspec

from degan.core.runtime.connect import open_bus
from degan.errors import UsageError, os_errors
from degan.outgoing.initial_model import FOLDER, InitialModel
from degan.outgoing.policy import Outgoing
from degan.settings.schema.experiment import Experiment
from peers.board import Wait
from peers.bus.interface import Bus
from peers.errors import BusError, MessageError, PeersError
from peers.membership.lease import live_leases
from peers.membership.rendezvous import SEEN_S

# The kind of the messages, and the field with the number of chunks; chunk N is the field `KIND:N`.
KIND = "initial_model"
# A chunk must cross a slow link within the socket's timeout.
CHUNK_BYTES = 2**19
# How long the peers see that a worker still waits. If all wait, none has the model.
NOTICE_S = 5


def offer(bus: Bus, model: InitialModel) -> None:
    """Raises as `Bus.put_state`."""
    content = memoryview(msgspec.msgpack.encode(model))
    starts = range(0, len(content), CHUNK_BYTES)
    for number, start in enumerate(starts):
        bus.put_state({f"{KIND}:{number}": content[start : start + CHUNK_BYTES]})
    bus.put_state({KIND: msgspec.msgpack.encode(len(starts))})


def receive(
    settings: Experiment,
    worker: int,
    home: Path,
    outgoing: Outgoing,
    log: Callable[[str], None],
    check_cancelled: Callable[[], None],
) -> str | None:
    """Fetch the model into the worker's folder; returns its path, or None if no peer has it. Raises UsageError."""
    try:
        # One holder suffices, so not all nodes need to answer.
        bus = open_bus(settings, worker, log, home=home, outgoing=outgoing, is_rejoining=True)
        with contextlib.closing(bus):
            model = _await_holder(bus, settings, log, check_cancelled)
    except PeersError as error:
        raise UsageError(str(error)) from None
    if model is None:
        return None

    folder = home.absolute() / FOLDER
    with os_errors(f"cannot write to {home}"):
        shutil.rmtree(folder, ignore_errors=True)
        model.write(folder)
    return model.path_in(folder)


def _await_holder(
    bus: Bus, settings: Experiment, log: Callable[[str], None], check_cancelled: Callable[[], None]
) -> InitialModel | None:
    others = [peer for peer in range(settings.workers) if peer != bus.worker]
    for _ in Wait(settings.connect_timeout_s):
        bus.put_notice("", NOTICE_S)
        for peer, lease in sorted(live_leases(bus).items()):
            with contextlib.suppress(BusError, MessageError):
                if model := fetch(bus, peer, lease.incarnation, check_cancelled):
                    log(f"initial weights: received from worker {peer}")
                    bus.delete_notice()
                    return model
        check_cancelled()

        notices = bus.get_notices()
        if all(notices.get(peer) == "" for peer in others):
            # The others must see this worker's notice too.
            time.sleep(SEEN_S)
            break
    return None


def fetch(bus: Bus, peer: int, incarnation: str, check_cancelled: Callable[[], None]) -> InitialModel | None:
    """What an incarnation offers, if anything. Raises BusError, MessageError."""
    count = bus.get_state(peer, incarnation, [KIND]).get(KIND)
    if count is None:
        return None
    content = bytearray()
    try:
        for number in range(msgspec.msgpack.decode(count, type=int)):
            check_cancelled()
            name = f"{KIND}:{number}"
            content += bus.get_state(peer, incarnation, [name])[name]
        model = msgspec.msgpack.decode(content, type=InitialModel)
    except KeyError, msgspec.DecodeError:
        raise MessageError("layout", f"the initial model of worker {peer} is incomplete") from None

    paths = map(PurePosixPath, [model.entry, *model.files])
    if any(path.is_absolute() or ".." in path.parts for path in paths):
        raise MessageError("layout", f"the initial model of worker {peer} names a file outside of its folder")
    return model
