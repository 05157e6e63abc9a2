"""The last lines of a script's run: which file holds the joint model, and the warnings on shared files. No torch."""

import contextlib
import fnmatch
import functools
import itertools
import os
import shutil
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from msgspec.structs import replace

from degan.features.script.files.layout import ADVICE, Kind, Note, notes, stamp_of
from degan.features.script.files.writers import Writers
from degan.outgoing.site_files import SHARED_ONLY_KEY
from degan.settings import Experiment
from degan.settings.script import has_own_files
from degan.storage.runs import final_weights
from degan.storage.runs.folder import ELSEWHERE, FILES, RUINED_KEY, SETTINGS, SHARDS, WITHOUT_PEERS
from degan.storage.runs.lines import read_object

MAX_NAMES = 4
# The search for changed files reads this many entries of one folder, and of all.
MAX_ENTRIES, MAX_SEARCHED = 1000, 20_000
# In a worker's folder: the changed files that no guard has seen, as they were before its runs without peers.
BEFORE = f"{WITHOUT_PEERS}/before"


def _homes(run: Path, settings: Experiment, worker: int | None) -> list[Path]:
    return [run / f"w{number}" for number in range(settings.max_workers) if worker in (None, number)]


def _joint_files(home: Path) -> list[Note]:
    """The files that still hold a joint model."""
    return [note for note in notes(home, "joint") if note.stamp is not None and stamp_of(note.path) == note.stamp]


def of_models(run: Path, settings: Experiment, worker: int | None = None) -> list[str]:
    """Where the newest joint model is, among the files of one worker or of all."""
    homes = _homes(run, settings, worker)
    models = [path for home in homes for path in home.glob("checkpoints/*/model.safetensors") if _round_of(path)]
    models = [one for one in models if RUINED_KEY not in read_object(one.with_name("manifest.json")).get("values", {})]
    if not models:
        return [f"{_shown(run)} has no checkpoint of a joint model"]

    if difference := final_weights.disagreement(run):
        return [f"there is no joint model: {difference}"]

    newest = max(models, key=_round_of)
    is_alone = len(homes) > 1 and len({model.parents[2] for model in models}) == 1
    has_local = SHARED_ONLY_KEY not in read_object(newest.with_name("manifest.json")).get("values", {})
    name_of = functools.partial(_name_of_model, settings if has_local else replace(settings, keep_local=()), is_alone)
    has_frozen = any(newest.parents[2].glob("frozen-*.safetensors"))
    frozen = ", without the frozen parameters, which degan export adds" if has_frozen else ""
    lines = [f"{name_of(_round_of(newest), newest.parents[2].name)} is in {_shown(newest)}{frozen}"]
    if worker is not None and (final := final_weights.read(homes[0])) and final.unconfirmed:
        others = ", ".join(f"w{number}" for number in final.unconfirmed)
        lines = [f"w{worker}'s final model is in {_shown(newest)}{frozen}; {others} may have another"]
    if _round_of(newest) < settings.run.steps:
        lines[0] += f"; it is not the result, because the run has {settings.run.steps} rounds"
    if saved := [(home, one) for home in homes for one in _joint_files(home)]:
        lines.append(_of_saves(saved, name_of))
    if any(notes(home, "took") for home in homes):
        kept = [home.name for home in _homes(run, settings, None) if notes(home, "kept")]
        whose = kept[0] if kept else "the worker with the lowest number"
        lines.append(f"the workers' scripts built different initial weights; the run began with those of {whose}")
    if versions := [home / name for home in homes for name in (FILES, ELSEWHERE) if any((home / name).glob("*"))]:
        lines.append(f"where workers wrote the same file, the later ones' versions are in {_listed(versions)}")
    return lines


def _of_saves(saved: list[tuple[Path, Note]], name_of: Callable[[int, str], str]) -> str:
    """Name the newest files by the script's paths. Where a worker has its own version, another has the file itself."""
    home, newest = max(saved, key=lambda one: (one[1].round, one[1].path == one[1].place))
    name = name_of(newest.round, home.name)
    in_place = {one.place for other, one in saved if one.path == one.place and name_of(one.round, other.name) == name}
    files = [one for other, one in saved if (other, one.round) == (home, newest.round)]
    paths = dict.fromkeys(one.place if one.place in in_place else one.path for one in files)
    return f"the script has saved {name} to {_listed(paths)}"


def _round_of(model: Path) -> int:
    return int(model.parent.name) if model.parent.name.isdecimal() else 0


def _name_of_model(settings: Experiment, is_alone: bool, number: int, worker: str) -> str:
    traits = settings.mode.traits
    if is_alone:
        return f"{worker}'s model after round {number} (no other worker has saved one, so it may have trained alone)"
    if traits.trains_alone:
        return f"{worker}'s own model after round {number} (this mode shares none)"
    if settings.max_workers > 1 and traits.gossips:
        return f"{worker}'s estimate of the joint model after round {number} (in gossip each site has its own)"
    if settings.max_workers > 1 and not traits.has_rounds and number < settings.run.steps:
        return f"{worker}'s copy of the joint model after round {number} (the copies agree only after the last round)"
    return f"the joint model after round {number}" + (
        f", with {worker}'s keep_local tensors," if settings.keep_local else ""
    )


def of_files(run: Path, settings: Experiment, start: Path, since_s: float, worker: int | None = None) -> list[str]:
    """The warnings on files of unknown writers, for scripts that have started in `start` at `since_s`."""
    if not settings.is_script:
        return []
    run = run.resolve()
    trained_s = [found[-1].time_s for home in _homes(run, settings, None) if (found := notes(home, "trained"))]
    is_shared = has_own_files(settings) and len(trained_s) > 1
    reruns = [home / BEFORE for home in _homes(run, settings, worker) if (home / WITHOUT_PEERS).exists()]
    unseen = dict(_unseen(run, start, since_s)) if is_shared or reruns else {}
    copies = {place: [folder / os.path.relpath(place, start) for folder in reruns] for place in unseen}
    later = [place for place in unseen if any(stamp_of(str(copy)) != stamp_of(place) for copy in copies[place])]

    lines = []
    # A log or a result changes after the first pass.
    if is_shared and (caches := [place for place, time_s in unseen.items() if time_s < max(trained_s)]):
        lines.append(
            f"warning: degan did not see who wrote {_listed(caches)}; if that is a cache, a site may have trained on "
            f"another's data; {ADVICE}"
        )
    if later:
        kept = [folder for folder in reruns if folder.exists()]
        lines.append(
            f"warning: {_listed(later)} changed during the runs without peers, unseen by degan, and may now have a "
            f"lone model's results; {f'the earlier versions are in {_listed(kept)}' if kept else ADVICE}"
        )
    return lines


def _reads(home: Path, *kinds: Kind) -> list[Note]:
    updated = {note.place for note in notes(home, "updated")}
    return [note for note in notes(home, *kinds) if note.place not in updated]


def of_reads(home: Path, is_late: bool) -> str:
    """The warning on the other workers' files that one has read until the end of its loop, or after it; else ""."""
    if not (found := [note for note in _reads(home, "foreign", "read", "mixed") if note.is_late == is_late]):
        return ""
    harm = "may have tested or saved another site's results" if is_late else "may have trained on another site's data"
    files = _listed(dict.fromkeys(note.place for note in found))
    writers = " and ".join(dict.fromkeys(note.writer or "several workers" for note in found))
    return f"warning: {home.name} {harm}: it has read {files}, written by {writers}; {ADVICE}"


def of_programs(home: Path) -> str:
    """The warning on the paths that lead another program past a worker's own versions; else ""."""
    if not (found := notes(home, "handed")):
        return ""
    return (
        f"warning: {home.name} has handed {_listed(note.place for note in found)} to another program, which finds "
        f"another worker's version there; {ADVICE}"
    )


def foreign_files(home: Path) -> list[str]:
    """The files that a worker has read, and that were written with other data."""
    return list(dict.fromkeys(_shown(note.place) for note in _reads(home, "foreign")))


def _unseen(run: Path, start: Path, since_s: float) -> Iterator[tuple[str, float]]:
    """The changed files below `start` without a known writer, with their times; not hidden ones, or those of runs."""
    writers, waiting, searched = Writers(run), deque([str(start)]), 0
    outputs = [os.fstat(descriptor) for descriptor in (1, 2)]
    while waiting and searched < MAX_SEARCHED:
        with contextlib.suppress(OSError), os.scandir(folder := waiting.popleft()) as scan:
            entries = [one for one in itertools.islice(scan, MAX_ENTRIES) if not one.name.startswith((".", "__"))]
            searched += len(entries)
            names = {entry.name for entry in entries}
            is_run = names & {SETTINGS, SHARDS} and fnmatch.filter(names, "w[0-9]*")
            if is_run or "pyvenv.cfg" in names or folder in (str(run), str(writers.folder)):
                continue
            waiting += [entry.path for entry in entries if entry.is_dir(follow_symlinks=False)]
            for entry in (entry for entry in entries if entry.is_file(follow_symlinks=False)):
                status = entry.stat()
                is_output = any(os.path.samestat(status, output) for output in outputs)
                if status.st_size and status.st_mtime >= since_s and not is_output and not writers.of(entry.path):
                    yield entry.path, status.st_mtime


def keep_unseen(home: Path, start: Path, since_s: float) -> None:
    """Copy the results that a run without peers could overwrite unseen."""
    for place, _ in _unseen(home.parent.resolve(), start, since_s):
        copy = home / BEFORE / os.path.relpath(place, start)
        with contextlib.suppress(OSError):
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(place, copy)


def _listed(paths: Iterable[str | Path]) -> str:
    names = [_shown(path) for path in paths]
    more = f" and {len(names) - MAX_NAMES:,} more" if len(names) > MAX_NAMES else ""
    return ", ".join(names[:MAX_NAMES]) + more


def _shown(path: str | Path) -> str:
    with contextlib.suppress(OSError, ValueError):
        return str(Path(path).relative_to(Path.cwd()))
    return str(path)
