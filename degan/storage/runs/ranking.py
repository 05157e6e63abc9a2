"""Ranks a run's stored models and images by what their loss would cost. It reads only names and manifests."""

import enum
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from degan.storage.runs import choice
from degan.storage.runs.folder import INTERIM_KEY, RUINED_KEY, YIELDED, former_folders, worker_folders
from degan.storage.runs.images import grids_in
from degan.storage.runs.lines import read_object
from degan.storage.runs.snapshots import by_redundancy, snapshots_of

CHECKPOINTS, MANIFEST = "checkpoints", "manifest.json"

# The values of one worker's checkpoints by step, oldest first.
Values = Mapping[int, Mapping[str, Any]]


class Rank(enum.IntEnum):
    """A higher rank displaces the lower ones on a full disk."""

    SNAPSHOT = 0
    GRID = 1
    # A checkpoint that a newer one follows, unless it is its worker's only one.
    OLDER = 2
    # That one, an earlier final one, and one that was set aside.
    KEPT = 3
    # The final and the best checkpoint.
    RESULT = 4


def checkpoints_in(folder: Path) -> dict[int, Path]:
    """The checkpoints by step, oldest first, damaged ones included."""
    return dict(sorted((int(one.name), one) for one in folder.glob("[0-9]*") if one.name.isdecimal()))


def values_in(folder: Path) -> Values:
    """The unverified values of the checkpoints in a folder. Raises PermissionError."""
    found: dict[int, Mapping[str, Any]] = {}
    for step, checkpoint in checkpoints_in(folder).items():
        try:
            found[step] = dict(json.loads((checkpoint / MANIFEST).read_text(encoding="utf-8"))["values"])
        except PermissionError:
            raise
        except OSError, ValueError, KeyError, TypeError:
            found[step] = {}
    return found


def newest_values(home: Path) -> dict[str, Any]:
    """The unverified values of a worker's newest checkpoint; empty if it has none."""
    for checkpoint in reversed(checkpoints_in(home / CHECKPOINTS).values()):
        if isinstance(values := read_object(checkpoint / MANIFEST).get("values"), dict):
            return values
    return {}


def _newest_choice(saved: Values) -> choice.BestRoundChoice:
    choices = (choice.from_checkpoint(saved[step]) for step in reversed(list(saved)))
    return next((one for one in choices if one.best is not None), choice.BestRoundChoice())


def best_round(saved: Values) -> int | None:
    """The round chosen on validation data, which may lack a checkpoint; else the step with the lowest `score`."""
    if (chosen := _newest_choice(saved).best) is not None:
        return chosen
    scores = {step: one["score"] for step, one in saved.items() if isinstance(one.get("score"), int | float)}
    return min(scores, key=lambda step: (scores[step], -step), default=None)


def best_saved(home: Path, saved: Values) -> list[int]:
    """The best round or, if its checkpoint is missing, those that stand in for it, the better one first.

    They are the round that was the best before, and any later one that is better on this worker's validation data.
    """
    best = best_round(saved)
    if best is None:
        return []
    if best in saved:
        return [best]

    were_best = {choice.from_checkpoint(values).best for values in saved.values()}
    earlier = [step for step in saved if step in were_best][-1:]
    chosen, record = _newest_choice(saved), choice.read(home)
    # A worker does not know the other rounds' results of its peers.
    if record is None or len(chosen.figures) != 1 or best not in record.curve:
        return earlier
    sign = 1 if chosen.better == "lower" else -1
    # Rounding alone makes no round better.
    losses = {step: float(f"{sign * record.curve[step]:.4g}") for step in saved if step in record.curve}
    return list(dict.fromkeys([*sorted(losses, key=losses.__getitem__)[:1], *earlier]))


def removable(home: Path, keeps_best: bool, successor: Mapping[str, Any] | None = None) -> dict[Rank, list[Path]]:
    """What a worker may remove from its run folder, by rank and in that order. Raises PermissionError.

    Args:
        successor: the values of the checkpoint that is to become this worker's newest. Without one, and at any other
            worker, the newest checkpoint stays, because it may be the final one.
    """
    run = home.parent
    homes = [*former_folders(run), *worker_folders(run).values()]
    if home not in homes:
        return {}
    aside = [folder for one in homes for folder in (one / YIELDED, *sorted(one.glob(f"{YIELDED}/resume-*")))]

    found: dict[Rank, list[Path]] = {rank: [] for rank in Rank}
    found[Rank.SNAPSHOT] = [path for folder in aside for path in snapshots_of(folder).values()]
    found[Rank.SNAPSHOT] += _thinned([snapshots_of(one) for one in homes])
    found[Rank.GRID] = [path for folder in aside for path in folder.rglob("fakes-*.png")]
    found[Rank.GRID] += _thinned([grids_in(one) for one in (*homes, run)])
    found[Rank.KEPT] = [path for folder in aside for path in checkpoints_in(folder).values()]
    for one in homes:
        paths = checkpoints_in(one / CHECKPOINTS)
        for step, rank in _ranks(one, keeps_best, successor if one == home else None).items():
            if step in paths:
                found[rank].append(paths[step])
    found[Rank.OLDER].sort(key=lambda path: int(path.name))
    # The new checkpoint takes the place of the worker's newest.
    own = list(checkpoints_in(home / CHECKPOINTS).values())[-1:]
    found[Rank.KEPT].sort(key=lambda path: path not in own)
    del found[Rank.RESULT]
    return found


def _thinned(folders: list[dict[int, Path]]) -> list[Path]:
    """Copies of a step come first; then the steps in an order that leaves the others evenly spaced."""
    last = {step: path for files in folders for step, path in files.items()}
    copies = [path for files in folders for step, path in files.items() if last[step] != path]
    return copies + [last[step] for step in by_redundancy(last)]


def _ranks(home: Path, keeps_best: bool, successor: Mapping[str, Any] | None) -> dict[int, Rank]:
    saved = values_in(home / CHECKPOINTS)
    if not saved:
        return {}
    newest = max(saved)
    sound = [step for step, values in saved.items() if values and not values.keys() & {RUINED_KEY, INTERIM_KEY}]

    best = best_saved(home, saved) if keeps_best else []
    last = {*sound[-1:], newest}

    ranks = dict.fromkeys(saved, Rank.OLDER)
    ranks |= dict.fromkeys(choice.candidates(successor or saved[newest]), Rank.KEPT)
    if successor is None:
        ranks |= dict.fromkeys(last, Rank.RESULT)
    elif not best:
        ranks |= dict.fromkeys(last, Rank.KEPT)
    return ranks | dict.fromkeys(best[1:], Rank.KEPT) | dict.fromkeys(best[:1], Rank.RESULT)
