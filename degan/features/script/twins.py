"""Compares checksums with the peers, to notice workers that compute the same updates, so that one adds nothing.

Each worker posts the checksums of its weights after its first passes, and then reads its peers' posts once. Of any two
workers, the later one thus sees the other's, and nobody waits. Equal norms would not suffice: clipping gives them too.
"""

from collections.abc import Sequence
from typing import Any

from degan.outgoing.fields import UPDATES
from peers.board import Noticeboard
from peers.bus.interface import Bus
from peers.wording import names


def exchange_posts(bus: Bus, fields: dict[str, Any]) -> dict[int, dict[str, Any]]:
    """Post this worker's fields, once; returns those that the peers have posted so far, unvalidated."""
    board = Noticeboard(f"{UPDATES}.first")
    board.post(bus, fields)
    return board.read(bus)


def describe_twins(workers: Sequence[int]) -> str:
    return (
        f"workers {names(workers)} compute identical updates, so they train no better than one; give each its own "
        "data.root, or its own seed, as by torch.manual_seed(seed + int(os.environ.get('DEGAN_WORKER', 0)))"
    )
