"""The audit logs of earlier versions stored no description, and used the algorithm's names for vectors."""

from __future__ import annotations

from collections.abc import Mapping

from degan.outgoing.policy import MessageKind


def describe(name: str, kinds: Mapping[str, MessageKind]) -> str:
    """Describe such an entry, given today's kinds by name."""
    if name == "hello":
        return f"{kinds[name].what}; in rounds also how many samples it has, in all and of each class"
    if name == "facts":
        return f"the counters that go with a model; in one shot {kinds['summary'].what}, and class counts"
    return kinds[name].what if name in kinds else "weights, or other vectors of the training"
