"""Compares checksums with the peers, to notice workers that compute the same updates, so that one adds nothing.

Each worker posts the checksums of its weights after its first passes, and then reads its peers' posts once. Of any two
workers, the later one thus sees the other's, and nobody waits. Equal norms would not suffice: clipping gives them too.
"""

import contextlib
from collections.abc import Sequence
from typing import Any

from degan.outgoing.fields import UPDATES
from peers.board import Board
from peers.bus.interface import Bus
from peers.bus.parallel import ask_all
from peers.bus.states import state_layout
from peers.errors import BusError
from peers.membership.lease import live_leases
from peers.wording import names


def exchange_posts(bus: Bus, name: str, fields: dict[str, Any]) -> dict[int, dict[str, Any]]:
    """Post this worker's fields on a board; returns those that the peers have posted so far, unvalidated."""
    board = Board(bus, f"{UPDATES}.{name}", state_layout(bytes(8), {}))
    with contextlib.suppress(BusError):
        board.post(fields)
        peers = {peer: lease.incarnation for peer, lease in live_leases(bus).items() if peer != bus.worker}
        posts = zip(peers, ask_all(lambda holder: board.read(*holder), peers.items()), strict=True)
        return {peer: post.fields for peer, post in posts if post}
    return {}


def describe_twins(workers: Sequence[int]) -> str:
    return (
        f"workers {names(workers)} compute identical updates, so they train no better than one; give each its own "
        "data.root, or its own seed, as by torch.manual_seed(seed + int(os.environ.get('DEGAN_WORKER', 0)))"
    )
