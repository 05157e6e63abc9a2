"""The extra checks of `degan join --check`: flags that replace guessed settings, and whether enough data is left."""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable
from pathlib import Path

from degan.data.dataset_summary import DatasetSummary
from degan.data.guesses import as_yaml
from degan.errors import DataError
from degan.features.privacy import privacy_record
from degan.features.privacy.privacy_record import PrivacyRecord, UnitCounts
from degan.utils import service_terms
from degan.utils.command_names import INVITED


def conclude(found: DatasetSummary, log: Callable[[str], None]) -> None:
    """Propose the site's settings; does nothing for a worker without an invitation.

    Raises:
        DataError: most images are left out, although no setting asks for that.
    """
    if INVITED not in os.environ:
        return
    if found.proposed:
        flags = (f"--set {shlex.quote(f'data.{key}={as_yaml(value)}')}" for key, value in found.proposed.items())
        log(f"if the guesses above are right, add to the command: {' '.join(flags)}")
    if found.most_lost:
        raise DataError(found.most_lost)


def report_units(counts: UnitCounts) -> None:
    """Pass the units of a private dry run to `degan join --check`, for the approver's page."""
    if folder := os.environ.get(service_terms.UNITS_FOLDER):
        privacy_record.write(Path(folder), PrivacyRecord("0", units=(counts,)))


def check_patients(patients: int, out: Path) -> None:
    """Enforce `min_patients` of a site's policy before anything is sent. Without patient IDs, each sample counts.

    Raises:
        DataError: the site has too few patients.
    """
    if patients < (minimum := service_terms.min_patients()):
        out.mkdir(parents=True, exist_ok=True)
        (out / service_terms.TOO_FEW_PATIENTS).touch()
        raise DataError(
            f"min_patients: this site's policy needs {minimum:,}, and it has {patients:,}; lower min_patients"
        )
