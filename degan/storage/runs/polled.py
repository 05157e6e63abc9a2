"""`sites.json`, which marks a folder whose records were polled from sites on other machines, not written by workers.

Such a folder has each site's records only at the steps at which it was polled, and one checkpoint: the joint model.
This module reads the fields that general readers of a run folder need. Whoever polls defines the rest of the file.
"""

from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from degan.storage.runs.lines import read_object
from degan.storage.runs.provenance import Provenance
from degan.utils.structs import convert_or_none

FILE = "sites.json"
# The states of a site whose metrics do not describe this experiment's result.
OTHER_SETTINGS, OTHER_MODEL = "other settings", "other model"


class PolledSite(msgspec.Struct, frozen=True):
    """One seat. `history` is None unless the site has sent its complete curves."""

    name: str
    state: str
    provenance: Provenance | None = None
    history: dict[str, Any] | None = None
    contributors: tuple[str, ...] = ()


class Polled(NamedTuple):
    """The sites, and the whole file as parsed JSON."""

    sites: list[PolledSite]
    plain: dict[str, Any]


def read(folder: Path) -> Polled | None:
    """Read the file; None for any other run folder."""
    plain = read_object(folder / FILE)
    sites = convert_or_none(plain.get("sites"), list[PolledSite])
    return None if sites is None else Polled(sites, plain)
