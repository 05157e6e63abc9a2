"""Audit logs whose lines have no description, and use the algorithm's names for vectors."""

from collections.abc import Mapping
from typing import Any

from degan.outgoing.policy import MessageKind


def description(line: Mapping[str, Any], kinds: Mapping[str, MessageKind]) -> str:
    """The field `what` of a line, given today's kinds by name."""
    if "what" in line:
        return str(line["what"])

    name = str(line.get("kind"))
    if name == "hello":
        return f"{kinds[name].what}; in rounds also how many samples it has, in all and of each class"
    if name == "facts":
        return f"the counters that go with a model; in one shot {kinds['summary'].what}, and class counts"
    return kinds[name].what if name in kinds else "weights, or other vectors of the training"
