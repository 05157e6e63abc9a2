"""A worker's record of a run with `privacy.epsilon`: the units that its sums had, and what they were charged.

Every statement of a run's unit is made from this record. Its counts stay at the site, like `data.json`; only
`UnitCounts.kind` goes to a study's organiser and onto cards.
"""

from pathlib import Path
from typing import Annotated

import msgspec

from degan.errors import UsageError, os_errors
from degan.storage.runs.provenance import Unit
from degan.utils.atomic import write_atomically

FILE = "epsilon.json"
Receipt = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{1,64}\Z")]


class UnitCounts(msgspec.Struct, frozen=True, kw_only=True):
    """The units of a training set. In a copy from its host, all counts are 0.

    Attributes:
        is_patient: whether patients are named. Otherwise a unit is an image or a volume.
        unnamed: the number of images without a patient.
        joined: by how many the units are fewer because they share copies of an image.
        invited_by: the `data.group_by` of an invitation, if the units are its groups and the site names no patients.
    """

    is_patient: bool
    units: int
    images: int
    unnamed: int = 0
    joined: int = 0
    invited_by: str = ""

    @property
    def kind(self) -> Unit:
        return "patient" if self.is_patient else "image"

    def __str__(self) -> str:
        if not self.images:
            return "each patient" if self.is_patient else "each image or volume"
        if self.is_patient:
            text = f"each of {self.units:,} patients with {self.images:,} images"
            text += f"; each of the {self.unnamed:,} images without a patient counts as one" if self.unnamed else ""
            return text + (f"; {self.joined:,} more are merged with these, as they share copies" if self.joined else "")
        if self.invited_by:
            text = f"each of {self.units:,} groups by the invitation's {self.invited_by!r}, with {self.images:,} images"
        elif self.units + self.joined < self.images:
            text = f"each of {self.units:,} volumes or images, with {self.images:,} slices"
        else:
            text = f"each of {self.units:,} images"
        return text + (f"; {self.joined:,} copies share the weight of their original" if self.joined else "")


class PrivacyRecord(msgspec.Struct, frozen=True):
    """The content of `FILE`.

    Attributes:
        receipt: the name under which the ledger records this worker's charges.
        charged: their total, in mu^2.
        units: those of each version of the data on which a sum was released.
        is_estimated: whether the run began without a record, so that `charged` partly follows from its checkpoints.
    """

    receipt: Receipt
    charged: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    units: tuple[UnitCounts, ...] = ()
    is_estimated: bool = msgspec.field(default=False, name="has_released_units")

    @property
    def kind(self) -> Unit | None:
        """The unit that holds for all released sums; None if there are none."""
        return min((one.kind for one in self.units), key="patient".__eq__, default=None)

    def epsilon(self, delta: float) -> float | None:
        """What the charges amount to; None if they are only estimated."""
        from degan.features.privacy.gaussian import epsilon_of

        return None if self.is_estimated else round(float(epsilon_of(self.charged**0.5, delta)), 4)


def write(home: Path, record: PrivacyRecord) -> None:
    """Write the record into a worker's folder. Raises UsageError."""
    with os_errors(f"cannot write {home / FILE}", "make room there"):
        write_atomically(home / FILE, msgspec.json.encode(record))


def read(home: Path) -> PrivacyRecord | None:
    """Read the record in a worker's folder; None if it has none. Raises UsageError: it is damaged."""
    try:
        return msgspec.json.decode((home / FILE).read_bytes(), type=PrivacyRecord)
    except FileNotFoundError, NotADirectoryError:
        return None
    except (OSError, msgspec.MsgspecError) as error:
        raise UsageError(f"{home / FILE} cannot be read ({error}); restore it, or start a new run") from None
