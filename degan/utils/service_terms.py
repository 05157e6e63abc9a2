"""What a site's service (`degan serve`) tells the worker that it has started, through the environment."""

import contextlib
import os
from pathlib import Path

from degan.errors import DataError
from degan.utils.atomic import write_atomically
from degan.utils.structs import read_json_or_none

# The path of a JSON file that lists the workers not expected to take part. The service keeps it current.
ABSENT = "DEGAN_ABSENT"
# The policy's `min_patients`.
MIN_PATIENTS = "DEGAN_MIN_PATIENTS"
# The path of the policy, whose `budget` a private worker reads before each charge.
POLICY = "DEGAN_POLICY"
# The settings that are the site's own choice, not the invitation's, one key a line; `degan join` sets it too.
OWN_KEYS = "DEGAN_OWN_KEYS"
# The folder into which a private dry run writes the units that it finds; set by `degan join --check`.
UNITS_FOLDER = "DEGAN_UNITS_FOLDER"
# A worker with fewer patients creates this file in its run folder.
TOO_FEW_PATIENTS = "too-few-patients"
# A worker whose ledger refuses a charge creates this file beside the file of `ABSENT`.
EMPTY_BUDGET = "empty-budget"
# The differences between sums that the operator has approved, one a line; `degan join` sets it too.
APPROVED = "DEGAN_APPROVED"
# Set if the organiser has stopped the training: the worker only offers its newest checkpoint's model.
STOPPED = "DEGAN_STOPPED"
# The changed identities that the operator has approved, one `SEAT:FINGERPRINT` a line.
IDENTITIES = "DEGAN_IDENTITIES"
# A worker whose sum needs approval writes the `degan.features.secure_sum.differences.Difference` to this file of its
# run.
HELD = "held.json"


def is_served() -> bool:
    return ABSENT in os.environ


def approved() -> list[str]:
    return os.environ.get(APPROVED, "").splitlines()


def own_keys() -> list[str]:
    return os.environ.get(OWN_KEYS, "").splitlines()


def absent_workers() -> list[int]:
    """The workers whose sites have declined, have failed, await approval or are offline; [] without a service."""
    return read_json_or_none(Path(os.environ.get(ABSENT, "")), list[int]) or []


def note_empty_budget() -> bool:
    """Tell the service that the policy's budget has ended its worker; returns whether there is a service."""
    with contextlib.suppress(KeyError, OSError):
        Path(os.environ[ABSENT]).with_name(EMPTY_BUDGET).touch()
    return is_served()


def untrusted_file(folder: Path, seat: str) -> Path:
    """Where a worker leaves a seat's identity that it has refused; `folder` is that of the file of `ABSENT`."""
    return folder / f"{seat}.untrusted"


def untrusted(folder: Path) -> list[str]:
    """The refused identities, as `SEAT:FINGERPRINT`."""
    return [path.read_text(encoding="utf-8") for path in sorted(folder.glob("*.untrusted"))]


def ask_for_identity(seat: str, fingerprint: str) -> bool:
    """Whether the service's operator has approved a changed identity; if not, the service is told to ask."""
    entry = f"{seat}:{fingerprint}"
    if entry in os.environ.get(IDENTITIES, "").splitlines():
        return True
    with contextlib.suppress(KeyError, OSError):
        write_atomically(untrusted_file(Path(os.environ[ABSENT]).parent, seat), entry)
    return False


def min_patients() -> int:
    return int(os.environ.get(MIN_PATIENTS) or 0)


def check_patients(patients: int, out: Path) -> None:
    """Enforce `min_patients` of a site's policy before anything is sent. Without patient IDs, each sample counts.

    Raises:
        DataError: the site has too few patients.
    """
    if patients < (minimum := min_patients()):
        out.mkdir(parents=True, exist_ok=True)
        (out / TOO_FEW_PATIENTS).touch()
        raise DataError(
            f"min_patients: this site's policy needs {minimum:,}, and it has {patients:,}; lower min_patients"
        )
