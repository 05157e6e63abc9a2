"""Tiny ImageNet as it is downloaded. Its test images have no labels, so its validation set is the test set.

train/<class>/images/...    val/images/...    val/val_annotations.txt    test/images/...    wnids.txt
"""

import os

from degan.data.dataset_summary import LeftOut
from degan.data.folder.label_lists import MISSING, LabelLists
from degan.data.folder.tree import Folder, skip_reason
from degan.data.names import shown
from degan.errors import DataError
from degan.settings.schema.data import Data
from degan.utils import text_files

_ANNOTATIONS = "val/val_annotations.txt"


def apply(tree: Folder, lists: LabelLists, left_out: LeftOut, data: Data) -> None:
    """Label the validation images and remove the test images, unless the user has given either a label."""
    if lists.labels or data.label_column is not None or "images" in (*data.class_names, *data.label_map):
        return
    top = tree
    while len(top.filled) == 1:
        top = top.filled[0]
    parts = {folder.name: folder for folder in top.filled}
    unsorted = {name for name, part in parts.items() if [inner.name for inner in part.filled] == ["images"]}
    annotations = os.path.join(top.path, _ANNOTATIONS)
    has_annotations = "val" in parts and annotations in parts["val"].others
    if not has_annotations and os.path.join(top.path, "wnids.txt") not in top.others:
        return
    if "train" not in parts or "train" in unsorted:
        return

    if data.part_folders is None:
        is_val_tested = "test" in unsorted or "test" not in parts
        if "test" in unsorted:
            images = parts["test"].all_images()
            left_out.add("test image of Tiny ImageNet, which has no label", *(file.path for file in images))
            top.remove(set(images))
    else:
        tested = data.part_folders.get("test") or data.part_folders.get("valid", "")
        is_val_tested = os.path.normpath(tested) == os.path.join(top.path, "val")
    if "val" in unsorted and is_val_tested:
        if not has_annotations:
            raise DataError(
                f"data.root: {top} lacks {_ANNOTATIONS}, the labels of Tiny ImageNet's validation images; restore it, "
                "or add val to data.exclude"
            )
        _read_annotations(parts["val"], annotations, lists, left_out)


def _read_annotations(val: Folder, path: str, lists: LabelLists, left_out: LeftOut) -> None:
    where = f"data.root: {shown(val.root / path)}"
    with val.on_disk(path) as file:
        text = text_files.read(file, where)
    images = {os.path.basename(image.path): image.path for image in val.all_images()}
    for number, cells in text_files.rows(text, where, " "):
        if len(cells) < 2:
            raise DataError(f"{where}, line {number}: expected an image's name and its class; download it again")
        if cells[0] in images:
            lists.labels[images[cells[0]]] = shown(cells[1])
        else:
            left_out.add(MISSING, cells[0])
    lists.used[path] = ["labels"]

    # The tree has counted the list as an unused file.
    count, example = left_out.pop(skip_reason(path), (0, ""))
    if count > 1:
        left_out[skip_reason(path)] = count - 1, example
