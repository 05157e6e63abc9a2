"""The outcome of the rendezvous."""

from dataclasses import dataclass, field
from typing import Any


@dataclass
class Start:
    """How this incarnation of the worker begins.

    Attributes:
        kind: together, replay or join.
        step: the step of the checkpoint to load; 0 for a fresh start. Unused for a join.
        incarnations: the incarnation of each peer that is present.
        helper: the peer to ask for a state, for a join.
        furthest, term: for a join, the highest step and term among the training peers.
        peer_infos: the info that each peer gives about itself.
        is_interim: whether a worker lacks the parts in flight, so that all must drop them.
        joiners: the incarnations of the peers that lack this checkpoint, and are about to join.
    """

    kind: str
    step: int
    incarnations: dict[int, str] = field(default_factory=dict)
    helper: int | None = None
    furthest: int = 0
    term: int = 0
    peer_infos: dict[int, dict[str, Any]] = field(default_factory=dict)
    is_interim: bool = False
    joiners: dict[int, str] = field(default_factory=dict)
