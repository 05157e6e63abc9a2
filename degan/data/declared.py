"""Maps a site's labels to the classes of the experiment.

A label maps to the class that `data.label_map` gives it, or to the declared class of the same name. The match ignores
case, spaces, dashes, underscores and the spelling of a decimal number. Samples with any other label are skipped and
counted.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from degan.data.dataset_summary import UNDECLARED
from degan.data.names import few, normal, shown
from degan.errors import DataError
from degan.settings.schema.data import Data

DROPPED = "image of a label that data.label_map leaves out"
UNUSED_PLANE = "data.plane is not applied here: no file states its orientation"
UNUSED_WINDOW = "data.window is not applied here: all images have 8 bits, and are used unchanged"


@dataclass(frozen=True)
class ClassMap:
    """The classes of the experiment, and the mapping of the site's labels to them.

    Attributes:
        classes: the class names, in label order.
        numbers: the class index of each of the site's labels that maps to a class.
        reasons: why each other label is left out.
        warnings: one sentence each.
    """

    classes: tuple[str, ...]
    numbers: dict[str, int]
    reasons: dict[str, str]
    warnings: list[str]


def class_map(data: Data, counts: Mapping[str, int], are_indices: bool = False) -> ClassMap:
    """Map a site's labels onto the classes.

    Args:
        counts: the number of samples of each label, in label order.
        are_indices: whether the labels are indices of unnamed classes, which then index `data.classes`.

    Raises:
        DataError: no sample maps to a class.
    """
    declared = data.class_names
    label_map = {shown(str(label)): None if name is None else str(name) for label, name in data.label_map.items()}
    # With a label map, or with numeric class names, treating labels as indices would be a guess.
    are_indices = are_indices and not any(label_map.values()) and not any(name.isdecimal() for name in declared)

    names = {}
    reasons = {}
    used = set()
    for label in counts:
        as_declared = _match_by_value(label, [*label_map, *declared])
        if (key := _match_by_spelling(as_declared, list(label_map))) is not None:
            used.add(key)
            name = label_map[key]
        elif are_indices and label.isdecimal() and int(label) < len(declared):
            name = declared[int(label)]
        else:
            name = _match_by_spelling(as_declared, declared) if declared else label
        if name is None:
            reasons[label] = UNDECLARED if key is None else DROPPED
        else:
            names[label] = name

    if not any(counts[label] for label in names):
        raise DataError(
            f"data.classes: none of this data's labels ({few(list(counts))}) is one of the classes "
            f"({few(declared)}); map them with data.label_map: {{YOUR_LABEL: CLASS}}"
        )
    classes = declared or tuple(sorted(set(names.values()), key=normal) if label_map else names.values())

    warnings = []
    if unknown := [
        f"{label} ({counts[label]:,})" for label in reasons if reasons[label] == UNDECLARED and counts[label]
    ]:
        warnings.append(
            f"labels that are not in data.classes are left out: {few(unknown)}; data.label_map maps them to classes"
        )
    if unused := [key for key in label_map if key not in used]:
        warnings.append(f"data.label_map names labels that no image has: {few(unused)}")
    index_of = {name: number for number, name in enumerate(classes)}
    return ClassMap(classes, {label: index_of[name] for label, name in names.items()}, reasons, warnings)


def find_class_index(classes: Sequence[str], label: str, data: Data) -> int | None:
    """Return the index of a label's class among fixed classes, or None if it matches none."""
    label_map = {shown(str(key)): name for key, name in data.label_map.items()}
    label = _match_by_value(label, [*label_map, *classes])
    key = _match_by_spelling(label, list(label_map))
    if key is not None and label_map[key] is None:
        return None
    name = _match_by_spelling(label if key is None else str(label_map[key]), classes)
    return None if name is None else classes.index(name)


def count_declared(data: Data, labels: Iterable[str]) -> int:
    """Count the labels that `data.classes` or `data.label_map` names."""
    names = [*data.class_names, *(shown(str(label)) for label in data.label_map)]
    return sum(_match_by_spelling(_match_by_value(label, names), names) is not None for label in labels)


def _match_by_value(label: str, names: Sequence[str]) -> str:
    """Return the only name with the same numeric value, such as 1.0 for 1 or 1.5 for 1,50; else the label."""

    def value(text: str) -> tuple[str, str] | None:
        number = re.fullmatch(r"(-?[0-9]+)(?:[.,]([0-9]{1,2}))?", text)
        return number and (number[1], (number[2] or "").rstrip("0"))

    matching = {name for name in names if value(name) == value(label)} if value(label) and label not in names else set()
    return matching.pop() if len(matching) == 1 else label


def _match_by_spelling(label: str, names: Sequence[str]) -> str | None:
    """Return the name that equals this label, or else the only name that differs just in case and separators."""
    if label in names:
        return label
    matching = [name for name in names if _normalise_spelling(name) == _normalise_spelling(label)]
    return matching[0] if len(matching) == 1 else None


def _normalise_spelling(name: str) -> bytes:
    # A leading or trailing dash is a sign, as in -1 and HER2-.
    return normal(re.sub(r"(?<=\w)[\s_-]+(?=\w)", "", name.strip().casefold()))
