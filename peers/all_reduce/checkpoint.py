"""A group's state as arrays for a checkpoint: the contributions in flight, and the residuals of the means that it owns.

The contributions are submitted again after a resume, so a checkpoint need not wait for any transfer.
"""

from collections.abc import Callable
from typing import Any

import numpy as np

from peers.all_reduce.group import Group
from peers.all_reduce.layout import Plan
from peers.all_reduce.transfer import Term
from peers.bus.states import Vectors
from peers.types import Slice

PREFIX = "all_reduce"


def group_state(group: Group) -> tuple[Vectors, dict[str, Any]]:
    """The arrays, which are views, and the plain values."""
    arrays = {f"{PREFIX}.residual.{span.start}": residual for span, residual in group.residuals.items()}
    terms = []
    for pending in group.pending:
        round, term = pending.operation.round, pending.term
        label = [term.check, term.note, term.is_finite] if term.note else []
        terms.append([round, term.weight, len(term.payloads), *label])
        arrays |= {f"{PREFIX}.term.{round}.{k}": np.frombuffer(one, np.uint8) for k, one in enumerate(term.payloads)}
    return arrays, {"seats": group.seats, "residuals": [span.start for span in group.residuals], "terms": terms}


def load_group_state(
    group: Group, arrays: Vectors, values: dict[str, Any], plan_of: Callable[[int], Plan]
) -> list[tuple[int, Term]]:
    """The inverse of `group_state`, before `Group.start`. Returns the rounds and contributions to submit after it."""
    if values.get("drops_in_flight"):
        # The chunks may have other bounds. Each worker keeps its own progress, and sends it with its next contribution.
        return []

    for start in values["residuals"]:
        residual = arrays[f"{PREFIX}.residual.{start}"]
        group.residuals[Slice(start, start + residual.size)] = residual
    pending = []
    for round, weight, chunks, *label in values["terms"]:
        check, note, is_finite = label or (0, (), bool(weight))
        payloads = [arrays[f"{PREFIX}.term.{round}.{chunk}"].data for chunk in range(chunks)]
        pending.append((round, Term(plan_of(round), payloads, weight, check, tuple(note), is_finite)))
    return pending
