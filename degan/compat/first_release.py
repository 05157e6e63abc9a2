"""Reads folders and label lists as the first release did, so that the splits and digests of its runs do not change.

In that release, several folders with images were always the classes, whatever a list said, and the first column with a
recognised header held the labels.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from degan.data.data_set import DataSet
from degan.data.dataset_summary import LeftOut
from degan.data.folder import released_rules, tables
from degan.data.folder.label_lists import (
    MISSING,
    SINGLE_CLASS,
    STYLEGAN_FILE,
    STYLEGAN_FOLDER,
    Lists,
    group_by_label,
    parse_stylegan,
)
from degan.data.folder.reading import FIRST, WITHOUT_PROFILES
from degan.data.folder.tree import Folder, ImageFile, has_file_suffix
from degan.data.history import History, Rules
from degan.data.names import normal, shown
from degan.errors import DataError, UsageError
from degan.utils import text_files

_UNUSED = "list of labels beside class folders"
_LIST_NAMES = (STYLEGAN_FILE, "metadata.csv", "metadata.jsonl", "labels.csv")


def recover_history(build: Callable[..., DataSet], digest: str, started_ns: int) -> History | None:
    """Reconstruct the history of a first-release run, which kept none, from the files that reproduce its digest.

    Args:
        build: builds the folder's dataset from a history, the rules, a filter of the files and the decoding version.
    """
    existed: list[Callable[[ImageFile], bool]] = [
        lambda file: True,
        lambda file: file.ctime_ns <= started_ns,
        lambda file: file.mtime_ns <= started_ns,
    ]
    attempts = [(rules, one, WITHOUT_PROFILES) for one in existed for rules in (Rules.FIRST_LISTS, Rules.WITHOUT_LISTS)]
    # The last attempt is for a later run whose history was removed.
    for attempt in (*attempts, (Rules.GUESSED, None, FIRST)):
        with contextlib.suppress(UsageError):
            candidate = build(None, *attempt).history
            if candidate is not None and candidate.digests[-1] == digest:
                return candidate
    return None


def keep_pillow_images(tree: Folder, left_out: LeftOut) -> None:
    """Remove the DICOM and NIfTI files, which the first release did not read."""
    for folder in tree.walk():
        left_out.add("DICOM or NIfTI file", *(file.path for file in folder.files if file.reader is not None))
        folder.files = [file for file in folder.files if file.reader is None]


class FirstReleaseLists(Lists):
    """The label lists below a folder. `left_out` counts what is not used."""

    def __init__(self, tree: Folder, left_out: LeftOut) -> None:
        super().__init__()
        self._tree = tree
        self._left_out = left_out
        self._read: dict[str, dict[str, str]] = {}

    def classes(self, folder: Folder) -> list[Folder]:
        """Group the images below `folder` by their labels in the nearest list; [] if no list labels them.

        Raises:
            DataError: a list is damaged or ambiguous.
            UsageError: a list cannot be read as text.
        """
        subfolders = folder.filled
        if len(subfolders) > 1 and not all(STYLEGAN_FOLDER.fullmatch(inner.name) for inner in subfolders):
            return []
        ancestors = [each for each in self._tree.walk() if f"{folder.path}/".startswith(os.path.join(each.path, ""))]
        for list_folder in reversed(ancestors):
            for path in _lists_in(list_folder):
                if len(subfolders) > 1 and os.path.basename(path).lower() != STYLEGAN_FILE:
                    continue
                if classes := group_by_label(folder, self._labels(path, list_folder)):
                    return classes
        return self.classes(subfolders[0]) if len(subfolders) == 1 and not folder.files else []

    def leave_out_unused(self) -> None:
        """Count the lists that label no images as skipped."""
        for folder in self._tree.walk():
            self._left_out.add(_UNUSED, *(path for path in _lists_in(folder) if path not in self.used))

    def _labels(self, path: str, list_folder: Folder) -> dict[str, str]:
        """Return the labels in the list `path` by image path; {} if the file is not a label list."""
        if path in self._read:
            return self._read[path]
        where = f"data.root: {shown(list_folder.root / path)}"
        with list_folder.on_disk(path) as file:
            by_name = _read_labels(file, where)
        if by_name is None:
            return {}
        by_path, missing = _match_images(by_name, list_folder, where)
        if not by_name:
            by_path = {file.path: SINGLE_CLASS for file in list_folder.all_images()}
        if by_path:
            self._read[path] = by_path
            self.used[path] = ["labels"]
            self._left_out.add(MISSING, *missing)
        return by_path


def _lists_in(folder: Folder) -> list[str]:
    return [path for path in folder.lists if os.path.basename(path).lower() in _LIST_NAMES]


def _read_labels(path: Path, where: str) -> dict[str, str] | None:
    """Return the labels by image name; {} if the images have no labels; None if the file is not a label list.

    Raises:
        DataError: the file is damaged, or gives an image two labels.
        UsageError: the file cannot be read as text.
    """
    content = text_files.read(path, where)
    is_json = path.suffix.lower() == ".json"
    pairs = parse_stylegan(content, where) if is_json else _table_pairs(tables.raw_rows(content, path, where))
    if pairs is None:
        return None
    labels: dict[str, str] = {}
    for name, label in pairs:
        name, label = str(name).strip().replace("\\", "/").removeprefix("./"), shown(str(label).strip())
        if labels.setdefault(name, label) != label:
            raise DataError(f"{where} gives {shown(name)} two labels, {labels[name]} and {label}; remove one of them")
    return labels


def _match_images(labels: dict[str, str], folder: Folder, where: str) -> tuple[dict[str, str], list[str]]:
    """Return the labels by the paths of the images below `folder`, and the names that match no image.

    A list may omit an image's suffix and, if the name is unique, its parent folders.

    Raises:
        DataError: a name matches several images.
    """
    start = len(folder.path) + 1 if folder.path else 0
    by_name: dict[bytes, list[str]] = {}
    for file in folder.all_images():
        parts = file.path[start:].split("/")
        names = {"/".join(parts[depth:]) for depth in range(len(parts))}
        for name in names | {os.path.splitext(name)[0] for name in names}:
            by_name.setdefault(normal(name), []).append(file.path)
    by_path = {}
    missing = []
    for name, label in labels.items():
        paths = by_name.get(normal(name)) or by_name.get(normal(os.path.splitext(name)[0]), [])
        exact = [path for path in paths if normal(path[start:]) == normal(name)]
        if len(paths) > 1 and not exact:
            raise DataError(
                f"{where}: {shown(name)} matches both {shown(paths[0])} and {shown(paths[1])}; write the full path in "
                "the list"
            )
        if paths:
            by_path[(exact or paths)[0]] = label
        else:
            missing.append(name)
    return by_path, missing


def _table_pairs(rows: list[list[Any]]) -> list[tuple[str, Any]] | None:
    """Return a table's (name, label) pairs; None if it has no rows, or lacks either column."""
    rows = list(itertools.dropwhile(lambda row: len(row) == 1, rows))  # title lines above the table
    if not rows:
        return None
    titles = [re.sub("[^a-z]", "", str(title).lower()) for title in rows[0]]
    known_titles = released_rules.FILE_HEADERS, released_rules.LABEL_HEADERS
    file, label = (next((titles.index(name) for name in names if name in titles), None) for names in known_titles)
    if (file is None or label is None) and len(rows[0]) == 2 and has_file_suffix(str(rows[0][0])):
        return [(row[0], row[1]) for row in rows if len(row) == 2]
    if file is None or label is None:
        return None
    complete_rows = [
        row for row in rows[1:] if len(row) > max(file, label) and {None, ""}.isdisjoint((row[file], row[label]))
    ]
    return [(row[file], row[label]) for row in complete_rows] or None
