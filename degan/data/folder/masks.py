"""Removes segmentation masks from the samples: those that `data.masks` names, or that `conventions` guesses.

A guess is checked against the pixels, in every format: files that look like ordinary images stay.
"""

import functools
import re
from collections import defaultdict
from pathlib import Path

import numpy as np
from PIL import Image

from degan.data.archives.member import on_disk, open_file
from degan.data.dataset_summary import MASK, LeftOut
from degan.data.folder import conventions, patterns
from degan.data.folder.tree import Folder, ImageFile
from degan.data.guesses import Guesses, line
from degan.data.names import few, shown
from degan.settings.schema.data import Data

# A mask has at most this many distinct values.
_MAX_VALUES = 32
# Those values cover at least this fraction of its pixels, even after JPEG compression or smooth resizing.
_MIN_FRACTION = 0.85
# Volumes are slow to read. If this many give the same result, it is reused for all files with similar names.
_ENOUGH_VOLUMES = 6


def remove(tree: Folder, left_out: LeftOut, data: Data, guesses: Guesses) -> None:
    """Remove the masks from a folder and its sub-folders, and count them in `left_out`."""
    if data.masks is None:
        # A row holds its mask in another column.
        masks = [] if tree.columns else _guess_masks(tree, data, guesses)
    else:
        by_pattern = {
            one: [file for file in tree.all_images() if patterns.matches(one, file.path)] for one in data.masks
        }
        masks = [file for files in by_pattern.values() for file in files]
        if unused := [pattern for pattern, files in by_pattern.items() if not files]:
            guesses.warn(
                f"data.masks: no image matches {few(unused)}; correct it, or write data.masks: null to let degan guess"
            )
    left_out.add(MASK, *dict.fromkeys(file.path for file in masks))
    tree.remove(set(masks))


def _guess_masks(tree: Folder, data: Data, guesses: Guesses) -> list[ImageFile]:
    is_flat = functools.partial(_has_few_values, tree.root, defaultdict(list))
    declared = {*data.class_names, *map(str, data.label_map)}
    candidates = {file.path: file for file in conventions.find_masks(tree, declared, is_flat)}
    if not candidates:
        return []
    paths_by_pattern = patterns.infer_patterns(
        list(candidates), [file.path for file in tree.all_images() if file.path not in candidates]
    )

    image_patterns = []
    for pattern, paths in paths_by_pattern.items():
        if all(
            _is_ordinary(tree.root, file) for file in conventions.representatives([candidates[path] for path in paths])
        ):
            image_patterns.append(pattern)
    masks = [pattern for pattern in paths_by_pattern if pattern not in image_patterns]
    if paths := [path for pattern in image_patterns for path in paths_by_pattern[pattern]]:
        guess = (
            f"{len(paths):,} images are named like masks ({shown(paths[0])}), but look like images, so they are used "
            "as samples"
        )
        guesses.note(guess, "masks", masks, f"if they are masks, write {line('masks', list(paths_by_pattern))}")
    if paths := [path for pattern in masks for path in paths_by_pattern[pattern]]:
        guess = f"{len(paths):,} images are assumed to be masks, and are left out ({shown(paths[0])})"
        guesses.note(guess, "masks", masks, f"if they are samples, write {line('masks', [])}")
    return [candidates[path] for path in paths]


def _has_few_values(root: Path, seen: dict[str, list[bool | None]], file: ImageFile) -> bool | None:
    """Whether an image has only a few distinct values; None if it is unreadable, which `check` reports.

    Args:
        seen: earlier results for files with a `reader`, by name pattern.
    """
    name_pattern = repr((conventions.MASK_HINT.findall(file.path.casefold()), re.sub(r"^.*/|\d", "", file.path)))
    results = [] if file.reader is None else seen[name_pattern]
    if len(results) < _ENOUGH_VOLUMES or len(set(results)) > 1:
        counts = _value_counts(root, file)
        results.append(None if counts is None else len(counts) <= min(_MAX_VALUES, max(2, int(counts.sum()) // 4)))
    return results[-1]


def _is_ordinary(root: Path, file: ImageFile) -> bool:
    """Whether an image has too many values to be a mask."""
    counts = _value_counts(root, file)
    return counts is not None and bool(np.sort(counts)[-_MAX_VALUES:].sum() < _MIN_FRACTION * counts.sum())


def _value_counts(root: Path, file: ImageFile) -> np.ndarray | None:
    """Count the pixels of each value or colour in an image or volume; None if it is unreadable."""
    path = root / file.path
    try:
        if file.reader is None:
            with open_file(path, file.member) as stream, Image.open(stream) as image:
                values = np.asarray(image)[None]
        else:
            with on_disk(path, file.member) as local:
                values = file.reader.values(local)
    except Exception:  # The decoders raise many exception types.
        return None
    if values.ndim == 4:
        values = values.astype(np.int64) @ 256 ** np.arange(values.shape[3])
    return np.unique(values, return_counts=True)[1]
