"""Finds the folders of the training, test and validation splits, or explains in one line why they are ambiguous.

    root/train/<class>/...  root/test/<class>/...     splits with conventional names, in any case (see `role`)
    root/images/train/...   root/images/test/...      the same, one level deeper
    root/train/<class>/...  root/valid/<class>/...    the validation set is the test set if there is no other
    root/<class>/...                                  no splits: a tenth of every class is held out (`parts`)

A label list replaces class folders (`label_lists`). Images with neither form one class. A folder that could be either a
split or a class stops the run, because a wrong guess would train on the test set. If `data.part_folders` names the
splits, folder names are not interpreted. A "role" is the standard name of a split: "train", "test" or "valid".
"""

import functools
import glob
import itertools
import json
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace

import msgspec

from degan.data.dataset_summary import OUTSIDE_CLASSES, UNLISTED, LeftOut
from degan.data.extras import BY_CODE
from degan.data.folder import masks, tiny_imagenet
from degan.data.folder.conventions import LABEL_HEADERS, PART_WORDS, TEST_PATTERN, TRAIN_PATTERN, WORD_BOUNDARY, roles
from degan.data.folder.label_lists import SINGLE_CLASS, LabelLists
from degan.data.folder.tree import Folder, ImageFile, has_file_suffix, heic_fix
from degan.data.guesses import Guesses, as_yaml, line
from degan.data.names import few, normal, shown
from degan.data.tables.headers import normalise_header
from degan.errors import DataError, UsageError
from degan.settings.schema.data import FOLDER, Data, Own

EMPTY = "folder without images"
ONLY_OTHER_FILES = "folder without images, but with other files"
UNUSED_PART = "image of a part that is not used"
EXPECTED = (
    "images, or one sub-folder of images per class, in data.root itself or in data.root/train (and data.root/test)"
)
LABEL_TABLE = "set data.label_file to a table with the columns file_name and label"
SPLIT_TABLE = "set data.label_file to a table with the columns file_name, label and split"

# The names of split folders that are recognised without a warning.
_STANDARD_PART_NAMES = ("train", "training", "test", "testing", "val", "valid", "validation")


@dataclass(frozen=True)
class FolderLayout:
    """The class folders of each split. With a label list, there is one virtual folder per label.

    Attributes:
        classes: the class folders of the training set.
        tested: the class folders of the test set; None if there is no test folder.
        origin: a description of how the splits were determined.
        lists: the labels, patients and splits read from label lists.
        validated: the class folders of the validation set, if there is also a test set.
    """

    classes: list[Folder]
    tested: list[Folder] | None
    origin: str
    lists: LabelLists
    validated: list[Folder] = field(default_factory=list)

    @property
    def names(self) -> list[str]:
        """The names of the training set's class folders."""
        return [shown(folder.name) for folder in self.classes]

    @functools.cached_property
    def _subfolders(self) -> dict[str, str]:
        """Map each image path to its sub-folder within its class, skipping levels that all the class's images share."""
        names: dict[str, str] = {}
        groups = [folder.all_images() for folder in (*self.classes, *(self.tested or ()), *self.validated)]
        class_paths = [folder.path for folder in (*self.classes, *(self.tested or ()), *self.validated)]
        for class_path in dict.fromkeys(class_paths):
            paths = [
                file.path
                for files, group_path in zip(groups, class_paths, strict=True)
                if group_path == class_path
                for file in files
            ]
            start = len(class_path) + 1 if class_path else 0
            folders = [path[start:].split("/")[:-1] for path in paths]
            shared = itertools.takewhile(lambda level: len(set(level)) == 1, zip(*folders, strict=False))
            depth = len(list(shared))
            names |= {
                path: segments[min(depth, len(segments) - 1)]
                for path, segments in zip(paths, folders, strict=True)
                if segments
            }
        return names

    def folder_of(self, file: ImageFile) -> str:
        """Return the name of an image's sub-folder within its class; "" if it is directly in the class folder."""
        return "" if self.lists.has_columns else self._subfolders.get(file.path, "")


def find(tree: Folder, left_out: LeftOut, data: Data, guesses: Guesses) -> FolderLayout:
    """Find the splits and the classes in a folder.

    Args:
        left_out: receives the masks, the images outside all splits, and the folders without images.

    Raises:
        UsageError: there are no images, or the layout is ambiguous.
    """
    masks.remove(tree, left_out, data, guesses)
    lists = LabelLists(tree, left_out, data, guesses)
    tiny_imagenet.apply(tree, lists, left_out, data)
    by_names = data.part_folders is None
    parent, parts = (
        _parts_by_names(tree, left_out, data) if by_names else (tree, _configured_parts(tree, left_out, data))
    )
    class_roots: dict[str, Folder] = {}

    def classes_of(part_role: str) -> list[Folder]:
        class_roots[part_role] = (
            _find_class_root(parts[part_role], part_role, left_out) if by_names else parts[part_role]
        )
        return _find_classes(class_roots[part_role], lists, left_out, by_names)

    if lists.unclear:
        _fall_back_from_ambiguous_list(lists, tree, next(iter(parts.values()), parent), data, guesses)
    test_classes: list[Folder] | None = None
    valid_classes: list[Folder] = []
    if not parts:
        class_root = parent
        origin = "no folders for parts"
        classes = _find_classes(class_root, lists, left_out, by_names)
    else:
        first, *others = parts
        classes = classes_of(first)
        tests = {part_role: parts[part_role] for part_role in others}
        class_root = class_roots[first]
        origin = f"training: {shown(parts[first].path)}"
        used = {"train": class_root.path}
        may_lack_test = isinstance(data.split, Own) or data.is_one_part
        if tests and may_lack_test and not any(part.has_images for part in tests.values()):
            test_classes, used = [], {part_role: part.path for part_role, part in tests.items()} | used
        elif tests:
            part_role = _choose_test_role(tests, classes, lists)
            test_classes = classes_of(part_role)
            used["test"] = class_roots[part_role].path
            if not data.classes and not data.label_map:
                _refuse_unknown_class(test_classes, classes, parts[first])
            origin += f"; testing: {shown(tests[part_role].path)}"
            for other_role, other in tests.items():
                if other_role == "valid" != part_role and (valid_classes := _validation_classes(classes_of, classes)):
                    origin += f"; validation: {shown(other.path)}"
                    used["valid"] = class_roots["valid"].path
                elif other_role != part_role:
                    _leave_out_part(other, left_out)
        if (
            by_names
            and not data.is_external
            and any(part.name.casefold() not in _STANDARD_PART_NAMES for part in parts.values())
        ):
            guess = f"the folders {_few(list(parts.values()))} are assumed to be parts"
            guesses.note(guess, "part_folders", used, f"if they are classes, write {line('part_folders', {})}")

    # A site without images of a class keeps that empty folder, so that all sites infer the same classes.
    if isinstance(data.split, Own) and classes[0].path != class_root.path:
        classes = [inner for inner in class_root.folders if inner.has_images or not (inner.has_others or inner.folders)]
    return FolderLayout(classes, test_classes, origin, lists, valid_classes)


def as_one_class(layout: FolderLayout, meaning: str) -> FolderLayout:
    """Merge the class folders of each split into one class. `meaning` says what the folders are instead."""

    def merge(folders: list[Folder]) -> list[Folder]:
        files = [file for folder in folders for file in folder.all_images()]
        return [Folder(first.root, os.path.dirname(first.path), SINGLE_CLASS, files) for first in folders[:1]]

    return replace(
        layout,
        classes=merge(layout.classes),
        tested=layout.tested and merge(layout.tested),
        validated=merge(layout.validated),
        origin=f"{layout.origin}; the folders are {meaning}, and no classes",
    )


# --- lists ----------------------------------------------------------------------------------------


def _fall_back_from_ambiguous_list(
    lists: LabelLists, tree: Folder, train: Folder, data: Data, guesses: Guesses
) -> None:
    """For an ambiguous list, fall back to the class folders, or else to its first column with a conventional title.

    Raises:
        UsageError: the list's own error, if neither fallback exists.
    """
    labelled = set(lists.labels)
    has_class_folders = any(len(folder.filled) > 1 for folder in train.walk())
    for error, list_folder, title in lists.unclear:
        problem = str(error).removeprefix("data.root: ")
        are_labelled = [file.path in labelled for file in list_folder.all_images()]
        if any(are_labelled) or (labelled and not are_labelled):
            guesses.warn(f"a list is not used: {problem}")
        elif title and normalise_header(title) in LABEL_HEADERS and not has_class_folders:
            try:
                named = LabelLists(tree, LeftOut(), msgspec.structs.replace(data, label_column=title), Guesses())
            except UsageError:
                raise error from None
            lists.labels |= named.labels
            lists.used |= named.used
            guess = "its first column with a conventional title is used for the labels"
            guesses.note(f"the list is ambiguous ({problem}), so {guess}", "label_column", title)
        elif has_class_folders or (train.filled and title is not None):
            # Labels that other lists give to only some folders would hide the remaining folders.
            lists.labels.clear()
            guesses.note(
                f"the list is ambiguous ({problem}), so the folders are used as the classes", "label_column", FOLDER
            )
        else:
            raise error


# --- splits ---------------------------------------------------------------------------------------


def _configured_parts(tree: Folder, left_out: LeftOut, data: Data) -> dict[str, Folder]:
    """Return the folders of `data.part_folders` by role, in the order of `PART_WORDS`. Raises DataError."""
    folders = {normal(folder.path): folder for folder in tree.walk()}
    parts = {}
    for part_role, path in (data.part_folders or {}).items():
        if (part := folders.get(normal(os.path.normpath(path)))) is None:
            raise DataError(f"data.part_folders: {tree} has no folder {path!r}; give its path relative to that folder")
        parts[part_role] = part
    inside = [file.path for part in parts.values() for file in part.all_images()]
    if len(known := set(inside)) < len(inside):
        raise DataError("data.part_folders: one folder holds another; give each part a folder of its own")
    left_out.add(OUTSIDE_CLASSES, *(file.path for file in tree.all_images() if parts and file.path not in known))
    return {part_role: parts[part_role] for part_role in PART_WORDS if part_role in parts}


def _parts_by_names(tree: Folder, left_out: LeftOut, data: Data) -> tuple[Folder, dict[str, Folder]]:
    """Return the folder that holds the splits (or the classes), and the splits by role, with training first."""
    parent = _splits_root(tree, left_out)
    if not roles(parent.folders):
        return parent, {}
    train, tests = _train_and_test_folders(parent, data.is_external)
    _leave_out_loose_files(parent, left_out)
    return parent, {roles(parent.folders)[train.path]: train, **tests}


def _splits_root(tree: Folder, left_out: LeftOut) -> Folder:
    """Return the folder whose sub-folders are the splits, or the classes."""
    parent = tree
    while not roles(parent.folders) and (part := next(_parts_below(parent), None)):
        if len(parent.filled) > 1:
            raise DataError(
                f"data.root: {part} looks like a part, but is inside one of several folders with images "
                f"({_few(parent.filled)}); set data.root to the folder that holds the parts, or sort the images as "
                "train/<class> and test/<class>"
            )
        _leave_out_loose_files(parent, left_out)
        parent = parent.filled[0]
    return parent


def _parts_below(folder: Folder) -> Iterator[Folder]:
    """Yield the folders at any depth that have images and are named like a split."""
    role_of = roles(folder.folders)
    for inner in folder.filled:
        if inner.path in role_of:
            yield inner
        yield from _parts_below(inner)


def _train_and_test_folders(parent: Folder, is_external: bool) -> tuple[Folder, dict[str, Folder]]:
    """Return the training folder, and the evaluation folders by role, with "test" first.

    External data is never trained on, so any of its splits can stand in for the training set.
    """
    role_of = roles(parent.folders)
    parts = {}
    for part_role in PART_WORDS:
        folders = [folder for folder in parent.folders if role_of.get(folder.path) == part_role]
        if len(folders) > 1:
            raise DataError(
                f"data.root: {_and(folders)} could be the same part; name one in data.part_folders; to read them all, "
                f"write {line('part_folders', {})} and {SPLIT_TABLE}, with a row for each folder"
            )
        if folders:
            parts[part_role] = folders[0]

    if is_external:
        parts = {part_role: part for part_role, part in parts.items() if part.has_images} or parts
    train = parts.pop(next(iter(parts)) if is_external else "train", None)
    if train is None:
        raise DataError(
            f"data.root: {_and(list(parts.values()))} looks like a test part, but {parent} has no train folder; add "
            "one, name the parts in data.part_folders, or write data.part_folders: {} if it is a class"
        )
    unexpected = [folder for folder in parent.filled if folder.path not in role_of]
    if unexpected:
        raise DataError(
            f"data.root: {train} looks like the training part, but {_and(unexpected)} next to it has images and is not "
            f"a part; leave the latter out with {_exclusion(unexpected)}, name the parts in data.part_folders, or "
            "write data.part_folders: {} if all are classes"
        )
    _refuse_broken_links(parent)
    return train, parts


def _choose_test_role(tests: dict[str, Folder], classes: list[Folder], lists: LabelLists) -> str:
    """Return the role of the test set: the first split whose images are sorted into classes."""
    labelled_roles = [part_role for part_role, part in tests.items() if part.filled or lists.classes(part)]
    if [folder.name for folder in classes] == [SINGLE_CLASS]:
        labelled_roles = [part_role for part_role, part in tests.items() if part.has_images]
    if not labelled_roles:
        part = next(iter(tests.values()))
        if not part.has_images:
            raise DataError(f"data.root: {part} has no images; fill it or remove it")
        raise DataError(
            f"data.root: the {len(part.all_images()):,} images in {part} are not in class folders; sort them into the "
            f"folders of the training classes ({_few(classes)}), or write {_exclusion([part])} to hold out a tenth "
            "of each class instead"
        )
    return labelled_roles[0]


def _validation_classes(classes_of: Callable[[str], list[Folder]], classes: list[Folder]) -> list[Folder]:
    """Return the class folders of the validation set; [] if its images are not in classes, which is not an error."""
    try:
        valid_classes = classes_of("valid")
    except DataError:
        return []
    return valid_classes if (valid_classes[0].name == SINGLE_CLASS) == (classes[0].name == SINGLE_CLASS) else []


def _leave_out_part(part: Folder, left_out: LeftOut) -> None:
    paths = [file.path for file in part.all_images()]
    left_out.add(f"{UNUSED_PART} ({shown(part.path)})", *paths)
    if not paths:
        left_out.add(EMPTY, part.path)


def _find_class_root(part: Folder, part_role: str, left_out: LeftOut) -> Folder:
    """Descend to the folder that holds the classes, as in seg_train/seg_train/<class>."""
    while role_of := roles(part.folders):
        if len(part.folders) > 1 or part_role not in role_of.values():
            raise DataError(
                f"data.root: {_and([folder for folder in part.folders if folder.path in role_of])} looks like a part "
                f"within the part {part}; set data.root to the folder that holds the parts, or name them in "
                "data.part_folders if it is a class"
            )
        _leave_out_loose_files(part, left_out)
        part = part.folders[0]
    return part


# --- classes --------------------------------------------------------------------------------------


def _find_classes(folder: Folder, lists: LabelLists, left_out: LeftOut, by_names: bool) -> list[Folder]:
    """Return the classes: the labels of a list, or else the sub-folders with images, or else all images as one class.

    Args:
        by_names: whether splits are recognised by their names, so that no class may have such a name.

    Raises:
        DataError: there are no images, or all images of a folder are broken links.
    """
    if listed := lists.classes(folder):
        known = {file.path for each in listed for file in each.files}
        left_out.add(UNLISTED, *(file.path for file in folder.all_images() if file.path not in known))
        return listed

    _refuse_broken_links(folder)
    if folder.files and not folder.filled:
        return [Folder(folder.root, folder.path, SINGLE_CLASS, folder.files)]

    _leave_out_loose_files(folder, left_out)
    for empty in (inner for inner in folder.folders if not inner.has_images):
        if broken := [link for each in empty.walk() for link in each.broken]:
            raise DataError(
                f"{empty} has no images, only {len(broken):,} broken links ({shown(broken[0])}); restore their "
                "targets, or remove the folder"
            )
        are_outer = [path in each.outer for each in empty.walk() for path in each.others]
        if not are_outer:
            left_out.add(EMPTY, empty.path)
        elif not all(are_outer):
            left_out.add(ONLY_OTHER_FILES, empty.path)

    if not folder.filled:
        reasons = ", ".join(f"{count:,} {reason}" for reason, (count, _) in left_out.items())
        raise DataError(
            f"data.root: {folder} has no images{f' (left out: {reasons})' if reasons else ''}; expected {EXPECTED}; "
            f"for data in another format, {BY_CODE}{heic_fix(left_out)}"
        )
    if not by_names:
        return folder.filled
    if part := next((part for inner in folder.filled for part in _parts_below(inner)), None):
        raise DataError(
            f"data.root: {part} looks like a part, but is inside a class folder; sort the images as train/<class> and "
            "test/<class>, or name the parts in data.part_folders"
        )
    _refuse_ambiguous_names(folder)
    return folder.filled


def _leave_out_loose_files(folder: Folder, left_out: LeftOut) -> None:
    left_out.add(OUTSIDE_CLASSES, *(file.path for file in folder.files))


def _refuse_unknown_class(test_classes: list[Folder], classes: list[Folder], train: Folder) -> None:
    """Refuse a test class that the training set lacks."""
    known = {normal(folder.name) for folder in classes}
    unknown = [folder for folder in test_classes if normal(folder.name) not in known]
    if not unknown:
        return

    # The values are given in full, unlike by `line`: no file records them after an error.
    by_number = {int(folder.name): folder.name for folder in classes if folder.name.isdecimal()}
    if all(folder.name.isdecimal() and int(folder.name) in by_number for folder in unknown):
        label_map = {folder.name: by_number[int(folder.name)] for folder in unknown}
        advice = f"if equal numbers are one class, write data.label_map: {json.dumps(label_map)}"
    elif len(test_classes) == 1 < len(classes):
        advice = f"if its images are of several classes, {LABEL_TABLE}"
    else:
        names = [shown(folder.name) for folder in (*classes, *unknown)]
        advice = f"to test on classes without training images, write data.classes: {as_yaml(names)}"
    raise DataError(
        f"{unknown[0]}: there is no class {shown(unknown[0].name)!r} in {train} (it has {_few(classes)}); "
        f"add it there or remove this one; {advice}"
    )


def _refuse_ambiguous_names(folder: Folder) -> None:
    """Refuse sibling folders whose names contain a word for training and a word for testing."""
    for each in folder.walk():
        train, test = (
            [inner for inner in each.filled if word.search(WORD_BOUNDARY.sub(" ", inner.name).casefold())]
            for word in (TRAIN_PATTERN, TEST_PATTERN)
        )
        if pair := next(([one, other] for one in train for other in test if one is not other), None):
            raise DataError(
                f"data.root: {_and(pair)} could be parts or classes; rename them to train and test if they are parts, "
                "rename one of them if they are classes, or name the parts in data.part_folders"
            )


def _refuse_broken_links(folder: Folder) -> None:
    """Refuse a broken link whose target may be a folder, which could hold any number of images."""
    for link in folder.broken:
        if not has_file_suffix(link):
            raise DataError(
                f"{shown(folder.root / link)} is a broken link where a folder is expected; restore its target, or "
                "remove the link"
            )


def _exclusion(folders: list[Folder]) -> str:
    return line("exclude", [f"/{glob.escape(folder.path)}" for folder in folders])


def _and(folders: list[Folder]) -> str:
    return " and ".join(map(str, folders))


def _few(folders: list[Folder]) -> str:
    return few([folder.name for folder in folders])
