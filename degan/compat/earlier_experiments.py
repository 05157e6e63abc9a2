"""Bundled experiments of earlier releases.

In two cases `mnist-degan` stands for `mnist-degan-parameters`, the experiment that once had its name: a stored run of
that experiment is resumed, or a released command asks for what today's `own: lookahead` cannot do, and would be
refused. Every other command gets today's file.
"""

import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

log = logging.getLogger(__name__)

# These still load, but no list offers them.
SUPERSEDED = frozenset({"images", "photos", "mnist-degan-parameters", "smoke-fegan", "smoke-flgan", "smoke-mdgan"})

CHANGED = Path(__file__).resolve().parents[2] / "config" / "experiments" / "mnist-degan.yaml"
EARLIER = CHANGED.with_stem("mnist-degan-parameters")
# Only with these overrides has a release taken the earlier file.
KEYS = {"mode", "mode.name", "mode.carry", "mode.exchange", "mode.own", "mode.slack", "model"}
# Custom code that the lookahead may refuse only in a worker.
PARTS = {"classifier", "model", "optimiser", "algorithm"}


def version(
    read: Callable[[Path], dict[str, Any]], keys: set[str], parts: set[str], resumed: Callable[[str], Path] | None
) -> Path:
    """The file for a command; logs a warning for the earlier one.

    Args:
        read: gives the settings of a run folder, or of a file with the command's overrides; {} if they are refused.
        keys, parts: those of the command's overrides, and of its custom code.
        resumed: gives the folder of the run to resume from the experiment's name; None for a new run.
    """
    if not (resumed or parts & PARTS or keys & KEYS):
        return CHANGED
    today, earlier = read(CHANGED), read(EARLIER)
    stored = read(resumed(earlier["name"])) if resumed and earlier else {}
    today_matches, matches = (sum(one.get(key) == stored[key] for key in stored) for one in (today, earlier))
    is_refused = parts & PARTS or (keys & KEYS and not today)
    if not earlier or (not is_refused and matches <= today_matches):
        return CHANGED
    why = "its lookahead does not fit this command" if is_refused else "the resumed run has the earlier settings"
    log.warning("%s: %s, so %s is used; write that name", CHANGED.stem, why, EARLIER.stem)
    return EARLIER
