"""Reads a run folder, including that of a run that crashed.

| function | reads |
| --- | --- |
| `read_run` | everything, once |
| `RunReader.read` | everything at the first call, and new lines from then on |
| `read_latest` | the settings, the metrics and the last lines of each worker |

Missing files are empty. Lines that are not JSON objects are skipped and counted.
"""

import contextlib
import os
import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from degan.errors import UsageError, without_passwords
from degan.settings import Experiment, build, parse
from degan.settings.loading import FILE, PRIVATE, agreed
from degan.storage.runs import choice, images, polled
from degan.storage.runs.feed import RecordFeed
from degan.storage.runs.findings import FILE as ATTACKS
from degan.storage.runs.findings import AttackFinding, read_findings
from degan.storage.runs.images import RunImage
from degan.storage.runs.lines import Line, Tail, last_bytes, read_object
from degan.storage.runs.polled import Polled
from degan.storage.runs.records import Records, WorkerRecord, as_count, as_finite, planned_steps
from degan.utils import content_digests
from degan.utils.content_digests import ContentDigests
from degan.utils.logs import LOG

SETTINGS = FILE
METRICS, STATS = "metrics.jsonl", "stats.jsonl"
DATA, ENVIRONMENT, SHARDS, REALS = "data.json", "environment.json", "shards.json", "reals.png"
# The audit log of everything that a worker has sent.
SENT = "sent.jsonl"
# In a worker's folder, with `bus.max_workers`: the workers that have joined, and all nodes.
DIRECTORY = "directory.json"
# In a checkpoint, from `launch.placement`: its peers have other numbers or are gone; it comes from another machine.
REGROUPED, MOVED = "regrouped", "moved"
PRIVACY = "privacy.json"
# In a worker's folder: the file with a custom algorithm, and the neighbouring files that it imports.
CODE = "code"
# In a worker's folder: the samples that are nearest to training images, above those images.
NEAREST = "nearest.png"
# The model that a worker has given up after a partition. It may have trained on that worker's data alone.
YIELDED = "yielded"
# In a run folder: the workers that take no part any more, as `1/w2`, `2/w0` and so on.
FORMER = "former"
# In a checkpoint's values: its weights were ruined, so no run resumes from it.
RUINED_KEY = "is_ruined"
# In a checkpoint's values: it was saved during a step, and lacks what was in flight. See `degan.core.job.saving`.
INTERIM_KEY = "is_interim"
# In a checkpoint's values: `peers.membership.sides.History.incarnations`.
INCARNATIONS_KEY = "incarnations"
# There too: its worker has sent its remaining gradients, and left the others.
FLUSHED_KEY = "is_flushed"
# In a checkpoint's values: `degan fork` has made it, and nothing was trained since.
FORKED_KEY = "is_forked"
# In a worker's folder: the confusion matrix of a classifier's newest evaluation.
CONFUSION = "confusion.json"
# In the folder of a worker with a student.
STUDENT = "student/results.json"
VERDICT = "verdict.json"
# In a worker's folder: what its script wrote when it was run again without peers, for the verdict.
WITHOUT_PEERS = "without-peers"
# In a worker's folder: `degan.out()`, the script's own versions of shared files, and the notes on its files.
OUT, FILES, ELSEWHERE, FILE_NOTES = "out", "files", "elsewhere", "files.jsonl"
MAX_SHOWN_IMAGES = 24
MAX_LOG_LINES, MAX_LOG_BYTES = 100, 20_000
MAX_WORKERS = 1024  # limits the workers that the settings list but that have no records here


class Shards(NamedTuple):
    """The per-class sample counts of each worker's shard; a row is empty if only that worker's host knows them."""

    classes: list[str]
    counts: list[list[float]]


@dataclass
class Run(Records):
    """The content of a run folder.

    Attributes:
        experiment: the settings; None if their file is missing or does not load.
        settings: the text of that file, without passwords.
        plain: that file as parsed YAML, available even if the settings do not load.
        environment, hosts: the launcher's environment.json, and each worker's.
        absent: the workers whose folders are on other hosts, each with its Redis address, or "" if it has none.
        joined: the number of workers that were not planned.
        data: each worker's dataset summary (`degan.data.dataset_summary`).
        contents: the digests of each worker's data by content, where it has recorded them.
        attacks: the findings of privacy attacks on the run.
        privacy: the content of privacy.json, which states what the noise guarantees.
        students: the final results of each student of a one-shot run.
        verdicts, confusions: each worker's verdict and confusion matrix.
        polled: None unless the records were polled from other machines.
        files: the names of the files with the run's settings and records.
        log: the last lines of the launcher's log.
        newest, nearest: each worker's newest samples, and its samples paired with their nearest training images.
        unreadable: the number of unreadable lines, by file.
    """

    folder: Path = Path()
    experiment: Experiment | None = None
    settings: str = ""
    plain: dict[str, Any] = field(default_factory=dict)
    environment: dict[str, Any] = field(default_factory=dict)
    hosts: dict[int, dict[str, Any]] = field(default_factory=dict)
    absent: dict[int, str] = field(default_factory=dict)
    joined: int = 0
    shards: Shards | None = None
    data: dict[int, dict[str, Any]] = field(default_factory=dict)
    contents: dict[int, ContentDigests] = field(default_factory=dict)
    attacks: list[AttackFinding] = field(default_factory=list)
    privacy: dict[str, Any] = field(default_factory=dict)
    students: dict[int, dict[str, Any]] = field(default_factory=dict)
    verdicts: dict[int, dict[str, Any]] = field(default_factory=dict)
    confusions: dict[int, dict[str, Any]] = field(default_factory=dict)
    polled: Polled | None = None
    files: list[str] = field(default_factory=list)
    log: list[str] = field(default_factory=list)
    sample_grids: list[RunImage] = field(default_factory=list)
    newest: dict[int, RunImage] = field(default_factory=dict)
    nearest: dict[int, RunImage] = field(default_factory=dict)
    sample_grids_left_out: int = 0
    unreadable: dict[str, int] = field(default_factory=dict)

    @property
    def name(self) -> str:
        """The experiment's name, or the folder's."""
        return self.experiment.name if self.experiment else self.folder.resolve().name

    @property
    def argument(self) -> str:
        """The folder as a word of a shell command."""
        return shlex.quote(str(self.folder.resolve()))

    @property
    def mode(self) -> str:
        """The mode's name; "" if it is not known."""
        if self.experiment:
            return str(self.experiment.mode.__struct_config__.tag)
        block = self.plain.get("mode")
        return str(block.get("name", "")) if isinstance(block, dict) else ""

    def name_of(self, worker: int) -> str:
        """As `Experiment.name_of`, also without readable settings."""
        return self.experiment.name_of(worker) if self.experiment else f"worker {worker}"

    @property
    def unit(self) -> str:
        """As `Experiment.unit`, also without readable settings."""
        return self.experiment.unit if self.experiment else "step"

    @property
    def seed(self) -> Any:
        """The seed, if the settings could be read."""
        return self.experiment.seed if self.experiment else self.plain.get("seed")

    @property
    def peers(self) -> list[Any]:
        """The Redis URL, or None, of each worker in the settings; works even if the settings do not load."""
        peers = self.experiment.peers if self.experiment else self.plain.get("peers")
        return peers if isinstance(peers, list) else [None] * min(as_count(peers) or 0, MAX_WORKERS)

    @property
    def size(self) -> int:
        """How many workers the run has."""
        return len(self.peers) + self.joined or len(self.workers)

    @property
    def is_lone(self) -> bool:
        """Whether the run has one worker, to which nobody has ever sent anything."""
        return self.size == 1 and not any(worker.last("received_bytes") for worker in self.workers.values())

    @property
    def seen(self) -> int:
        """The number of workers with records in this folder."""
        return self.size - len(self.absent)

    @property
    def planned_steps(self) -> int | None:
        steps = self.experiment.run.steps if self.experiment else self._raw_run_setting("steps")
        if self.experiment is None or self.experiment.run.budget:
            steps = planned_steps(worker.line for worker in self.workers.values()) or steps
        may_end_early = self.experiment.run.stopping_rules if self.experiment else self._raw_run_setting("patience")
        return choice.last_step(self.folder, steps) if steps and may_end_early else steps

    @property
    def log_every(self) -> int:
        """Steps between two log records of a worker; 0 if it is not known."""
        return self.experiment.run.log_every if self.experiment else self._raw_run_setting("log_every") or 0

    @property
    def shared_settings(self) -> dict[str, Any]:
        """The flattened settings that define a run, such as `{"mode.slack": 2}`, without host-specific settings."""
        if self.experiment is not None:
            return agreed(self.experiment)
        flat = dict(_flatten(self.plain))
        peers = flat.get("peers", 1)
        shared = {key: value for key, value in flat.items() if key not in PRIVATE}
        return {**shared, "peers (how many)": len(peers) if isinstance(peers, list) else peers} if shared else {}

    @property
    def digests(self) -> list[str]:
        """The different digests of the workers' data, sorted."""
        return sorted(set(filter(None, map(self.digest_of, self.data))))

    def digest_of(self, worker: int) -> str:
        """As `DatasetSummary.shown_digest`; "" if no digest of the worker's data depends on its content."""
        record = self.data.get(worker, {})
        if record.get("data") != "own":
            return str(record.get("digest") or "")
        return self.contents[worker].digest if worker in self.contents else ""

    def _raw_run_setting(self, key: str) -> int | None:
        """Read a `run` setting from the raw file, for settings that do not load, such as those of another version."""
        block = self.plain.get("run")
        return as_count(block.get(key)) if isinstance(block, dict) else None


class RunReader:
    """Reads a run folder repeatedly, and each line only once. Not thread-safe."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._feed = RecordFeed(Tail(folder / METRICS))

    def read(self, with_images: bool = True, is_ended: bool = False) -> Run:
        """Read the run's current state. The next call mutates the records of the returned run.

        Args:
            is_ended: whether a truncated last line counts as unreadable; otherwise it may still be completed.

        Raises:
            UsageError: the folder is missing, or has no file of a run.
        """
        run, worker_dirs = self._read_records(is_ended, is_brief=False)
        _read_small_files(run, worker_dirs)
        if with_images:
            run.sample_grids, run.sample_grids_left_out = images.read_sample_grids(
                self.folder / REALS, worker_dirs, MAX_SHOWN_IMAGES
            )
            run.newest = images.newest_by_worker(worker_dirs, images.FAKES_GLOB, MAX_SHOWN_IMAGES)
            run.nearest = images.newest_by_worker(worker_dirs, NEAREST, MAX_SHOWN_IMAGES)
        return run

    def read_latest(self) -> Run:
        """Like `read`, but reads only the settings, the metrics and each worker's last log records.

        Steps, counters, current rates, metrics and symptoms are exact. Curves, events and sums are not.
        """
        return self._read_records(is_ended=False, is_brief=True)[0]

    def _read_records(self, is_ended: bool, is_brief: bool) -> tuple[Run, dict[int, Path]]:
        """Read the settings and the log records; returns the run and its workers' folders."""
        folder = self.folder
        if not folder.is_dir():
            raise UsageError(f"no run folder {folder}")
        worker_dirs = worker_folders(folder)
        stats = {
            index: worker_dir / STATS for index, worker_dir in worker_dirs.items() if (worker_dir / STATS).is_file()
        }
        if not (stats or (folder / SETTINGS).is_file() or (folder / METRICS).is_file()):
            raise UsageError(f"{folder} is not a run folder: it has no {SETTINGS}, {METRICS} or w0/{STATS}")
        run = Run(folder=folder)
        _read_settings(run)

        if self._feed.stats.keys() - stats.keys():
            # Files were removed, so this may be another run.
            self._feed = RecordFeed(Tail(folder / METRICS))
        feed = self._feed
        for index in sorted(stats.keys() - feed.stats.keys()):
            feed.follow(index, Tail(stats[index]))
            if is_brief:
                feed.skip_to_end(index, run.log_every)
        feed.update(is_ended)

        run.joined = _joined(run, worker_dirs)
        configured = range(min(len(run.peers) + run.joined, MAX_WORKERS))
        workers = {index: WorkerRecord(index) for index in configured} | feed.records.workers
        run.workers = dict(sorted(workers.items()))
        run.measures, run.lists = feed.records.measures, feed.records.lists
        run.best_steps, run.details = feed.records.best_steps, feed.records.details
        run.unreadable |= {str(path.relative_to(folder)): count for path, count in feed.unreadable.items()}
        if worker_dirs:
            run.absent = {index: _address(run, index) for index in configured if index not in worker_dirs}
        files = [folder / SETTINGS, folder / METRICS, *stats.values(), folder / ATTACKS]
        run.files = [str(path.relative_to(folder)) for path in files if path.is_file()]
        return run, worker_dirs


def read_run(folder: Path, with_images: bool = True) -> Run:
    """Read a run folder once; see `RunReader.read`."""
    return RunReader(folder).read(with_images, is_ended=True)


def read_latest(folder: Path) -> Run:
    """Read only the newest records of a run folder, once; see `RunReader.glance`."""
    return RunReader(folder).read_latest()


def change_stamp(folder: Path) -> list[tuple[int, int]]:
    """A value that changes with the records, the logs and the images of a run; no file is read."""
    worker_dirs = list(worker_folders(folder).values())
    # An image is renamed into its folder, which changes the folder's mtime.
    return _times_and_sizes([folder, *worker_dirs, *_record_files(folder, worker_dirs)])


def last_write_s(folder: Path) -> float:
    """When a run last wrote a record or a line of a log, in seconds since 1970."""
    written = _record_files(folder, list(worker_folders(folder).values()))
    return max((changed_ns for changed_ns, _ in _times_and_sizes(written)), default=0) / 1e9


def _record_files(folder: Path, worker_dirs: list[Path]) -> list[Path]:
    return [
        *(folder / name for name in (SETTINGS, METRICS, LOG, ATTACKS)),
        *(worker_dir / STATS for worker_dir in worker_dirs),
    ]


def _times_and_sizes(paths: list[Path]) -> list[tuple[int, int]]:
    stat_results = []
    for path in paths:
        with contextlib.suppress(OSError):
            stat_results.append(path.stat())
    return [(status.st_mtime_ns, status.st_size) for status in stat_results]


def worker_folders(folder: Path) -> dict[int, Path]:
    """The folders of the workers in a run folder, in ascending order."""
    try:
        names = [name for name in os.listdir(folder) if re.fullmatch(r"w[0-9]{1,6}", name)]
    except OSError:
        return {}
    return dict(sorted((int(name[1:]), folder / name) for name in names if (folder / name).is_dir()))


def former_folders(folder: Path) -> list[Path]:
    """The folders of the workers that were removed from a run."""
    return [home for aside in sorted(folder.glob(f"{FORMER}/*")) for home in worker_folders(aside).values()]


def recorded_classes(run: Path, home: Path, classes: int) -> tuple[str, ...]:
    """The class names in the records of a run or its worker; empty unless there are exactly `classes`."""
    for path in (home / DATA, run / SHARDS):
        names = read_object(path).get("classes")
        if isinstance(names, list) and len(names) == classes:
            return tuple(map(str, names))
    return ()


def log_tail(folder: Path, lines: int = MAX_LOG_LINES) -> list[str]:
    """The last lines of the log in a folder, with passwords removed."""
    text = last_bytes(folder / LOG, lines)[1][-MAX_LOG_BYTES:].decode("utf-8", "replace")
    return without_passwords(text).splitlines()[-lines:]


def check_single_run(folder: Path) -> None:
    """Refuse a folder that contains several runs instead of being one.

    Raises:
        UsageError: the message shows how to name the runs in the folder.
    """
    try:
        inside = sorted(path.parent for path in folder.glob(f"*/{SETTINGS}"))
    except OSError:
        inside = []
    if inside and not (folder / SETTINGS).exists() and not any(folder.glob(f"w*/{STATS}")):
        raise UsageError(f"{folder} is not a run folder but holds {len(inside)}; name them: {folder}/*")


def _read_small_files(run: Run, worker_dirs: Mapping[int, Path]) -> None:
    """Read everything except the settings, statistics, metrics and images into `run`."""
    run.environment = read_object(run.folder / ENVIRONMENT)
    run.hosts = _read_per_worker(worker_dirs, ENVIRONMENT)
    run.data = _read_per_worker(worker_dirs, DATA)
    run.contents = {index: found for index, home in worker_dirs.items() if (found := content_digests.read(home))}
    run.shards = read_shards(run.folder, run.data)
    run.attacks, damaged = read_findings(run.folder)
    if damaged:
        run.unreadable[ATTACKS] = damaged
    run.privacy = read_object(run.folder / PRIVACY)
    run.students = _read_per_worker(worker_dirs, STUDENT)
    run.verdicts = _read_per_worker(worker_dirs, VERDICT)
    run.polled = polled.read(run.folder)
    run.confusions = _read_per_worker(worker_dirs, CONFUSION)
    run.log = log_tail(run.folder)


def _read_per_worker(worker_dirs: Mapping[int, Path], name: str) -> dict[int, Line]:
    return {index: record for index, worker_dir in worker_dirs.items() if (record := read_object(worker_dir / name))}


def _read_settings(run: Run) -> None:
    path = run.folder / SETTINGS
    if not path.is_file():
        return
    try:
        text = path.read_bytes().decode("utf-8", errors="replace")
    except OSError:
        text = ""
    # Reports are shared, so they must not contain the passwords of Redis URLs.
    run.settings = without_passwords(text)
    try:
        parsed = parse(text)
        run.plain = parsed if isinstance(parsed, dict) else {}
        run.experiment = build(run.plain, is_start=False)
        run.evaluates_once = run.experiment.evaluates_once
    except UsageError:
        run.unreadable[SETTINGS] = 1


def _joined(run: Run, worker_dirs: Mapping[int, Path]) -> int:
    """How many workers that were not planned have got a number."""
    if run.experiment is None or run.experiment.bus.max_workers is None:
        return 0
    lists = (read_object(home / DIRECTORY).get("newcomers") for home in worker_dirs.values())
    return max((len(one) for one in lists if isinstance(one, list)), default=0)


def _address(run: Run, worker: int) -> str:
    """The name of a worker's seat, and the host and the port of its Redis; "" if the settings have none."""
    try:
        parts = urlsplit(str(run.peers[worker] or ""))
        host = f"[{parts.hostname}]" if ":" in (parts.hostname or "") else parts.hostname
        seat = f"{parts.fragment} at " if parts.fragment else ""
        return f"{seat}{host}:{parts.port or 6379}" if host else ""
    except ValueError, IndexError:
        return ""


def _flatten(block: dict[str, Any], path: str = "") -> list[tuple[str, Any]]:
    items = []
    for key, value in block.items():
        inner = f"{path}.{key}" if path else str(key)
        items += _flatten(value, inner) if isinstance(value, dict) else [(inner, value)]
    return items


def read_shards(folder: Path, records: Mapping[int, dict[str, Any]]) -> Shards | None:
    """The class counts of the shards. With the split `own`, each worker's row comes from its own record."""
    data = read_object(folder / SHARDS)
    classes, counts = data.get("classes"), data.get("counts")
    if not isinstance(classes, list) or not isinstance(counts, list) or not classes or not counts:
        return None
    rows = [[as_finite(value) or 0.0 for value in row] if isinstance(row, list) else [] for row in counts]
    for index, record in records.items():
        is_missing = index < len(rows) and not rows[index]
        if is_missing and record.get("classes") == classes and isinstance(record.get("train"), list):
            rows[index] = [as_finite(value) or 0.0 for value in record["train"]]
    if not any(rows) or any(len(row) not in (0, len(classes)) for row in rows):
        return None
    return Shards([str(name) for name in classes], rows)
