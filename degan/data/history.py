"""A run's record of its samples, which lets it resume after the data has grown.

`wN/samples.json` holds each sample's name hash, content digest, label and split; it holds no names and no header
fields. A resumed run finds its samples again by name, or by content if files were renamed.
"""

import hashlib
import re
from collections import defaultdict
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from degan.data.dataset_summary import DatasetSummary
from degan.data.folder.reading import DEFAULT, Reading
from degan.data.formats import Formats
from degan.data.pixels import Scale
from degan.errors import DataError
from degan.migrations import histories
from degan.settings.schema.data import Data, Own, RunData
from degan.utils.paths import expand
from degan.utils.structs import read_json_or_none

FILE = "samples.json"
SUMMARY = "data.json"


class SampleRecord(NamedTuple):
    """One sample: the hash of its name (`short_hash`), the digest of its content, its label, and its split."""

    name: str
    content: str
    label: int
    is_test: bool


class Binding(msgspec.Struct, frozen=True, kw_only=True):
    """Marks entries that today's reader may not reproduce, and that take precedence (`degan.data.folder.recorded`).

    Attributes:
        binds_samples: whether the selection of the samples and their labels are fixed, besides classes and splits.
        skipped: the name hashes of some files that the run has left out.
    """

    binds_samples: bool = True
    skipped: list[str] = []


class History(msgspec.Struct, frozen=True, kw_only=True):
    """A run's data as of its most recent start.

    Attributes:
        digests: the digest of each version of the run's data, oldest first; the last describes `entries`.
        classes, channels, scales, decoding: the values that the networks were trained with.
        inherited: the content digests of the samples that the run's initial weights were trained on.
        removed: samples that were deleted; if they return, they keep their split.
        validation: the content digests of the training entries that `data.validation` holds out.
        pixels: maps a content digest to the digest of the pixels alone, which duplicates in other files share.
        formats: the formats of the images; None for a custom dataset, and if they are unknown.
        is_checked: whether every start refuses unsettled data (`degan.data.readiness`) and skips burned-in text.
        binding: None if the reader reproduces the entries.
    """

    digests: tuple[str, ...]
    classes: tuple[str, ...]
    channels: int
    scales: dict[str, Scale]
    entries: list[SampleRecord]
    removed: list[SampleRecord] = []
    validation: list[str] = []
    inherited: list[str] = []
    pixels: dict[str, str] = {}
    formats: Formats | None = None
    decoding: Reading = DEFAULT
    is_checked: bool = False
    binding: Binding | None = None

    @property
    def trained(self) -> set[str]:
        """The content and pixel digests of all samples that the weights were trained on, including in earlier runs."""
        digests = {entry.content for entry in (*self.entries, *self.removed) if not entry.is_test}
        digests -= set(self.validation)
        return digests.union(self.inherited, (self.pixels[content] for content in digests if content in self.pixels))

    @property
    def used(self) -> set[str]:
        """`trained`, plus the validation samples, on which the best round was chosen."""
        validated = [*self.validation, *(self.pixels[one] for one in self.validation if one in self.pixels)]
        return self.trained.union(validated)

    @property
    def distinct_share(self) -> float:
        """The share of the training samples that remains if each image counts once."""
        held_out = set(self.validation)
        contents = [entry.content for entry in self.entries if not entry.is_test and entry.content not in held_out]
        return len({self.pixels.get(content, content) for content in contents}) / max(1, len(contents))

    def known_as(self, contents: Sequence[str], known: Collection[str]) -> list[str]:
        """Return `contents`, substituting the pixel digest for each sample that is in `known` only by its pixels."""
        return [self.pixels[one] if one not in known and self.pixels.get(one) in known else one for one in contents]

    def training_contents(self, count: int) -> list[str]:
        """Return the digest of each of the `count` training samples; the slices of a volume in an archive share one."""
        contents = [entry.content for entry in self.entries if not entry.is_test]
        return [content for content in contents for _ in range(count // len(contents))]


class Matches(NamedTuple):
    """Each sample's earlier entry, None for a new one; and the number of earlier samples whose content has changed."""

    entries: list[SampleRecord | None]
    altered: int = 0


def short_hash(name: bytes) -> str:
    """Return the first 16 hex digits of the SHA-256, to store instead of a name or content."""
    return hashlib.sha256(name).hexdigest()[:16]


def load_for_run(data: Data) -> History | None:
    """Return the history of the run on this data; None for a new run. Raises DataError if the file is damaged."""
    worker_dir = worker_folder(data.history, data) if isinstance(data, RunData) else None
    return None if worker_dir is None else load_for_worker(worker_dir)


def last_digest(data: Data) -> str | None:
    """Return the digest of the data at the run's last start; None for a new run."""
    summary = last_summary(data)
    return None if summary is None else summary.digest


def last_summary(data: Data) -> DatasetSummary | None:
    """Return the summary of the data at the run's last start; None for a new run."""
    worker_dir = worker_folder(data.history, data) if isinstance(data, RunData) else None
    return None if worker_dir is None else read_summary(worker_dir)


def has_trained(data: Data) -> bool:
    """Whether the run on this data has a checkpoint."""
    if not isinstance(data, RunData) or not data.history:
        return False
    folder = Path(data.history) if isinstance(data.split, Own) else run_of(Path(data.history))
    return any(folder.glob("checkpoints/[0-9]*")) or any(folder.glob("w[0-9]*/checkpoints/[0-9]*"))


def load_for_worker(home: Path) -> History | None:
    """Return the history in a worker's folder, if any. Raises like `load_for_run`."""
    file = home / FILE
    try:
        return msgspec.json.decode(histories.upgrade(file), type=History)
    except FileNotFoundError, NotADirectoryError:
        return None
    except (OSError, msgspec.MsgspecError) as error:
        raise DataError(
            f"{file}, the list of the run's test images, cannot be read ({error}); restore it, or remove it if the "
            "data has not changed since the first start"
        ) from None


def load_for_ancestor(data: Data) -> History | None:
    """Return the history of the `init_from` run, if any. Raises like `load_for_run`."""
    worker_dir = worker_folder(ancestor_folder(data), data)
    return None if worker_dir is None else load_for_worker(worker_dir)


def inherited_digests(data: Data, before: History | None) -> list[str]:
    """Return the content digests that the initial weights were trained on, at any worker. Raises like `load_for_run`.

    Args:
        before: the run's own history, which already records these digests.
    """
    if before is not None or data.is_external or not (folder := ancestor_folder(data)):
        return [] if before is None or data.is_external else before.inherited
    worker_dirs = (Path(folder), *run_of(Path(folder)).glob("w[0-9]*"))
    return sorted(
        {content for worker_dir in worker_dirs if (one := load_for_worker(worker_dir)) for content in one.trained}
    )


def match(history: History | None, names: Sequence[str], contents: Sequence[str]) -> Matches:
    """Match the current samples, given by hashed name and content digest, with the earlier ones."""
    if history is None:
        return Matches([None] * len(names))
    by_name = {entry.name: entry for entry in history.entries}
    entries: list[SampleRecord | None] = []
    for name, content in zip(names, contents, strict=True):
        entries.append(by_name.pop(name) if name in by_name and by_name[name].content == content else None)

    by_content = defaultdict(list)
    for entry in by_name.values():
        by_content[entry.content].append(entry)
    for number, content in enumerate(contents):
        if entries[number] is None and by_content.get(content):
            entries[number] = entry = by_content[content].pop()
            del by_name[entry.name]
    removed = {entry.content: entry for entry in history.removed}
    entries = [entry or removed.get(content) for entry, content in zip(entries, contents, strict=True)]
    return Matches(entries, sum(entry is None and name in by_name for name, entry in zip(names, entries, strict=True)))


def update_history(before: History | None, now: History, matches: Matches | None = None) -> tuple[History, str]:
    """Return the new history and a summary of the changes. Earlier digests are kept if the data is compatible.

    It is compatible if the classes are the same, at least half of the samples remain, and no sample has changed its
    content or split. Without `matches`, the entries of `now` are matched.
    """
    if before is None:
        return now, ""
    now = msgspec.structs.replace(now, pixels=before.pixels | now.pixels)
    # The same samples keep their digest, however they are decoded.
    is_unchanged = before.digests[-1] == now.digests[-1] or before.entries == now.entries
    if is_unchanged and before.classes == now.classes:
        return msgspec.structs.replace(now, digests=before.digests, removed=before.removed), ""

    matches = matches or match(before, [one.name for one in now.entries], [one.content for one in now.entries])
    pairs = list(zip(matches.entries, now.entries, strict=True))
    present = set(before.entries)
    kept = [(old, new) for old, new in pairs if old is not None and old in present]
    added = [new for old, new in pairs if old not in present]
    tested = sum(new.is_test for new in added)
    removed = len(before.entries) - len(kept) - matches.altered
    moved = sum(old.is_test != new.is_test for old, new in kept)
    counts = {
        f"added ({len(added) - tested:,} training, {tested:,} test)": 0 if matches.altered else len(added),
        "removed": removed,
        "with another label": sum(before.classes[old.label] != now.classes[new.label] for old, new in kept),
        "with other content": matches.altered,
        "moved between training and test": moved,
    }
    changes = [f"{count:,} {'image' if count == 1 else 'images'} {what}" for what, count in counts.items() if count]
    if before.classes != now.classes:
        changes.append("other classes")

    is_continued = before.classes == now.classes and not (matches.altered or moved) and removed <= len(kept)
    digests = before.digests + now.digests if is_continued else now.digests
    contents = {entry.content for entry in now.entries}
    gone = [entry for entry in (*before.removed, *before.entries) if entry.content not in contents]
    return msgspec.structs.replace(now, digests=digests, removed=gone), ", ".join(changes) or "images renamed"


def ancestor_folder(data: Data) -> str:
    """Return the run or worker folder that `init_from` refers to; "" if it is not set."""
    if not isinstance(data, RunData) or not data.ancestor:
        return ""
    path = expand(data.ancestor, "init_from")
    # It may name a checkpoint, wN/checkpoints/STEP, a file in it, or a snapshot.
    above = [folder.parent for folder in path.parents[:2] if folder.name in ("checkpoints", "snapshots")]
    return str(above[0] if above else path)


def run_of(folder: Path) -> Path:
    """Return the run folder, given that folder or one of its workers' folders."""
    return folder.parent if re.fullmatch("w[0-9]+", folder.name) else folder


def worker_folder(folder: str, data: Data) -> Path | None:
    """Return the folder of the worker that read this data: `folder` itself, or the best match inside it."""
    if not folder:
        return None
    path = Path(folder)
    has_site_data = isinstance(data.split, Own)
    # A worker that joins a run on a shared dataset uses the other workers' train/test split.
    if re.fullmatch("w[0-9]+", path.name) and not has_site_data and not _has_trained(path):
        path = path.parent
    worker_dirs = list(filter(_has_trained, [path, *sorted(path.glob("w[0-9]*"))]))
    if has_site_data and data.folder and len(worker_dirs) > 1:
        root = str(expand(data.folder, "data.root"))
        worker_dirs.sort(key=lambda worker_dir: (summary := read_summary(worker_dir)) is None or summary.root != root)
    return worker_dirs[0] if worker_dirs else None


def _has_trained(worker_dir: Path) -> bool:
    return (worker_dir / SUMMARY).is_file() and any(worker_dir.glob("checkpoints/[0-9]*"))


def read_summary(worker_dir: Path) -> DatasetSummary | None:
    return read_json_or_none(worker_dir / SUMMARY, DatasetSummary)
