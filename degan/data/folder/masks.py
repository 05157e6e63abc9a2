"""Removes segmentation masks from the samples: those that `data.masks` names, or that `released_rules` guesses.

For a new run, a guess is checked against the pixels, in every format: files that look like ordinary images stay.
"""

from __future__ import annotations

import functools
import re
from collections import defaultdict
from pathlib import Path

import numpy as np
from PIL import Image

from degan.data.dataset_summary import MASK, LeftOut
from degan.data.folder import dicom, nifti, patterns, released_rules
from degan.data.folder.reading import Reading
from degan.data.folder.tree import DICOM, PILLOW, Folder, ImageFile
from degan.data.guesses import Guesses, line
from degan.data.history import Rules
from degan.data.names import few, shown
from degan.settings.schema.data import Data

# A mask has at most this many distinct values.
_MAX_VALUES = 32
# Those values cover at least this fraction of its pixels, even after JPEG compression or smooth resizing.
_MIN_SHARE = 0.85
# Volumes are slow to read. If this many give the same result, it is reused for all files with similar names.
_ENOUGH_VOLUMES = 6


def remove(tree: Folder, left_out: LeftOut, data: Data, rules: Rules, guesses: Guesses) -> None:
    """Remove the masks from a folder and its sub-folders, and count them in `left_out`."""
    if data.masks is None:
        masks = _guessed(tree, data, rules, guesses)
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


def _guessed(tree: Folder, data: Data, rules: Rules, guesses: Guesses) -> list[ImageFile]:
    is_flat = functools.partial(_is_flat, tree.root, defaultdict(list) if rules == Rules.CURRENT else None)
    declared = {*data.class_names, *map(str, data.label_map)}
    candidates = {file.path: file for file in released_rules.masks(tree, declared, is_flat)}
    if not candidates:
        return []
    described = patterns.describe(
        list(candidates), [file.path for file in tree.all_images() if file.path not in candidates]
    )

    kept = []
    for pattern, paths in described.items() if rules == Rules.CURRENT else ():
        if all(_is_ordinary(tree.root, file) for file in released_rules.spread([candidates[path] for path in paths])):
            kept.append(pattern)
    masks = [pattern for pattern in described if pattern not in kept]
    if paths := [path for pattern in kept for path in described[pattern]]:
        guess = (
            f"{len(paths):,} images are named like masks ({shown(paths[0])}), but look like images, so they are used "
            "as samples"
        )
        guesses.note(guess, "masks", masks, f"if they are masks, write {line('masks', list(described))}")
    if paths := [path for pattern in masks for path in described[pattern]]:
        guess = f"{len(paths):,} images are assumed to be masks, and are left out ({shown(paths[0])})"
        guesses.note(guess, "masks", masks, f"if they are samples, write {line('masks', [])}")
    return [candidates[path] for path in paths]


def _is_flat(root: Path, seen: dict[str, list[bool | None]] | None, file: ImageFile) -> bool | None:
    """Whether an image has only a few distinct values; None if it is unreadable, which `check` reports.

    Args:
        seen: earlier results for DICOM and NIfTI files, by name pattern; None to treat such files as never flat.
    """
    if file.reader != PILLOW and seen is None:
        return False
    kind = repr((released_rules.HINT.findall(file.path.casefold()), re.sub(r"^.*/|\d", "", file.path)))
    answers = [] if seen is None or file.reader == PILLOW else seen[kind]
    if len(answers) < _ENOUGH_VOLUMES or len(set(answers)) > 1:
        counts = _counts(root, file)
        answers.append(None if counts is None else len(counts) <= min(_MAX_VALUES, max(2, int(counts.sum()) // 4)))
    return answers[-1]


def _is_ordinary(root: Path, file: ImageFile) -> bool:
    """Whether an image has too many values to be a mask."""
    counts = _counts(root, file)
    return counts is not None and bool(np.sort(counts)[-_MAX_VALUES:].sum() < _MIN_SHARE * counts.sum())


def _counts(root: Path, file: ImageFile) -> np.ndarray | None:
    """Count the pixels of each value or colour in an image or volume; None if it is unreadable."""
    path = root / file.path
    try:
        if file.reader == PILLOW:
            with Image.open(path) as image:
                values = np.asarray(image)[None]
        elif file.reader == DICOM:
            values = np.stack(list(dicom.values(path, Reading())))
        else:
            values = nifti.read(path, Reading()).slices
    except Exception:  # The decoders raise many exception types.
        return None
    if values.ndim == 4:
        values = values.astype(np.int64) @ 256 ** np.arange(values.shape[3])
    return np.unique(values, return_counts=True)[1]
