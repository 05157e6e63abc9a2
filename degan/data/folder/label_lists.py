"""Label lists: files that give each image its label, patient and split. Their labels take precedence over folders.

| file | content |
| --- | --- |
| `labels` or `metadata` as `.csv`, `.tsv`, `.xlsx`, `.jsonl` or `.parquet`, or `data.label_file` | see `tables` |
| `dataset.json` of StyleGAN's dataset_tool | `{"labels": [["00000/img00000000.png", 6], ...]}`, or `{"labels": null}` |

A list is next to its images, or in a parent folder. A row names an image, or a folder and thus all images in it.
Settings name the columns. By default the headers `label`, `split` and `patient_id` are used; failing that,
`conventions` guesses, with a warning. Ambiguous information is ignored with a warning, unless a setting requires it.
"""

import os
import re
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from degan.data.dataset_summary import LeftOut, Unsettled
from degan.data.declared import count_declared
from degan.data.folder import conventions, split_column, tables
from degan.data.folder.conventions import (
    DIAGNOSIS_HEADERS,
    LABEL_HEADERS,
    PATIENT_HEADERS,
    role,
)
from degan.data.folder.tables import LabelTable
from degan.data.folder.tree import Columns, Folder, ImageFile, is_parquet_list, stem_of
from degan.data.guesses import Guesses, line
from degan.data.names import few, normal, shown
from degan.data.tables.cells import RECALCULATE, UNCALCULATED
from degan.data.tables.headers import FULL_NAME, code_page_warning, is_inexact, loosely_titled, normalise_header, titled
from degan.errors import DataError, UsageError
from degan.settings.schema.data import FOLDER, NONE, Data
from degan.utils import text_files
from degan.utils.paths import expand, outer_path

MISSING = "label without an image"
UNUSED = "list without labels"
# The class of unlabelled images.
SINGLE_CLASS = "all"
# The name that StyleGAN's dataset_tool gives to a folder.
STYLEGAN_FOLDER = re.compile("[0-9]{5}")
STYLEGAN_FILE = "dataset.json"
# Stands for the path of a list, for the columns of Parquet files and WebDataset shards.
_SHARDS = "the shards"
_ABSOLUTE = re.compile("(?:[A-Za-z]:|~)?/")
_LIST_OF_LABELS = re.compile(r"\[.+,.+\]|.+\|.+")
# These separators also occur in the name of one class, such as ImageNet's "tench, Tinca tinca".
_WEAK_SEPARATOR = re.compile(r"\s*[,;]\s*")
_NOT_USED = "a list is not used, although it may name patients or parts (list it in data.exclude to silence this)"
# For each role of a column: its setting, and the normalised headers that are recognised without it.
_SETTING_KEYS = {"labels": "label_column", "patients": "group_by", "split": "part_column"}
_STANDARD_HEADERS = {"labels": ("label", "labels"), "patients": ("patientid", "patient"), "split": ("split",)}
_MEANINGS = {"labels": "the labels", "patients": "the patient", "split": "the parts"}


class ListColumn(NamedTuple):
    """A column of a label list: the list's path, the column's header, and its values by image path."""

    path: str
    title: str
    values: dict[str, str]


class AmbiguousList(NamedTuple):
    """A list that yields no labels: the error, the folder that it covers, and the header closest to `label`.

    `title` is "" if no column may hold labels, and None if the list has another fault.
    """

    error: UsageError
    place: Folder
    title: str | None = None


class LabelLists:
    """The labels, patients and splits read from the label lists below a folder.

    Args:
        left_out: receives the labels without an image, and the unused lists.
        folders_may_win: whether a Parquet list yields to folders that have the declared classes.

    Attributes:
        used: the roles of each used list, by its path: "labels", "patients" or "split".
        labels, patients, parts: each image's label, patient and split, by image path. A split is "train", "test" or
            "valid".
        guessed_patients: the columns whose headers suggest a patient ID; see `degan.data.folder.patients`.
        others: the unused columns in which a value repeats.
        unclear: the lists whose labels are not used.
        errors: the errors of all skipped lists.
        has_columns: whether the images are rows of shards, whose paths name no folders.

    Raises:
        UsageError: a list lacks what a setting requires.
    """

    def __init__(
        self, tree: Folder, left_out: LeftOut, data: Data, guesses: Guesses, folders_may_win: bool = True
    ) -> None:
        self.used: dict[str, list[str]] = {}
        self.labels: dict[str, str] = {}
        self.patients: dict[str, str] = {}
        self.parts: dict[str, str] = {}
        self.guessed_patients: list[ListColumn] = []
        self.others: list[ListColumn] = []
        self.unclear: list[AmbiguousList] = []
        self.errors: list[UsageError] = []
        self.has_columns = False

        self._folders_may_win = folders_may_win
        self._data = data
        self._left_out = left_out
        self._guesses = guesses
        self._declared = {*data.class_names, *map(str, data.label_map)}
        self._wants_labels = data.label_column not in (FOLDER, NONE) and data.archives != "classes"
        configured = {"labels": data.label_column, "patients": data.group_by, "split": data.part_column}
        self._named_columns = {
            use: name for use, name in configured.items() if name is not None and name not in (FOLDER, NONE)
        }
        self._has_file_column = False

        if tree.columns is not None:
            self._read_columns(tree, tree.columns)
        lists = self._find_lists(tree)
        optional = {path: place for place, path in lists if data.label_file is None and is_parquet_list(path)}
        for place, path in lists:
            if path not in optional:
                self._read_list(place, path)
        self._read_parquet_lists(tree, optional)
        left_out.add(UNUSED, *(path for _, path in lists if path not in self.used))

        if data.label_column == NONE:
            self.labels = {file.path: SINGLE_CLASS for file in tree.all_images()}
        for key, name, is_found in (
            ("label_column", self._named_columns.get("labels"), self.labels),
            ("part_column", self._named_columns.get("split"), self.parts),
            ("file_column", data.file_column, self._has_file_column),
        ):
            if name is not None and not is_found:
                raise DataError(
                    f"data.{key}: {name!r} needs a label list with this column, but {tree} has none; name the list "
                    f"labels.csv, set data.label_file to it, or set data.{key}: null"
                )

    def classes(self, folder: Folder) -> list[Folder]:
        """Group the images below `folder` into one folder per label; [] if no list labels them."""
        classes = group_by_label(folder, self.labels)
        return [] if conventions.repeats_folders(classes, folder) else classes

    def is_used(self, root: Path, path: str) -> bool:
        """Whether a file is a used list, however `data.label_file` spells its path."""
        return any(os.path.abspath(root / path) == os.path.abspath(root / one) for one in self.used)

    def _read_list(self, place: Folder, path: str) -> None:
        try:
            if os.path.basename(path).lower() == STYLEGAN_FILE:
                self._read_stylegan(place, path)
            else:
                self._read_table(place, path)
        except UsageError as error:
            if self._named_columns.keys() - {"patients"} or self._data.label_file or self._data.file_column:
                raise
            self._skip_list(AmbiguousList(error, place))

    def _read_parquet_lists(self, tree: Folder, places: dict[str, Folder]) -> None:
        """Read the Parquet lists that no setting names. They yield to other labels, and may be unusable."""
        labelled = set(self.labels)
        count = len(self.unclear)
        prefers_folders = bool(places) and self._are_folders_declared(tree)
        for path, place in places.items():
            images = [file.path for file in place.all_images()]
            if labelled.intersection(images):
                self._guesses.warn(
                    f"{shown(path)} is not used, because its images have other labels; name it in data.label_file, "
                    "or add it to data.exclude"
                )
                continue
            if prefers_folders:
                self._guesses.warn(
                    f"{shown(path)} is not used, because the folders have the declared classes; name it in "
                    "data.label_file, or add it to data.exclude"
                )
                continue
            self._read_list(place, path)
            folders = [one.name for one in place.filled if not role(one.name)]
            if len(folders) > 1 and self._data.label_column is None and self.classes(place):
                self._guesses.warn(
                    f"the labels come from {shown(path)}, not from the folders ({few(folders)}); set "
                    "data.label_column to its column, or to folder"
                )
        for ambiguous in self.unclear[count:]:
            self._guesses.warn(f"a list is not used: {ambiguous.error}")
        del self.unclear[count:]

    def _are_folders_declared(self, tree: Folder) -> bool:
        """Whether the folders' names match more of the declared classes than the labels of the lists do."""
        if not self._folders_may_win or not self._declared or self._data.label_column is not None:
            return False
        labels = set(LabelLists(tree, LeftOut(), self._data, Guesses(), folders_may_win=False).labels.values())
        is_mapped = not labels.isdisjoint(map(str, self._data.label_map))
        if not labels or is_mapped:
            return False
        folders = {folder.name for folder in tree.walk() if folder is not tree and folder.has_images}
        return count_declared(self._data, folders) > count_declared(self._data, labels)

    def _find_lists(self, tree: Folder) -> list[tuple[Folder, str]]:
        """Return each list, with the folder whose images it names."""
        if self._data.label_file is None:
            return [(place, path) for place in tree.walk() for path in place.lists]
        path = str(expand(self._data.label_file, "data.label_file"))
        if os.path.normpath(path) in tree.members:
            return [(tree, path)]
        if (archive := outer_path(tree.root)).is_file() and (archive.parent / path).exists():
            path = os.path.abspath(archive.parent / path)
        if not (tree.root / path).exists() and os.path.exists(path):
            path = os.path.abspath(path)
        if not (tree.root / path).is_file():
            raise DataError(f"data.label_file: there is no file {shown(tree.root / path)}")
        return [(tree, path)]

    def _read_columns(self, tree: Folder, columns: Columns) -> None:
        """Take the labels that `rows` has chosen, and find the patients and splits among the other columns."""
        self.has_columns = True
        self._has_file_column = self._data.label_file is None
        self.labels |= columns.labels
        if columns.labels and columns.label_title:
            self.used[_SHARDS] = [f"labels (column {shown(columns.label_title)})"]

        rows = [[path, *cells] for path, cells in columns.cells.items()]
        table = LabelTable(f"data.root: {tree}", ["", *columns.titles], rows)
        found = {"patients": self._patient_column(table, None), "split": self._part_column(table, 0)}
        # The shards' names have precedence: a dataset that was split again often keeps its old column.
        if tree.folders and "split" not in self._named_columns:
            del found["split"]
        uses = {use: column for use, column in found.items() if column is not None}
        self._record_rows(table, _SHARDS, tree, [(row, row[:1]) for row in rows], 0, uses)

    def _read_stylegan(self, place: Folder, path: str) -> None:
        # Other tools also write a `dataset.json`, so ignore it if there are class folders.
        has_classes = len(place.filled) > 1 and not all(
            STYLEGAN_FOLDER.fullmatch(inner.name) or role(inner.name) for inner in place.filled
        )
        if has_classes or not self._wants_labels:
            return
        where = f"data.root: {shown(place.root / path)}"
        with place.on_disk(path) as file:
            text = text_files.read(file, where)
        pairs = parse_stylegan(text, where)
        if pairs == []:
            if _has_several_labels(text):
                problem = f"{shown(path)} gives an image several labels, so all labels are dropped"
                self._guesses.require(f"{problem}; for classes, give each image one label", "label_column", NONE)
            self.labels |= {file.path: SINGLE_CLASS for file in place.all_images()}
            self.used[path] = ["labels"]
        elif pairs:
            table = LabelTable(where, ["file", "label"], [[str(name), str(label)] for name, label in pairs])
            self._record_columns(table, path, NameIndex(place), 0, {"labels": 1})

    def _read_table(self, place: Folder, path: str) -> None:
        data = self._data
        where = f"data.root: {shown(place.root / path)}"
        titles = {*conventions.KNOWN_HEADERS, *self._named_columns.values(), *filter(None, [data.file_column])}
        has_labels = data.label_file is not None or os.path.basename(path).lower().startswith("labels")
        index = NameIndex(place)
        try:
            with place.on_disk(path) as file:
                table = tables.read(file, where, titles, self._declared, lambda cell: index.count([cell]) > 0)
        except UsageError as error:
            self._skip_unreadable(error, place, has_labels)
            return

        label_column = None
        file_column = None
        if table is not None:
            self._check_formulas(table)
            label_column = (
                _require_column(table, "label_column", self._named_columns["labels"])
                if "labels" in self._named_columns
                else None
            )
            labels = table.named((*LABEL_HEADERS, *DIAGNOSIS_HEADERS)) if label_column is None else [label_column]
            file_column = self._file_column(table, path, index, labels)
            has_labels |= bool(labels)
        if table is None or file_column is None:
            if has_labels and self._wants_labels:
                raise DataError(
                    f"{where} names none of the images in {place}; give it a column file_name with their paths"
                )
            return

        columns = {
            "patients": self._patient_column(table, label_column),
            "split": self._part_column(table, label_column),
        }
        if self._wants_labels:
            reserved_columns = [file_column, *columns.values()]
            columns["labels"] = (
                self._label_column(table, place, reserved_columns, has_labels) if label_column is None else label_column
            )
        self._warn_of_losses(table, path, columns.get("labels"))
        self._record_columns(
            table, path, index, file_column, {use: column for use, column in columns.items() if column is not None}
        )

    def _check_formulas(self, table: LabelTable) -> None:
        """Refuse formulas without values in a column that is certainly needed, and warn of them in any other."""
        columns = {column for row in table.written for column, cell in enumerate(row) if cell == UNCALCULATED}
        names = filter(None, [*self._named_columns.values(), self._data.file_column])
        needed = {
            column for name in names for column in titled(table.titles, name) or loosely_titled(table.titles, name)
        }
        for column in sorted(columns):
            problem = f"{table.where}, column {shown(table.titles[column])}: {RECALCULATE}"
            is_empty_label = normalise_header(table.titles[column]) in LABEL_HEADERS and not table.named(LABEL_HEADERS)
            if column in needed or (is_empty_label and self._data.label_column is None):
                raise DataError(problem)
            self._guesses.warn(problem.removeprefix("data.root: "))

    def _warn_of_inexact_names(self, table: LabelTable) -> None:
        names = {_SETTING_KEYS[use]: name for use, name in self._named_columns.items()}
        if self._data.file_column:
            names["file_column"] = self._data.file_column
        for key, name in names.items():
            for column in _columns_titled(table, name):
                if is_inexact(name, title := table.titles[column]):
                    self._guesses.warn(f"data.{key}: the column {shown(title)} is read for {name}; {FULL_NAME}")

    def _warn_of_losses(self, table: LabelTable, path: str, label_column: int | None) -> None:
        """Warn of rows that may be comments, and of labels that were merged."""
        if table.comments:
            self._guesses.warn(
                f"rows of {shown(path)} that begin with # are skipped ({few([row[0] for row in table.comments])}); "
                "if they are data, make the file names the first column"
            )
        if table.marked:
            self._guesses.warn(
                f"rows of {shown(path)} that begin with # are read ({few(table.marked)}); "
                "if they are not data, delete them"
            )
        if label_column is None:
            return

        self._warn_of_further_labels(table, path, label_column)
        if table.code_page:
            unconfirmed = [one for one in table.values(label_column) if not one.isascii() and one not in self._declared]
            if unconfirmed:
                self._guesses.warn(f"{shown(path)}: {code_page_warning(table.code_page, unconfirmed)}")
        spellings = defaultdict(set)
        for row, written in zip(table.rows, table.written, strict=True):
            spellings[row[label_column]].add(written[label_column])
        if merged := next((texts for label, texts in spellings.items() if label and len(texts) > 1), None):
            self._guesses.warn(
                f"the labels {few(sorted(merged))} of {shown(path)} are read as one class; "
                "if they differ, list them in data.classes"
            )

    def _warn_of_further_labels(self, table: LabelTable, path: str, column: int) -> None:
        """An image has one class. Say what becomes of its other labels."""
        several = f"{shown(path)} gives an image several labels"
        if table.overlong and column == len(table.titles) - 1:
            text = f"{several} ({few(table.overlong)}), and all but the first are dropped; give each image one label"
            if "labels" not in self._named_columns:
                text = Unsettled(f"{text}; to confirm, write {line('label_column', table.titles[column])}")
            self._guesses.warn(text)
        if listed := _combinations(set(table.values(column))):
            self._guesses.warn(
                f"{several} ({shown(listed[0])}), and each combination is a class; give each image one label"
            )

        stems = [normalise_header(title).rstrip("0123456789") for title in table.titles]
        others = [one for one, stem in enumerate(stems) if one != column and stem == stems[column]]
        others = list(filter(table.values, others))
        if others and "labels" not in self._named_columns:
            problem = f"{several}, and those of {table.listed(others)} are dropped"
            self._guesses.require(problem, "label_column", table.titles[column])

    def _skip_unreadable(self, error: UsageError, place: Folder, has_labels: bool) -> None:
        """Warn of an unreadable list if class folders exist and nothing suggests that it has labels; else raise."""
        if has_labels or len(place.filled) < 2 or self._named_columns or self._data.file_column:
            raise error
        self._guesses.warn(f"{_NOT_USED}: {error}")

    def _skip_list(self, ambiguous: AmbiguousList) -> None:
        """Continue without a list, or without its labels."""
        self.errors.append(ambiguous.error)
        if self._wants_labels:
            self.unclear.append(ambiguous)
        else:
            self._guesses.warn(f"{_NOT_USED}: {ambiguous.error}")

    def _file_column(self, table: LabelTable, path: str, index: NameIndex, labels: Sequence[int]) -> int | None:
        def matches(column: int) -> int:
            return index.count([row[column] for row in table.rows])

        if (name := self._data.file_column) is not None:
            if not _columns_titled(table, name) and not labels:
                return None
            self._has_file_column = True
            return next(filter(matches, [_require_column(table, "file_column", name)]), None)

        columns = conventions.file_columns(table, matches, labels)
        if len(columns) > 1:
            guess = f"several columns of {shown(path)} name images ({table.listed(columns)}), and the first is used"
            self._guesses.note(guess, "file_column", table.titles[columns[0]])
        return next(iter(columns), None)

    def _label_column(
        self, table: LabelTable, place: Folder, reserved_columns: Sequence[int | None], has_labels: bool
    ) -> int | None:
        """Guess the label column if no setting names it."""
        columns = conventions.label_columns(table, reserved_columns, has_labels)
        if len(columns) == 1:
            return columns[0]
        if columns:
            problem = f"several columns that could be the labels ({table.listed(columns)})"
        else:
            problem = f"no labels in its columns ({table.listed()})"
        error = DataError(f"{table.where} has {problem}; name one with data.label_column, or set it to folder or none")
        if not has_labels:
            self._guesses.warn(str(error).removeprefix("data.root: "))
        elif self._data.label_file:
            raise error
        else:
            self._skip_list(AmbiguousList(error, place, table.titles[columns[0]] if columns else ""))
        return None

    def _patient_column(self, table: LabelTable, labels: int | None) -> int | None:
        name = self._data.group_by
        if name in (FOLDER, NONE):
            # The column is then read only to warn of patients in two splits.
            return next((column for column in table.named(_STANDARD_HEADERS["patients"]) if column != labels), None)
        if name is not None and (columns := _columns_titled(table, name)):
            return columns[0]
        if name is not None and normalise_header(name) not in PATIENT_HEADERS:
            return None
        return next((column for column in table.named(PATIENT_HEADERS) if column != labels), None)

    def _part_column(self, table: LabelTable, labels: int | None) -> int | None:
        name = self._data.part_column
        if name is None:
            return split_column.find(table, labels)
        return _require_column(table, "part_column", name) if name != NONE and _columns_titled(table, name) else None

    def _record_columns(
        self, table: LabelTable, path: str, index: NameIndex, file_column: int, columns: dict[str, int]
    ) -> None:
        """Record the columns' values for the images that the column `file_column` names."""
        rows = [row for row in table.rows if row[file_column]]
        row_images = list(zip(rows, index.find([row[file_column] for row in rows], table.where), strict=True))
        self._record_rows(table, path, index.place, row_images, file_column, columns)

    def _record_rows(
        self,
        table: LabelTable,
        path: str,
        place: Folder,
        row_images: Sequence[tuple[list[str], list[str]]],
        file_column: int,
        columns: dict[str, int],
    ) -> None:
        """Record the columns' values, given each row with the paths of its images."""
        self._warn_of_inexact_names(table)
        for use, column in sorted(columns.items()):
            known = {"labels": self.labels, "patients": self.patients, "split": self.parts}[use]
            try:
                parts = split_column.parts_by_value(table, column, self._guesses) if use == "split" else {}
                values = _values_by_image(table, use, column, row_images, known, parts)
                self._use_column(use, ListColumn(path, table.titles[column], values), known)
            except DataError as error:
                if use in self._named_columns or (self._data.label_file and use == "labels"):
                    raise
                self._skip_column(use, error, place)
        if "labels" in columns and self.labels:
            self._left_out.add(
                MISSING, *(row[file_column] for row, paths in row_images if not paths and row[columns["labels"]])
            )

        reserved = (
            file_column,
            *columns.values(),
            *table.named((*LABEL_HEADERS, *DIAGNOSIS_HEADERS, *conventions.SPLIT_HEADERS)),
        )
        for column, title in enumerate(table.titles):
            if title and column not in reserved and self._data.group_by is None:
                values = {image: row[column] for row, paths in row_images if row[column] for image in paths}
                if len(set(values.values())) < len(values):
                    self.others.append(ListColumn(path, title, values))

    def _use_column(self, use: str, column: ListColumn, known: dict[str, str]) -> None:
        title = normalise_header(column.title)
        key = _SETTING_KEYS[use]
        is_guess = title not in _STANDARD_HEADERS[use] and title != normalise_header(self._named_columns.get(use, ""))
        if is_guess and use == "patients":
            self.guessed_patients.append(column)
            self.used.setdefault(column.path, [])
            return
        if is_guess:
            guess = f"the column {shown(column.title)} of {shown(column.path)} is assumed to hold {_MEANINGS[use]}"
            self._guesses.note(guess, key, column.title, f"if not, name another, or write {line(key, NONE)}")
        known |= column.values
        if use == "patients" and self._data.group_by in (FOLDER, NONE):
            return
        self.used.setdefault(column.path, []).append(use if title in ("label", "split") else format_use(use, column))

    def _skip_column(self, use: str, error: DataError, place: Folder) -> None:
        if use == "labels":
            # If two lists disagree, trust neither.
            for file in place.all_images():
                self.labels.pop(file.path, None)
            self._skip_list(AmbiguousList(error, place))
        elif use == "split":
            self._guesses.require(f"a column of parts is not used ({error})", "part_column", NONE)
        elif self._data.group_by is None and self._data.needs_patients:
            problem = f"a column of patients is not used, so a patient may be in two parts ({error})"
            self._guesses.require(problem, "group_by", NONE)


def format_use(use: str, column: ListColumn) -> str:
    """Format an entry of `LabelLists.used`."""
    return f"{use} (column {shown(column.title)})"


class NameIndex:
    """Looks up the images below a folder by the names that a list may use.

    A name may omit its suffix, parent folders and leading zeros, and may differ in case, as long as it matches only one
    image.
    """

    def __init__(self, place: Folder) -> None:
        self.place = place
        start = len(place.path) + 1 if place.path else 0
        self._exact: dict[bytes, str] = {}
        self._full_stems: set[bytes] = set()
        self._files: dict[bytes, list[str]] = defaultdict(list)
        self._folders: dict[bytes, list[Folder]] = defaultdict(list)
        for folder in place.walk():
            for name in _path_suffixes(folder.path[start:]) if folder is not place else ():
                self._folders[_lookup_key(name)].append(folder)
            for file in folder.files:
                self._exact[normal(file.path[start:])] = file.path
                self._full_stems.add(_lookup_key(stem_of(file.path[start:])))
                for key in {
                    _lookup_key(one) for name in _path_suffixes(file.path[start:]) for one in (name, stem_of(name))
                }:
                    self._files[key].append(file.path)

    def count(self, names: list[str]) -> int:
        """Count the distinct names that match an image or a folder."""
        distinct = set(self._make_relative(names)) - {""}
        return sum(bool(self._images(name) or _lookup_key(name) in self._folders) for name in distinct)

    def find(self, names: list[str], where: str) -> list[list[str]]:
        """Return, for each name, the path of its image or the paths of its folder's images; [] if nothing matches.

        Raises:
            DataError: a name matches several images or folders.
        """
        matches = []
        for name in self._make_relative(names):
            images = self._images(name)
            folders = [] if images else self._folders.get(_lookup_key(name), [])
            if len(paths := images or [folder.path for folder in folders]) > 1:
                raise DataError(
                    f"{where}: {shown(name)} matches both {shown(paths[0])} and {shown(paths[1])}; write the full "
                    "path in the list"
                )
            matches.append(images or [file.path for folder in folders for file in folder.all_images()])
        return matches

    def _images(self, name: str) -> list[str]:
        if exact := self._exact.get(normal(name)):
            return [exact]
        return self._files.get(_lookup_key(name)) or self._files.get(_lookup_key(stem_of(name)), [])

    def _make_relative(self, names: list[str]) -> list[str]:
        """Normalise the names to `/`, and strip parent folders that come from another machine."""
        names = [name.replace("\\", "/").removeprefix("./").rstrip("/") for name in names]
        are_foreign = any("/" in name for name in names) and not any(map(self._images, names))
        return [
            next((end for end in _path_suffixes(name) if _lookup_key(stem_of(end)) in self._full_stems), name)
            if are_foreign or _ABSOLUTE.match(name)
            else name
            for name in names
        ]


def group_by_label(folder: Folder, labels: dict[str, str]) -> list[Folder]:
    """Group the labelled images below a folder into one folder per label."""
    files: dict[str, list[ImageFile]] = {}
    for file in folder.all_images() if labels else ():
        if file.path in labels:
            files.setdefault(labels[file.path], []).append(file)
    return [Folder(folder.root, folder.path, label, files[label]) for label in sorted(files, key=_label_sort_key)]


def parse_stylegan(text: str, where: str) -> list[tuple[str, Any]] | None:
    """Parse the pairs of a `dataset.json`; [] if its labels are not classes; None if it is not a label list.

    Raises:
        DataError: the file is damaged.
    """
    try:
        content = msgspec.json.decode(text)
        if not isinstance(content, dict) or "labels" not in content:
            return None
        labels = content["labels"] or []
        pairs = [(name, label) for name, label in (labels.items() if isinstance(labels, dict) else labels)]
    except (ValueError, TypeError) as error:  # msgspec's errors are ValueErrors
        raise DataError(f"{where} is not a label list ({shown(str(error))}); correct it, or move it away") from None
    return pairs if all(isinstance(label, int | str) for _, label in pairs) else []


def _combinations(labels: set[str]) -> list[str]:
    """The labels that join several: by their form, or because one of their parts is also a label alone."""
    combined = []
    for label in sorted(labels):
        parts = _WEAK_SEPARATOR.split(label)
        if _LIST_OF_LABELS.fullmatch(label) or (len(parts) > 1 and not labels.isdisjoint(parts)):
            combined.append(label)
    return combined


def _has_several_labels(text: str) -> bool:
    """Whether a valid `dataset.json` has lists of labels. Fractions are measurements, such as a camera's pose."""
    labels = msgspec.json.decode(text)["labels"] or []
    pairs = labels.items() if isinstance(labels, dict) else labels
    values = [value for _, label in pairs if isinstance(label, list) for value in label]
    return bool(values) and not any(isinstance(value, float) and not value.is_integer() for value in values)


def _columns_titled(table: LabelTable, name: str) -> list[int]:
    """Return the column with exactly this header, or else the non-empty ones that match up to spelling."""
    columns = titled(table.titles, name)
    if table.titles.count(name) == 1:
        return columns
    return list(filter(table.values, columns)) or loosely_titled(table.titles, name, table.values)


def _require_column(table: LabelTable, key: str, name: str) -> int:
    """Return the column that `data.<key>` names. Raises UsageError unless exactly one matches."""
    columns = _columns_titled(table, name)
    if len(columns) != 1:
        problem = f"no column {name!r}; set data.{key} to one of {table.listed()}"
        if columns:
            problem = f"several columns {name!r}; give them distinct titles"
        raise DataError(f"{table.where} has {problem}")
    return columns[0]


def _values_by_image(
    table: LabelTable,
    use: str,
    column: int,
    rows: Sequence[tuple[list[str], list[str]]],
    known: dict[str, str],
    parts: dict[str, str],
) -> dict[str, str]:
    """Return each image's value in a column, by image path.

    Args:
        rows: each row with the paths of its images.
        known: the values from other lists.
        parts: the part that each value of a split column means.

    Raises:
        DataError: an image has two values.
    """
    values: dict[str, str] = {}
    for row, paths in rows:
        value = parts.get(row[column], "") if use == "split" else _normalise_cell(use, row[column])
        for image in paths if value else ():
            if (other := values.setdefault(image, known.get(image, value))) != value:
                what = {"split": "parts"}.get(use, use)
                raise DataError(
                    f"{table.where} gives {shown(image)} two {what}, {other} and {value}; remove one of them"
                )
    return values


def _normalise_cell(use: str, cell: str) -> str:
    """Normalise a cell as a label or a patient ID."""
    return _lookup_key(cell).decode(errors="replace") if use == "patients" and cell else shown(cell)


def _path_suffixes(path: str) -> list[str]:
    """Return a path, and all its suffixes without leading folders."""
    names = path.split("/")
    return ["/".join(names[depth:]) for depth in range(len(names))]


def _lookup_key(name: str) -> bytes:
    """Normalise what a spreadsheet or Windows may change in a name: case and leading zeros."""
    return normal((name.lstrip("0") or "0") if name.isdecimal() else name.casefold())


def _label_sort_key(label: str) -> tuple[int, bytes]:
    """Return the sort key for labels: numbers in numeric order, then words."""
    return (int(label), b"") if re.fullmatch("[0-9]{1,9}", label) else (10**9, normal(label))
