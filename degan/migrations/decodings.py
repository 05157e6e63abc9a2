"""Replaces the version of the decoding rules, which histories and exports stored up to 0.8, by its values."""

from typing import Any


def of_version(version: int) -> dict[str, Any]:
    """Return the fields of `degan.data.folder.reading.Reading`.

    Version 1 applied no orientation or spacing, and scaled CT by each file's window. Version 3 added colour profiles.
    """
    return {"applies_geometry": version >= 2, "applies_profiles": version >= 3, "ct_by_header": version == 1}


def upgrade(description: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of an export's description in today's form. Damaged ones are left for the caller to refuse."""
    steps = description.get("preprocessing")
    if not isinstance(steps, dict) or "reading" not in steps:
        return description

    # A run without a history stored null.
    decoding = of_version(steps["reading"] if isinstance(steps["reading"], int) else 3)
    is_decoded = steps.get("origin") != "dataset" and steps.get("mode") is not None
    values = {
        "applies_geometry": decoding["applies_geometry"],
        "ct_by_header": decoding["ct_by_header"],
        "colour_profile": "sRGB" if is_decoded and decoding["applies_profiles"] else None,
    }
    return description | {"preprocessing": steps | values}
