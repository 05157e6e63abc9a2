"""What a joiner learns about its helper's schedules, and how it takes a scheduler that cannot be stepped there."""

import contextlib
from collections.abc import Callable
from typing import Any

import msgspec
import torch

from degan.training.tasks import state_tree

# A larger state is not sent.
MAX_STATE_BYTES = 2**14


class PeerSchedule(msgspec.Struct, frozen=True):
    """One schedule of a helper.

    Attributes:
        kind: the name of its class.
        position: its count of steps, if it has one.
        state: its `state_dict`, as the text of `degan.training.tasks.state_tree`; "" unless that is needed.
        rates: for each parameter group, the first learning rate and the current one.
    """

    kind: str
    position: int | None = None
    state: str = ""
    rates: tuple[tuple[float, float], ...] = ()


class PeerSchedules(msgspec.Struct, frozen=True):
    """All schedules of a helper, after `done` iterations."""

    done: int
    schedules: tuple[PeerSchedule, ...]


def rates_of(groups: list[dict[str, Any]]) -> list[float]:
    return [float(group.get("lr") or 0.0) for group in groups]


def groups_of(scheduler: Any) -> list[dict[str, Any]]:
    return list(getattr(getattr(scheduler, "optimizer", None), "param_groups", ()))


def position_in(state: Any) -> int | None:
    """The count of steps in the `state_dict` of a scheduler, or of an `UpdateCount`."""
    if not isinstance(state, dict):
        return None
    if "last_epoch" not in state and state.get("_schedulers"):
        return position_in(state["_schedulers"][0])
    count = state.get("last_epoch", state.get("updates"))
    return int(count) if isinstance(count, int | float) else None


def describe_whole(scheduler: Any, first_rates: list[float], state_of: Callable[[Any], Any]) -> PeerSchedule:
    """With its state, unless that has tensors: these may be an optimiser's, which only `carry` lets leave."""
    tensors = state_tree.flatten(state_of(scheduler), copies=False)
    text = tensors[state_tree.TREE].numpy().tobytes().decode()
    optimiser_state = state_of(scheduler.optimizer) if first_rates else None
    if len(tensors) > 1 or len(text) > MAX_STATE_BYTES or not optimiser_state:
        return PeerSchedule(type(scheduler).__name__)
    rates = zip(first_rates, rates_of(optimiser_state.get("param_groups", [])), strict=False)
    return PeerSchedule(type(scheduler).__name__, None, text, tuple(rates))


def take_whole(scheduler: Any, first_rates: list[float], peer: PeerSchedule) -> bool:
    """Load a peer's state, and lower this site's rates as the peer has its own; returns whether that has worked."""
    groups = groups_of(scheduler)
    if not peer.state or not len(groups) == len(peer.rates) == len(first_rates):
        return False
    with contextlib.suppress(KeyError, TypeError, ValueError):
        text = torch.frombuffer(bytearray(peer.state.encode()), dtype=torch.uint8)
        scheduler.load_state_dict(state_tree.unflatten({state_tree.TREE: text}))
        for group, own_first, (first, rate) in zip(groups, first_rates, peer.rates, strict=True):
            scaled = rate * (own_first / first) if first else rate
            if torch.is_tensor(group["lr"]):
                group["lr"].fill_(scaled)
            else:
                group["lr"] = scaled
        return True
    return False
