"""The sites that a sum is over, where it need not be over all seats.

Two results depend on one fixed set of sites: the sum before training (`degan.core.runtime.sums`), and the stages of a
private recipe (`degan.features.privacy.private_rounds`). A worker's folder has these files, each a list of seats:

    contributors.json   the set, once the sites have agreed on it
    awaited.json        for a site's service, until the sum before training is complete: the seats that it cannot omit
"""

from collections.abc import Sequence
from pathlib import Path

import msgspec

from degan.errors import os_errors
from degan.settings import Experiment
from degan.settings.schema.models import Pretrained
from degan.storage.runs.provenance import training_seats
from degan.utils.atomic import write_atomically
from degan.utils.structs import read_json_or_none

FILE = "contributors.json"
AWAITED = "awaited.json"


def may_omit_seats(settings: Experiment) -> bool:
    """Whether a sum over fewer than all seats is sound.

    Two masked sums that differ in one site would reveal that site's contribution exactly, and shared noise would fall
    short. A graph may come apart without a seat. The epsilon of workers that divide one dataset covers only their full
    total.
    """
    is_divided = settings.has_epsilon and settings.splits_one_dataset
    return not (settings.privacy.has_secure_sum or settings.mode.traits.gossips or is_divided)


def is_model_of_sums(settings: Experiment) -> bool:
    """Whether the model is computed from sums alone, so that it has no data of a seat that they omit."""
    return settings.has_epsilon or settings.is_discriminant


def write(home: Path, seats: Sequence[str], name: str = FILE) -> None:
    """Write a list of seats into a worker's folder. Raises UsageError."""
    with os_errors(f"cannot write {home / name}", "make room there"):
        write_atomically(home / name, msgspec.json.encode(seats))


def read(home: Path, name: str = FILE) -> tuple[str, ...] | None:
    """Read a list of seats from a worker's folder; None if it has none."""
    return read_json_or_none(home / name, tuple[str, ...])


def sentence(settings: Experiment, seats: Sequence[str]) -> str:
    """State whose data a result comes from; "" if it comes from all training seats, or `seats` is empty."""
    left_out = [seat for seat in training_seats(settings) if seat not in seats]
    if not seats or not left_out:
        return ""
    what = "The statistics of the inputs were"
    if is_model_of_sums(settings):
        what = "The model was"
    elif isinstance(settings.classifier, Pretrained):
        what = "The classifier's initial head was"
    return f"{what} computed from the data of {', '.join(seats)}, without {', '.join(left_out)}."
