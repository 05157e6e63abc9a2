"""Tells a run's folders from those of another run of the same name, such as that of a start with a wrong number."""

from pathlib import Path

from degan.errors import UsageError
from degan.storage.runs.folder import FORKED_KEY, INCARNATIONS_KEY, former_folders, worker_folders
from degan.storage.runs.ranking import newest_values


def names_of(home: Path) -> frozenset[str]:
    """As `peers.membership.sides.History.names`, by the newest checkpoint; empty without an identity."""
    match values := newest_values(home):
        # The first checkpoint of a fork still has the identity of its origin.
        case {"history": {"identity": str(identity)}} if identity and FORKED_KEY not in values:
            return frozenset([identity, *values.get(INCARNATIONS_KEY, ())])
    return frozenset()


def check_one_run(run: Path) -> None:
    """Raise UsageError if the workers' folders hold two runs, so that the user must name a worker."""
    known = {number: names for number, home in worker_folders(run).items() if (names := names_of(home))}
    if not known:
        return
    first = min(known)
    related = frozenset().union(*(names for names in known.values() if not names.isdisjoint(known[first])))
    for number, names in known.items():
        if names.isdisjoint(related):
            raise UsageError(
                f"{run} holds two runs of one name, in w{first} and in w{number}; choose one by --worker, or move the "
                "other's folder away"
            )


def former_homes(run: Path) -> list[Path]:
    """The folders of the removed workers of this run."""
    ours = frozenset().union(*map(names_of, worker_folders(run).values()))
    known = {home: names_of(home) for home in former_folders(run)}
    return [home for home, names in known.items() if not (names and ours) or not names.isdisjoint(ours)]
