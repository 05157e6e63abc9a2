"""Completes the manifest of a checkpoint, in memory.

| up to | the manifest lacks | which comes from |
| --- | --- | --- |
| 0.1.0 | the names of format 2 | `degan.migrations.checkpoint_format_1` |
| 0.1.0 | the class names | the records of the run folder |
| 0.3.0 | the state of a script's loop | its number of passes |
| 0.4.0 | `has_rates`, and some settings in `RATES` | the settings of the run folder |
| 0.9.0 | `settings_format`, and today's spelling of `agreed` | `degan.migrations.settings` |

A weights file does not state its class names up to 0.1.0, or its class gain up to 0.6.0.
"""

from pathlib import Path
from typing import Any

import degan.settings
from degan.errors import UsageError
from degan.migrations import checkpoint_format_1
from degan.migrations.settings import FORMAT_KEY, SETTINGS_FORMAT, current_agreed
from degan.storage.runs.folder import SETTINGS, recorded_classes
from degan.storage.runs.lines import read_object
from degan.storage.runs.provenance import undigested

FORMATS = (1, 2)
RATES = ("optimiser.lr_scale", "optimiser.generator_lr", "optimiser.discriminator_lr", "optimiser.ema_decay")


def upgraded(manifest: dict[str, Any], folder: Path) -> dict[str, Any]:
    """Today's form of the manifest of the checkpoint in `folder`.

    Raises:
        KeyError, TypeError, ValueError: not a manifest.
    """
    home = folder.parent.parent
    if manifest["format"] == 1:
        manifest = checkpoint_format_1.upgrade(manifest)
    manifest = manifest | {"agreed": agreed_in(manifest), FORMAT_KEY: SETTINGS_FORMAT}
    if not manifest.get("has_rates"):
        manifest = _with_rates(manifest, home.parent)
    return manifest | {"values": _completed(manifest["values"], home)}


def agreed_in(manifest: dict[str, Any]) -> dict[str, Any]:
    """The agreed settings of a manifest, in today's spelling. Raises KeyError, TypeError, ValueError."""
    agreed: dict[str, Any] = manifest["agreed"]
    return agreed if FORMAT_KEY in manifest else current_agreed(agreed)


def current_tensors[Tensor](manifest: dict[str, Any], optimiser: dict[str, Tensor]) -> dict[str, Tensor]:
    """The tensors of the optimiser's file that still apply, by an `upgraded` manifest."""
    outdated = manifest.get(checkpoint_format_1.OUTDATED, ())
    return {name: tensor for name, tensor in optimiser.items() if name not in outdated}


def class_names_beside(weights: Path) -> tuple[str, ...]:
    """The class names of a weights file that does not state them; empty outside of a checkpoint."""
    values = read_object(weights.with_name("manifest.json")).get("values", {})
    return tuple(_completed(values, weights.parent.parent.parent).get("class_names", ()))


def settings_beside(weights: Path) -> dict[str, Any]:
    """The agreed settings of a weights file that does not state its class gain; empty outside of a checkpoint."""
    return dict(read_object(weights.with_name("manifest.json")).get("agreed", {}))


def _with_rates(manifest: dict[str, Any], run: Path) -> dict[str, Any]:
    agreed = manifest["agreed"]
    try:
        rates = undigested(degan.settings.agreed(degan.settings.load(run / SETTINGS, is_start=False)))
    except UsageError:
        # A host's run folder has no settings at a resume, so any value must be accepted.
        return manifest | {"unrecorded": list(undigested(agreed | dict.fromkeys(RATES)))}
    return manifest | {"agreed": agreed | rates, "has_rates": True}


def _completed(values: dict[str, Any], home: Path) -> dict[str, Any]:
    values = dict(values)
    if "passes" in values:
        values.setdefault("loop", {"done": values["passes"]})

    # The records of a raw dataset name the groups of its split, which need not be the outputs of the model.
    has_unnamed_classes = values.get("classes") and values.get("sample_shape") and "class_names" not in values
    if has_unnamed_classes and (names := recorded_classes(home.parent, home, values["classes"])):
        values["class_names"] = list(names)
    return values
