"""The state of a partial exchange in a checkpoint of degan 0.6.0 or earlier."""

from typing import Any


def upgraded(values: dict[str, Any]) -> dict[str, Any]:
    """Today's form of the values of `peers.exchange.exchange.Exchange.state`."""
    in_flight = values.get("own_in_flight") or {}
    if not in_flight.get("origin"):
        return values
    _helper, round_of_join = in_flight["origin"][:2]
    return values | {"own_in_flight": in_flight | {"joined_after": round_of_join}}
