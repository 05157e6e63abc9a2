"""Seats: the named places of a study's workers, such as one for each hospital.

The name of a seat is the part after `#` of its worker's URL. Workers that share one Redis, the relay, are written once:

    peers: {relay: rediss://relay.example.org:6379, seats: [hamburg, berlin, paris]}
"""

import re
from typing import Any

from degan.errors import SettingsError

MAX_SEATS = 100_000
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
_WORKERS = re.compile(r"\bworkers? (\d+(?:, \d+)*(?: (?:and|or) \d+)?)\b")


def expand_relay(peers: Any) -> Any:
    """Expand a `{relay, seats}` block to one URL per worker. Any other value is returned unchanged.

    Raises:
        SettingsError: a key is missing or unknown, or the seats are neither a number nor names.
    """
    if not isinstance(peers, dict):
        return peers
    if unknown := sorted(map(str, peers.keys() - {"relay", "seats"})):
        raise SettingsError(f"peers.{unknown[0]}: unknown key; a relay has relay: URL and seats: a number, or names")
    url, seats = peers.get("relay"), peers.get("seats")
    if not isinstance(url, str):
        raise SettingsError("peers.relay: expected the URL of the Redis that all workers reach, as rediss://host:6379")
    if isinstance(seats, int) and not isinstance(seats, bool) and 1 <= seats <= MAX_SEATS:
        return [url] * seats
    if not isinstance(seats, list) or not seats or not all(isinstance(seat, str) for seat in seats):
        raise SettingsError(
            f"peers.seats: expected the number of seats, or a list of their names, from 1 to {MAX_SEATS:,}"
        )
    for index, seat in enumerate(seats):
        if not NAME.fullmatch(seat):
            raise SettingsError(
                f"peers.seats[{index}]: a name may only have letters, digits, '.', '_' and '-', "
                "at most 64, and must begin with a letter or digit"
            )
        if seat in seats[:index]:
            raise SettingsError(f"peers.seats[{index}]: the name {seat} is listed twice; rename one seat")
    return [f"{url}#{seat}" for seat in seats]


def with_seat_names(text: str, seats: list[str]) -> str:
    """Replace `worker 2` and `workers 0, 1` in a message by the names of their seats."""

    def name(match: re.Match[str]) -> str:
        numbers = [int(number) for number in re.findall(r"\d+", match[1])]
        if any(number >= len(seats) for number in numbers):
            return match[0]
        return (" or " if " or " in match[1] else ", ").join(seats[number] for number in numbers)

    return _WORKERS.sub(name, text) if seats else text
