"""Studies of degan 0.1 and 0.2: the organiser's folder, its invitations, and the folder of its results."""

import hashlib
import json
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

_DERIVED_PREFIX = "stored-"


def derived_identity(ca: str) -> str:
    """The identity of a study whose folder and invitations have none, from its CA certificate."""
    return _DERIVED_PREFIX + hashlib.sha256(ca.encode()).hexdigest()[:16]


def predates_identities(study: str | None) -> bool:
    return study is not None and study.startswith(_DERIVED_PREFIX)


def study_of_run(stored: str | None, invited: str | None) -> str | None:
    """The study of a run folder or checkpoint that names `stored`, for a site that is invited to `invited`.

    The runs of a study that predates identities name none, and so belong to any such study.
    """
    if stored is None and predates_identities(invited):
        return invited
    return stored


def served_names(acl: Path) -> list[str]:
    """The names of the experiments in a folder without `inputs.json`; only the relay's ACL has them. Raises OSError."""
    if not acl.exists():
        return []
    return re.findall(r"%R~degan:([^:\s]+):\*", acl.read_text())


def has_other_settings(stored: Iterable[Mapping[str, Any]], current: Mapping[str, Any], ignored: Iterable[str]) -> bool:
    """Whether results without a digest of their experiment come from other settings.

    Args:
        stored: the agreed settings of the folder, and those of each model. degan 0.2.0 kept the first model beside the
            settings of later experiments.
        ignored: the settings that change no result.
    """
    omitted = set(ignored)

    def relevant(agreed: Mapping[str, Any]) -> dict[str, Any]:
        return {key: value for key, value in json.loads(json.dumps(agreed)).items() if key not in omitted}

    return any(relevant(one) != relevant(current) for one in stored)
