"""Verifies class names against a model that has only their digest.

The organiser of a study without `data.classes` never gets the names. The sites compare and report only their digest.
"""

import hashlib
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from safetensors import safe_open

from degan.data.dataset_summary import UNLABELLED
from degan.data.names import few, normal
from degan.errors import UsageError
from degan.storage.runs import polled, provenance

# The key in the metadata of an export.
KEY = "classes_digest"
_MAX_LISTED = 20


def as_fact(names: Sequence[str], has_own_data: bool) -> dict[str, Any]:
    """The classes as workers compare them. A site's folder names stay there, because they may be patients' names."""
    digest = hashlib.sha256("\n".join(names).encode()).hexdigest()
    if has_own_data:
        return {"data (classes)": f"{len(names)} of sha256 {digest[:16]} (declare them in data.classes)"}
    return {"data (classes)": list(names) if len(names) <= _MAX_LISTED else f"{len(names)} of sha256 {digest}"}


def has_digest(names: Sequence[str], digest: str) -> bool:
    """Whether sites with these classes, in this order, report this digest."""
    return any(provenance.digest_of(as_fact(names, has_own_data)) == digest for has_own_data in (True, False))


def recover(digest: str, names: Sequence[str]) -> tuple[str, ...]:
    """The classes with this digest, if they are `names` in the given or in alphabetical order; else empty."""
    return next((tuple(order) for order in (names, sorted(names, key=normal)) if has_digest(order, digest)), ())


def reported(run: Path) -> str:
    """The digest of the class names that most sites have reported to an organiser's folder; "" if there is none."""
    sites = remote.sites if (remote := polled.read(run)) else []
    current = [site.provenance for site in sites if site.provenance and site.state != polled.OTHER_SETTINGS]
    digests = Counter(one.classes for one in current if one.classes)
    digest = max(digests, key=digests.__getitem__, default="")
    # Sites with a raw dataset need not compare the names of their classes.
    return "" if has_digest([UNLABELLED], digest) else digest


def from_weights(file: Path) -> str:
    """The digest of the class names of a `.safetensors` file; "" if it is unknown. Raises as `safe_open` does."""
    with safe_open(file, "numpy") as weights:
        stored = (weights.metadata() or {}).get(KEY)
    # The file may be RUN/wN/checkpoints/STEP/NAME.
    is_checkpoint = file.parent.parent.name == "checkpoints"
    return stored or (reported(file.parent.parent.parent.parent) if is_checkpoint else "")


def check_unnamed(digest: str, names: Sequence[str], is_declared: bool, setting: str) -> str:
    """Check the data's classes against a model that lacks their names; returns a warning, or "" if they are the same.

    Args:
        digest: the digest of the model's classes; "" if it is unknown.
        is_declared: whether the user has given `names` as the order of the model's outputs.
        setting: how to give that order.

    Raises:
        UsageError: the model has other classes, or another order.
    """
    if (recovered := recover(digest, names)) == tuple(names):
        return ""
    if recovered:
        raise UsageError(f"data.classes: the model's classes are in the order {few(recovered)}; use it in {setting}")
    are_labels = all(name == str(label) for label, name in enumerate(names))
    if digest and not (is_declared or are_labels):
        raise UsageError(
            f"data.classes: the sites have trained this model on other classes than {few(names)}, and their names "
            f"stayed there; ask a site for them, give them in its order as {setting}, and map other labels with "
            "data.label_map"
        )
    known = "the sites have other names for the model's classes" if digest else "the model does not name its classes"
    return f"{known}; its outputs are taken for {few(names)}, in this order; {setting} gives another"
