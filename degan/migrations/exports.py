"""Completes the description of an export that lacks `formats`, and has only one worker's summary of the scaling."""

from typing import Any

import msgspec

from degan.data.preprocessing import parse_formats


def upgraded(fields: dict[str, Any]) -> dict[str, Any]:
    """Today's form of a valid description's JSON."""
    steps, training = fields["preprocessing"], fields["training"]
    if "formats" in steps or steps.get("origin") == "dataset":
        return fields

    formats = parse_formats(fields.get("scaling", ""))
    split = fields["settings"].get("data", {}).get("split", {})
    if formats and split.get("kind") == "own" and training["workers"] > 1:
        formats = msgspec.structs.replace(formats, has_all_sites=training.get("is_alone", False))
    return fields | {"preprocessing": steps | {"formats": msgspec.to_builtins(formats)}}
