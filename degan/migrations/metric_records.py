"""Reads the records of metrics.jsonl that have a former name, or lack a field."""

from collections.abc import Mapping
from typing import Any

# The keys of former metrics, each with that of the metric as which it is shown. Copies were counted in DINOv2's
# features. The records keep their names, because the methods differ.
FORMER_KINDS = {"copies_dinov2": "copies_training", "copies_dinov2_fast": "copies_training"}
_VALIDATION_PREFIX = "validation "


def is_validation(line: Mapping[str, Any]) -> bool:
    """The field `is_validation` of a custom metric's record. Before it existed, the name's prefix said so."""
    if "is_validation" in line:
        return line["is_validation"] is True
    return str(line.get("metric")).startswith(_VALIDATION_PREFIX) and line.get("ranks") is not True
