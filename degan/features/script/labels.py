"""The class names or vocabularies that a script declares (`labels=`), as the sites compare them.

The names come from a site's data, so they stay there. For each set the sites compare its size, a digest of the names
with their indices, and one of the names alone.
"""

import hashlib
import json
import operator
from collections.abc import Mapping
from typing import Any, NamedTuple

from degan.errors import UsageError
from degan.features.script.live_objects import instances, loaded_class

# All sets are named in one message.
MAX_SETS = 64
SINGLE_KEY, KEY_PREFIX = "data (classes)", "data (classes of "
EXPECTED = "expected a list of names, a dict of name to index, or a dict of several such"


class LabelDigest(NamedTuple):
    """What a site reports about one set of names."""

    size: str
    ordered: str
    unordered: str

    def __str__(self) -> str:
        return f"{self.size} of sha256 {self.ordered} (sorted: {self.unordered})"

    @classmethod
    def parse(cls, value: object) -> LabelDigest | None:
        """The inverse of `str`; None for any other value."""
        match str(value).removesuffix(")").split():
            case [size, "of", "sha256", ordered, "(sorted:", unordered] if size.isdecimal():
                return cls(size, ordered, unordered)
        return None


def undeclared_label_facts(has_own_data: bool) -> dict[str, str]:
    """Those of the script's largest `ImageFolder`, if any. Raises UsageError: the script must declare its labels."""
    if has_own_data:
        raise UsageError(
            "labels: each site has its own data, and may number its classes differently; declare the names in the "
            "order of their indices, as labels=dataset.classes, or labels=False if the data has no classes or words"
        )
    folders = instances(loaded_class("torchvision.datasets.folder", "DatasetFolder"))
    largest = max(folders, key=lambda one: len(getattr(one, "samples", ())), default=None)
    return label_facts(getattr(largest, "class_to_idx", None) or None)


def label_facts(labels: Any) -> dict[str, str]:
    """The values on which the sites must agree. Raises UsageError: `labels` cannot be used."""
    if labels is None or labels is False:
        return {}
    if not isinstance(labels, Mapping) or not labels or not all(map(_is_collection, labels.values())):
        return {SINGLE_KEY: str(_digest_of("labels", labels))}
    if len(labels) > MAX_SETS or not all(isinstance(name, str) and 0 < len(name) <= 64 for name in labels):
        raise UsageError(f"labels: expected at most {MAX_SETS} sets, each with a name of at most 64 characters")
    return {f"{KEY_PREFIX}{name})": str(_digest_of(f"labels[{name!r}]", one)) for name, one in labels.items()}


def describe_difference(ours: Mapping[str, Any], theirs: Mapping[str, Any], other: str) -> str | None:
    """Say where the labels in two sets of metadata differ; None if they do not. `other` is where `theirs` are from."""
    for key in sorted(ours.keys() | theirs.keys()):
        if ours.get(key) == theirs.get(key) or (key != SINGLE_KEY and not key.startswith(KEY_PREFIX)):
            continue
        name = "labels" if key == SINGLE_KEY else f"labels[{key.removeprefix(KEY_PREFIX)[:-1]!r}]"
        here, there = LabelDigest.parse(ours.get(key)), LabelDigest.parse(theirs.get(key))
        if here is None or there is None:
            found = f"declared {other}, but not here" if here is None else f"declared here, but not {other}"
        elif here.size != there.size:
            found = f"{here.size} names here, and {there.size} {other}"
        elif here.unordered == there.unordered:
            found = f"the same {here.size} names {other}, but in another order"
        else:
            found = f"other names {other} than here, although both have {here.size}"
        return f"{name}: {found}; use one fixed list at all sites, instead of deriving it from each site's data"
    return None


def _is_collection(value: Any) -> bool:
    return isinstance(value, Mapping | list | tuple | range | set | frozenset) or getattr(value, "ndim", 0) > 0


def _plain(value: Any) -> Any:
    return value.tolist() if hasattr(value, "tolist") else value


def _digest_of(argument: str, labels: Any) -> LabelDigest:
    labels = _plain(labels)
    if isinstance(labels, list | tuple | range):
        pairs = list(enumerate(map(_plain, labels)))
    elif isinstance(labels, Mapping):
        pairs = [(_plain(index), _plain(name)) for name, index in labels.items()]
        if all(isinstance(index, str) and isinstance(name, int) for index, name in pairs):
            pairs = [(name, index) for index, name in pairs]
    else:
        raise UsageError(f"{argument}: {EXPECTED}, found a {type(labels).__name__}")
    if not pairs:
        raise UsageError(f"{argument}: is empty; {EXPECTED}")
    for index, name in pairs:
        if not isinstance(index, int) or not isinstance(name, str | bytes | int | float):
            raise UsageError(f"{argument}: {EXPECTED}, found a {type(name).__name__} at a {type(index).__name__}")

    entries = sorted((operator.index(index), str(name)) for index, name in pairs)
    return LabelDigest(str(len(entries)), _sha256(entries), _sha256(sorted(name for _, name in entries)))


def _sha256(value: Any) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:16]
