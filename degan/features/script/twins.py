"""Notices workers that compute the same updates, so that one of them adds nothing.

Each worker posts the checksums of its weights after its first passes, and then reads its peers' posts once. Of any two
workers, the later one thus sees the other's, and nobody waits. Equal norms would not suffice: clipping gives them too.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

from degan.storage.runs.outgoing_fields import UPDATES
from peers.board import Board
from peers.bus.interface import Bus
from peers.bus.parallel import ask_all
from peers.bus.states import state_layout
from peers.errors import BusError
from peers.membership.lease import live_leases
from peers.wording import names


def find_twins(bus: Bus, checksums: Sequence[int]) -> list[int]:
    """Post this worker's checksums; returns the peers that have posted the same ones."""
    board = Board(bus, f"{UPDATES}.first", state_layout(bytes(8), {}))
    with contextlib.suppress(BusError):
        board.post({"checksums": list(checksums)})
        peers = {peer: lease.incarnation for peer, lease in live_leases(bus).items() if peer != bus.worker}
        posts = zip(peers, ask_all(lambda holder: board.read(*holder), peers.items()), strict=True)
        return sorted(peer for peer, post in posts if post and post.fields.get("checksums") == list(checksums))
    return []


def twin_warning(workers: Sequence[int]) -> str:
    return (
        f"warning: workers {names(workers)} compute identical updates, so they train no better than one; give "
        "each its own data or seed, as by torch.manual_seed(seed + int(os.environ.get('DEGAN_WORKER', 0)))"
    )
