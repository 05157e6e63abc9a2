"""Builds the tree of samples that carry their own labels: the rows of Parquet files and WebDataset shards.

The tree has one folder per split, and the columns serve as its label list. Labels are not folders, because a class may
be called `train` or `a/b`. An image's path is `SHARD/MEMBER` under all settings. Its key is `SPLIT/LABEL/NAME`, as in
the unpacked folder, so that both have the same order and hold out the same images.
"""

import os
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from degan.data.archives.member import NOT_SCALAR, Member
from degan.data.dataset_summary import UNLISTED, LeftOut
from degan.data.folder.check import SKIP_UNREADABLE
from degan.data.folder.conventions import DIAGNOSIS_HEADERS, LABEL_HEADERS, role, roles
from degan.data.folder.image_format import ImageFormat
from degan.data.folder.shards import Exclusion, Shard, without_hub_affix
from degan.data.folder.tree import Columns, Folder
from degan.data.guesses import Guesses, line
from degan.data.names import few, normal, shown
from degan.data.tables.headers import normalise_header, titled
from degan.errors import DataError
from degan.settings.schema.data import FOLDER, NONE, Data

_STANDARD_TITLES = ("cls", "label", "labels")


class Row(NamedTuple):
    """A sample: its image, that image's name ("" if it has none), and its other values by column.

    `repeat` counts the earlier samples of its shard with the same key.
    """

    shard: Shard
    member: Member
    name: str
    cells: dict[str, str]
    reader: ImageFormat | None = None
    repeat: int = 0

    @property
    def path(self) -> str:
        return f"{self.shard.path}/{self.member.name}".lstrip("/") + (f"#{self.repeat}" if self.repeat else "")


def of_parquet(shard: Shard) -> Iterator[Row]:
    columns = shard.listing.columns
    for number, member in enumerate(shard.listing.members):
        name = member.name.partition("/")[2]
        yield Row(shard, member, name, {title: cells[number] for title, cells in columns.items()})


def fill(
    tree: Folder,
    rows: Sequence[Row],
    exclusion: Exclusion,
    left_out: LeftOut,
    data: Data,
    guesses: Guesses,
) -> None:
    """Add the rows to an empty tree. Raises DataError if their labels or splits are ambiguous."""
    if data.group_by == FOLDER:
        raise DataError(f"data.group_by: the samples of {rows[0].shard} have no patient folders; name a column")
    titles = list(dict.fromkeys(title for row in rows for title in row.cells))
    parts, names = _parts_and_names(rows, data)
    title = None if data.label_file or data.archives == "classes" else _label_title(rows, titles, data, guesses)
    if data.archives == "classes":
        labels = [shown(row.shard.class_name) for row in rows]
    elif title is None:
        labels = _folder_labels(names, titles, data, guesses)
    else:
        labels = _labels(rows, title, data)
        if data.label_column is None:
            _question_folders(names, labels, title, guesses)

    labelled_parts = {part for part, label in zip(parts, labels, strict=True) if label}
    if labelled_parts and (part := next((one for one in set(parts) - labelled_parts if role(one) == "train"), None)):
        raise DataError(f"data.root: the part {shown(part)} has no labels; add them, or set data.label_column: none")

    tree.columns = Columns(title, {}, [one for one in titles if one != title], {})
    folders = {"": tree}
    uses: Counter[bytes] = Counter()
    for row, part, name, label in zip(rows, parts, names, labels, strict=True):
        key = "/".join(filter(None, [part, "" if "/" in name else label, name or "row"]))
        if exclusion.drops(row.shard, row.member, key):
            continue
        if labelled_parts and not label and row.member.problem and not data.skip_unreadable:
            raise DataError(f"{row.member.error(row.member.problem)}; {SKIP_UNREADABLE}")
        path = row.path
        if labelled_parts and part not in labelled_parts:
            left_out.add(UNLISTED, path)
            continue

        if part not in folders:
            folders[part] = Folder(tree.root, part, part)
        if data.is_private:
            # Equal names are numbered, but one patient's rows must not decide another's split.
            key = f"{key}//{row.member.link or row.member.crc}"
        uses[normal(key)] += 1
        if (count := uses[normal(key)]) > 1:
            key = f"{key}//{count:09}"
        folders[part].files.append(row.shard.image_file(path, key, row.member, row.reader))
        tree.columns.cells[path] = [row.cells.get(one, "").replace(NOT_SCALAR, "") for one in tree.columns.titles]
        if label:
            tree.columns.labels[path] = label
    tree.folders = [folders[part] for part in sorted(folders, key=normal) if part]


def _parts_and_names(rows: Sequence[Row], data: Data) -> tuple[list[str], list[str]]:
    """Return the folder of each row's split, "" if there are no splits, and the row's name within it."""
    shards = list(dict.fromkeys(row.shard for row in rows))
    configured = {os.path.normpath(path) for path in (data.part_folders or {}).values()}

    folder_of = {shard: os.path.dirname(shard.path) for shard in shards}
    paired: dict[str, str] = {}
    if data.part_folders is None:
        folder_of = {shard: without_hub_affix(folder) for shard, folder in folder_of.items()}
        # As for images, the folders pets_train and pets_test are splits.
        unnamed = {name for shard in shards if not role(shard.part) for name in folder_of[shard].split("/")}
        if not any(map(role, unnamed)):
            paired = roles([Folder(Path(), name, name) for name in unnamed])

    def is_part(name: str) -> bool:
        return name in configured or name in paired or (data.part_folders is None and role(name) is not None)

    part_of = {}
    for shard in shards:
        folder = folder_of[shard]
        candidates = [*folder.split("/"), folder, shard.part, shard.series]
        part_of[shard] = next(filter(is_part, candidates), shard.series or folder or shard.file.name)
    if data.part_folders is None and data.archives is None:
        _refuse_several_versions(part_of)

    # The keys of a WebDataset may be the paths of a folder.
    folders = {row.name.rpartition("/")[0] for row in rows}
    top = os.path.commonpath(list(folders))
    names = [row.name[len(top) :].lstrip("/") for row in rows]
    if all(is_part(folder[len(top) :].lstrip("/").partition("/")[0]) for folder in folders):
        return [name.partition("/")[0] for name in names], [name.partition("/")[2] for name in names]

    distinct = set(part_of.values())
    has_parts = bool(configured) or (len(distinct) > 1 and any(map(is_part, distinct)))
    return [part_of[row.shard] if has_parts else "" for row in rows], names


def _refuse_several_versions(part_of: dict[Shard, str]) -> None:
    """Refuse a Hub repository with several configurations, which often hold the same images."""
    first: dict[str, Shard] = {}
    for shard, part in part_of.items():
        other = first.setdefault(part, shard) if shard.total else shard
        if other.file.parent != shard.file.parent:
            raise DataError(
                f"data.root has several configurations of a dataset ({shown(other.path)} and {shown(shard.path)}); set "
                "data.root to the folder of one"
            )


def _label_title(rows: Sequence[Row], titles: list[str], data: Data, guesses: Guesses) -> str | None:
    shard = rows[0].shard
    if data.label_column in (FOLDER, NONE):
        return None
    if data.label_column is not None:
        if len(columns := titled(titles, data.label_column)) != 1:
            raise DataError(
                f"{shard} has no column {data.label_column!r}; set data.label_column to one of {few([*titles, NONE])}"
            )
        return titles[columns[0]]

    words = {title: normalise_header(title) for title in titles}
    if standard := [title for word in _STANDARD_TITLES for title in titles if words[title] == word]:
        return standard[0]
    candidates = [
        title
        for title, word in words.items()
        if title in shard.listing.class_columns
        or word in (*LABEL_HEADERS, *DIAGNOSIS_HEADERS)
        or word.endswith(("label", "cls"))
    ]
    if len(candidates) > 1:
        raise DataError(
            f"{shard} has several columns that could be the labels ({few(candidates)}); name one with "
            "data.label_column, or set it to none"
        )
    if candidates:
        guess = f"the column {shown(candidates[0])} is assumed to hold the labels"
        guesses.note(
            guess, "label_column", candidates[0], f"if not, name another, or write {line('label_column', NONE)}"
        )
    return next(iter(candidates), None)


def _labels(rows: Sequence[Row], title: str, data: Data) -> list[str]:
    """Return each row's label; "" if it has none."""
    cells = [row.cells.get(title, "") for row in rows]
    labels = {cell: shown(cell) for cell in set(cells)}
    if NOT_SCALAR in labels:
        raise DataError(
            f"{rows[cells.index(NOT_SCALAR)].shard}: the column {shown(title)} has lists or long texts, not one label "
            "per image; set data.label_column to another column, or to none"
        )
    # Among class indices -1 means no label, but the classes may also be -1 and 1.
    is_declared = title in rows[0].shard.listing.class_columns or "-1" in (*data.class_names, *map(str, data.label_map))
    if "0" in labels and not is_declared:
        labels["-1"] = ""
    return [labels[cell] for cell in cells]


def _question_folders(names: Sequence[str], labels: Sequence[str], title: str, guesses: Guesses) -> None:
    """Warn if the samples are in folders, which would give other classes than their labels do."""
    pairs = {(shown(name.partition("/")[0]), label) for name, label in zip(names, labels, strict=True) if "/" in name}
    if any(folder != label for folder, label in pairs):
        folders = few(sorted({folder for folder, _ in pairs}))
        guess = f"the labels come from each sample's field {shown(title)}, not from its folder ({folders})"
        guesses.note(guess, "label_column", title, f"for the folders, write {line('label_column', FOLDER)}")


def _folder_labels(names: Sequence[str], titles: list[str], data: Data, guesses: Guesses) -> list[str]:
    """Return the labels of rows without a label column: the first folder in each name, if any."""
    if data.label_column == NONE or data.label_file:
        return [""] * len(names)
    labels = [shown(name.partition("/")[0]) if "/" in name else "" for name in names]
    if data.label_column == FOLDER and not any(labels):
        raise DataError(
            f"data.label_column: the samples have no class folders; set it to one of {few([*titles, NONE])}"
        )
    if titles and not any(labels):
        guesses.warn(f"no column is used as the labels ({few(titles)}); set data.label_column to one, or to none")
    return labels
