"""Layouts with two readings. A warning names the reading that is taken, and the setting for the other."""

import itertools
import os
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path

from degan.data.dataset_summary import Unsettled
from degan.data.folder.layout import SPLIT_TABLE, FolderLayout, as_one_class
from degan.data.folder.layout_warnings import STYLEGAN_IMAGE, is_shard_folder
from degan.data.folder.shards import series_of, without_hub_affix
from degan.data.folder.tree import Folder, is_hidden, stem_of
from degan.data.guesses import Guesses, line
from degan.data.names import few
from degan.errors import UsageError
from degan.settings.schema.data import FOLDER, NONE, Data

_NUMBERED_FOLDER = re.compile(r"\d{3,}|(?:.*[-_ ])?(?:shard|part|batch|chunk|images?|data)[-_ ]?\d+", re.IGNORECASE)
_SPLIT_LIST = re.compile(
    r"(?<![a-z])(?:test(?:ing)?|val|splits?|partition|setid)(?![a-z]).*\.(?:txt|csv|json|mat)$", re.IGNORECASE
)
# Outside data.root, only a dataset's usual folders are listed, and a lone test.txt is no sign of a split.
_IMAGE_FOLDER = re.compile(r"(?:jpeg)?(?:images?|imgs?|jpe?g|png)(?![a-z]).*", re.IGNORECASE)
_LIST_FOLDER = re.compile(r"meta(?:data)?|labels?|annotations?|splits?|lists?|imagesets", re.IGNORECASE)
_TRAINING_LIST = re.compile(r"(?:train|split|partition|setid).*\.(?:txt|csv|json|mat)$", re.IGNORECASE)
_MAX_ENTRIES_OUTSIDE = 1000
# Such a file may hold indices instead of names.
_CERTAIN_LIST = re.compile(r"^\.\./|(?:split|partition|setid)[^/]*$|\.mat$", re.IGNORECASE)
_SEARCHED_BYTES = 2**16


def resolve(layout: FolderLayout, tree: Folder, others: Sequence[str], data: Data, guesses: Guesses) -> FolderLayout:
    """Warn of what the settings leave open, and return the layout as it is read.

    Args:
        others: the paths of the files that are not images, also in the folders that were removed with their masks.
    """
    has_labels = any(use.startswith("labels") for uses in layout.lists.used.values() for use in uses)
    if data.archives is None:
        _question_archives(layout, not has_labels and data.label_column != NONE, guesses)
    if layout.tested is None and not (layout.lists.parts or data.part_column or data.is_one_part):
        _question_holdout(tree, others, layout, guesses)
    if has_labels or data.label_column or data.classes or data.label_map or data.archives == "classes":
        return layout
    return _resolve_numbered_folders(layout, data, guesses)


def _resolve_numbered_folders(layout: FolderLayout, data: Data, guesses: Guesses) -> FolderLayout:
    """Numbered folders are classes, as in GTSRB, unless each image's number continues that of its folder."""
    if len(layout.names) < 2 or not all(map(_NUMBERED_FOLDER.fullmatch, layout.names)):
        return layout
    if all(STYLEGAN_IMAGE.match(os.path.basename(file.path)) for file in layout.classes[0].all_images()):
        return layout  # `layout_warnings` asks for their dataset.json.

    subject = f"the numbered folders {few(layout.names)}"
    are_shards = all(map(is_shard_folder, layout.classes))
    if are_shards and not layout.lists.has_columns and data.group_by != FOLDER:
        otherwise = f"if they are classes, write {line('label_column', FOLDER)}"
        guesses.note(f"{subject} are read as shards of one class", "label_column", NONE, otherwise)
        return as_one_class(layout, "shards")
    guesses.warn(
        f"{subject} are read as classes; to confirm, write {line('label_column', FOLDER)}; if they are shards, write "
        f"{line('label_column', NONE)}"
    )
    return layout


def _question_archives(layout: FolderLayout, may_be_classes: bool, guesses: Guesses) -> None:
    """Warn of merged archives that may be classes, splits or configurations."""
    archives_by_folder = defaultdict(set)
    classes_by_archive = defaultdict(set)
    for folder in layout.classes:
        for file in folder.all_images():
            if file.member is not None:
                place = "" if layout.lists.has_columns else os.path.dirname(file.path)
                archives_by_folder[place].add(file.member.archive)
                classes_by_archive[file.member.archive].add(folder.name)
    may_be_classes &= all(len(classes) == 1 for classes in classes_by_archive.values())

    for archives in archives_by_folder.values():
        paths = sorted(map(Path, archives))
        series = {(without_hub_affix(str(one.parent)), series_of(one.name)[0]): one for one in reversed(paths)}
        readings = []
        if may_be_classes and len({one.name for one in paths if series_of(one.name)[1] is None}) > 1:
            readings.append(f"if each is a class, write {line('archives', 'classes')}")
        if len(series) > 1:
            paths = sorted(series.values())
            readings.append("if they are configurations, select one with data.root or data.exclude")
            readings.append("if they are parts, name them in data.part_folders")
        if readings:
            names = few([os.path.relpath(one, layout.classes[0].root) for one in paths])
            guesses.warn(f"{names} are merged; to confirm, write {line('archives', 'shards')}; {'; '.join(readings)}")
            return


def _question_holdout(tree: Folder, others: Sequence[str], layout: FolderLayout, guesses: Guesses) -> None:
    """Ask about files that may hold the published split, such as Food-101's meta/test.txt."""
    outside = (path for path in tree.members if path.startswith("../"))
    paths = [*others, *outside, *_lists_beside(tree.root)]
    lists = [one for one in paths if _SPLIT_LIST.search(os.path.basename(one))]
    lists = [one for one in lists if not layout.lists.is_used(tree.root, one)]
    if not lists:
        return
    text = (
        f"degan holds out its own test images, and does not read {few(lists)}; to confirm, write "
        f"{line('part_column', NONE)}; for a published split, {SPLIT_TABLE}"
    )
    stems = {stem_of(os.path.basename(file.path)) for file in tree.all_images()}
    is_certain = any(_CERTAIN_LIST.search(one) or _names_images(tree, one, stems) for one in lists)
    guesses.warn(Unsettled(text) if is_certain else text)


def _names_images(tree: Folder, path: str, stems: set[str]) -> bool:
    """Whether the start of a file has the name of an image, with or without its folder and suffix."""
    try:
        with tree.on_disk(path) as file, open(file, "rb") as stream:
            text = stream.read(_SEARCHED_BYTES).decode(errors="ignore").replace("\0", "")
    except OSError, UsageError:
        return False
    names = [name.strip() for name in re.split(r"[\n\t,;\"'/\\]", text)]
    names += [word for name in names for word in name.split()]
    return any(name in stems or os.path.splitext(name)[0] in stems for name in names)


def _lists_beside(root: Path) -> Iterator[str]:
    """Yield the paths that may be the split lists of a folder such as food-101/images. No file is opened."""
    if not _IMAGE_FOLDER.fullmatch(root.name):
        return
    siblings = filter(_LIST_FOLDER.fullmatch, _first_names(root / ".."))
    for folder in ("..", *(f"../{name}" for name in siblings)):
        names = _first_names(root / folder)
        if any(map(_TRAINING_LIST.search, names)):
            yield from (f"{folder}/{name}" for name in names)


def _first_names(folder: Path) -> list[str]:
    try:
        with os.scandir(folder) as entries:
            first = itertools.islice(entries, _MAX_ENTRIES_OUTSIDE)
            return sorted(entry.name for entry in first if not is_hidden(entry.name))
    except OSError:
        return []  # Nothing outside data.root has to be readable.
