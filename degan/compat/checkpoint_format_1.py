"""Reads checkpoints of format 1, which degan 0.1 wrote, as format 2.

The files are the same. Settings have other names (`degan.migrations.setting_names`), and so have the values that the
exchange keeps beside its arrays. A cursor is now a round and a number; in format 1 a cursor was a list of each.

With alternating updates a step had two rounds, one for each network. Such a checkpoint loses its cursors and the norms
of its update filter, which counted those rounds. One with `remote: hold` loses the gradients that were still held back.
"""

from __future__ import annotations

from typing import Any

from degan.migrations.setting_names import migrate_settings

# The key of an upgraded manifest that names the tensors which no longer apply.
OUTDATED = "outdated"


def upgrade(manifest: dict[str, Any]) -> dict[str, Any]:
    """Convert a format 1 manifest to format 2.

    Raises:
        KeyError, TypeError, ValueError: not a manifest of format 1.
    """
    agreed = migrate_settings(manifest["agreed"])
    values = dict(manifest["values"])
    outdated = []
    mode = dict(values.get("mode", {}))
    if "carry" in mode:
        rule = dict(mode.pop("carry"))
        broken = {"broken": rule["broken"]} if "broken" in rule else {}
        mode["rule"] = broken | {"offences": rule.get("strikes", [])}
        if manifest["agreed"].get("mode.updates") == "alternating":
            mode["followed"] = {}
            outdated = ["mode.norms"]
        mode["followed"] = {
            peer: [incarnation, rounds[-1], numbers[-1]]
            for peer, (incarnation, rounds, numbers) in mode["followed"].items()
        }
        if mode["parts"]:
            mode["parts"] = {("proposals" if name == "wishes" else name): x for name, x in mode["parts"].items()}
    values["mode"] = mode
    return {**manifest, "agreed": agreed, "values": values, OUTDATED: outdated}
