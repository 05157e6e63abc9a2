"""The confirmation of `degan stop`, which says whom the request reaches."""

from pathlib import Path

from degan.errors import UsageError
from degan.features.study import invitation
from degan.settings import build, parse
from degan.settings.loading import FILE
from degan.storage.runs import absence
from degan.storage.runs.folder import worker_folders


def stop_message(target: Path) -> str:
    if target.is_file() and target.with_suffix(".study").is_dir():
        return "all sites are asked to save and stop after their present round; each resumes with its own command"
    file = target / FILE if target.is_dir() else target
    if invitation.study_of(file):
        return f"this site is asked to save and stop; {_others_without_site(file)}; the same command resumes"
    # A worker that still waits for the others has not written its settings yet.
    study_note = "" if file.exists() else " (a site of a study stops only itself)"
    return f"all workers are asked to agree on a last step, and to save{study_note}; --resume latest resumes"


def _others_without_site(file: Path) -> str:
    """What the others do while the site with these settings is absent."""
    try:
        settings = build(parse(file.read_text(encoding="utf-8")), is_start=False)
    except OSError, ValueError, UsageError:
        return "the others are not"
    return absence.others_without(settings, next(iter(worker_folders(file.parent)), None))
