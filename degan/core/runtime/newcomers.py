"""A worker's directory of a run with `bus.max_workers`, kept in its folder; see `peers.membership.directory`."""

import contextlib
from collections.abc import Callable
from pathlib import Path

import msgspec

from degan.errors import UsageError
from degan.storage.runs.folder import DIRECTORY
from degan.utils.atomic import write_atomically
from peers.bus.interface import Bus
from peers.membership.directory import Directory, DirectoryKeeper, Listing


def read(home: Path | None) -> Listing | None:
    """The listing in a worker's folder; None if it has none. Raises UsageError."""
    if home is None or not (home / DIRECTORY).exists():
        return None
    try:
        return msgspec.json.decode((home / DIRECTORY).read_bytes(), type=Listing)
    except (OSError, msgspec.MsgspecError) as error:
        raise UsageError(
            f"cannot read {home / DIRECTORY}: {error}; delete it, and the other workers supply it"
        ) from None


def write(home: Path, listing: Listing) -> None:
    """Raises OSError."""
    home.mkdir(parents=True, exist_ok=True)
    write_atomically(home / DIRECTORY, msgspec.json.encode(listing))


def load(planned: list[str], seats: int, home: Path | None) -> Directory:
    saved = read(home)
    return Directory(planned, seats, saved.newcomers if saved else ())


def keeper_of(
    directory: Directory, home: Path | None, bus: Bus, lease_s: float, log: Callable[[str], None]
) -> DirectoryKeeper:
    def save(listing: Listing) -> None:
        # With a full disk the peers still have it.
        with contextlib.suppress(OSError):
            if home is not None:
                write(home, listing)

    return DirectoryKeeper(bus, directory, lease_s, log, save)
