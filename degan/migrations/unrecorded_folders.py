"""Reconstructs the history of a run of 0.1 on an image folder. That release stored only a digest, or only the classes.

It read only the formats of Pillow, knew no masks, patients or copies, and held out a tenth of each class by the files'
names. Its classes were the folders; later builds also read label lists. The stored digest shows which files and which
labels a run has used.
"""

import contextlib
import itertools
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from degan.data import history
from degan.data.base import sha256_of
from degan.data.data_set import DIGEST_DIGITS
from degan.data.dataset_summary import LeftOut
from degan.data.extras import HEIC_SUFFIXES
from degan.data.folder import layout, parts
from degan.data.folder.check import ImageScanner
from degan.data.folder.image_format import ImageFormat, ranges_of
from degan.data.folder.outputs import Outputs
from degan.data.folder.reading import Reading
from degan.data.folder.tree import ImageFile, read_tree
from degan.data.guesses import Guesses
from degan.data.history import Binding, History, SampleRecord, short_hash
from degan.data.holdout import hold_out
from degan.data.pixels import COLOUR
from degan.errors import UsageError
from degan.settings.schema.data import FOLDER, NONE, Data, RunData
from degan.utils.structs import read_json_or_none

_READING = Reading(applies_profiles=False)


class _Shards(msgspec.Struct):
    classes: tuple[str, ...]


def own_history(root: Path, formats: Sequence[ImageFormat], data: Data) -> History | None:
    """Return the history of a run that has trained without one; None for a new run, and if the data has changed."""
    if not isinstance(data, RunData) or not data.history or data.is_external:
        return None
    if worker_dir := history.worker_folder(data.history, data):
        return recover(root, formats, worker_dir)

    run = history.run_of(Path(data.history))
    workers = "w[0-9]*" if run == Path(data.history) else Path(data.history).name
    # The organiser of a study has a model, and has read no data.
    if (run / "sites.json").exists() or not any(run.glob(f"{workers}/checkpoints/[0-9]*")):
        return None
    shards = read_json_or_none(run / "shards.json", _Shards)
    with contextlib.suppress(UsageError):
        if shards and (found := _read(root, formats, FOLDER, lambda file: True, Outputs())).classes == shards.classes:
            return found
    return None


def ancestor_of(root: Path, data: Data) -> Path | None:
    """Return the worker's folder of the `init_from` run, if it has read this root and kept no history."""
    worker_dir = None if data.is_external else history.worker_folder(history.ancestor_folder(data), data)
    if worker_dir is None or (worker_dir / history.FILE).exists():
        return None
    summary = history.read_summary(worker_dir)
    if summary is None or summary.data != data.name or Path(summary.root).resolve() != root.resolve():
        return None
    return worker_dir


def recover(root: Path, formats: Sequence[ImageFormat], worker_dir: Path) -> History | None:
    """Return the history that has the digest in a worker's summary; None if no choice of the files gives it."""
    if (summary := history.read_summary(worker_dir)) is None:
        return None
    started_ns = (worker_dir / history.SUMMARY).stat().st_mtime_ns
    filters: list[Callable[[ImageFile], bool]] = [
        lambda file: True,
        lambda file: file.ctime_ns <= started_ns,
        lambda file: file.mtime_ns <= started_ns,
    ]
    # It has trained on the grids of other runs, but its own may be in the folder by now.
    for existed, label_column, outputs in itertools.product(filters, (FOLDER, None), (Outputs(), None)):
        with contextlib.suppress(UsageError):
            if (found := _read(root, formats, label_column, existed, outputs)).digests == (summary.digest,):
                return found
    return None


def _read(
    root: Path,
    formats: Sequence[ImageFormat],
    label_column: str | None,
    existed: Callable[[ImageFile], bool],
    outputs: Outputs | None,
) -> History:
    """Read the files that `existed` selects as 0.1 did. Raises UsageError."""
    tree = read_tree(root, formats, LeftOut(), outputs=outputs)
    scanner = ImageScanner(root, tree.all_images(), _READING)
    unread = {file for file in tree.all_images() if file.reader or file.path.lower().endswith(tuple(HEIC_SUFFIXES))}
    tree.remove(unread | set(itertools.filterfalse(existed, tree.all_images())))

    data = Data("folder", label_column=label_column, masks=(), part_column=NONE, group_by=NONE)
    labelled = parts.label(layout.find(tree, LeftOut(), data, Guesses()), data, LeftOut())
    records = labelled.records
    if labelled.is_test is None:
        is_test = hold_out([one.label for one in records], [one.key for one in records], [None] * len(records))
    else:
        is_test = [labelled.is_test[one.file.path] for one in records]

    files = scanner.check([one.file for one in records])
    splits = [[one for one, part in zip(records, is_test, strict=True) if part == wanted] for wanted in (False, True)]
    digest = sha256_of([b"\0part\0" + parts.digest_input(split, labelled.names, files) for split in splits])
    return History(
        digests=(digest[:DIGEST_DIGITS],),
        classes=labelled.names,
        channels=3 if any(metadata.kind == COLOUR for metadata in files.values()) else 1,
        scales=ranges_of(files.values()).scales(),
        entries=[
            SampleRecord(short_hash(one.key), files[one.file].digest, one.label, part)
            for one, part in zip(records, is_test, strict=True)
        ],
        decoding=_READING,
        binding=Binding(skipped=sorted(short_hash(file.key) for file in unread)),
    )
