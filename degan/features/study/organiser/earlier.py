"""Moves results that no longer match the study's file to `earlier/N` in the organiser's folder.

Nothing is deleted, because the relay may no longer have these results.
"""

import itertools
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import degan.settings
from degan.features.study.records import sites
from degan.migrations import studies
from degan.migrations.checkpoints import agreed_in
from degan.settings import Experiment
from degan.storage.runs import polled, provenance
from degan.storage.runs.folder import SETTINGS, read_run
from degan.storage.runs.lines import read_object
from degan.storage.runs.provenance import stored_in, undigested

FOLDER = "earlier"


def has_other_experiment(folder: Path, settings: Experiment, digests: Mapping[str, str]) -> bool:
    """Whether the folder has a report or a model produced with different settings, code or initial weights.

    Args:
        digests: see `degan.features.study.records.sites.Study`.
    """
    study = sites.read(folder)
    models = models_in(folder)
    if study is None or not (models or any(site.report for site in study.sites)):
        return False
    ours = degan.settings.agreed(settings)
    if stored_in(folder, ours) != undigested(ours):
        return True
    if study.experiment:
        return study.experiment != provenance.experiment_digest(settings)

    stored = read_run(folder).experiment
    agreed = [agreed_in({"agreed": {}} | manifest_of(model)) for model in models]
    agreed += [degan.settings.agreed(stored)] if stored else []
    ignored = [*provenance.FREE, *undigested(ours)]
    return study.digests != digests or studies.has_other_settings(agreed, ours, ignored)


def models_in(folder: Path) -> list[Path]:
    return sorted(folder.glob("w0/checkpoints/[0-9]*"))


def manifest_of(model: Path) -> dict[str, Any]:
    """The manifest of a checkpoint, unchecked; empty if it cannot be read."""
    return read_object(model / "manifest.json")


def archive_all(folder: Path) -> Path:
    """Move the folder's content; returns the new location, which is a run folder too. Raises OSError."""
    return _move(folder, [path for path in folder.iterdir() if path.name != FOLDER])


def archive_model(folder: Path, model: Path) -> Path:
    """Move one checkpoint, with a copy of the settings; returns the new location. Raises OSError."""
    target = _move(folder, [model])
    (target / SETTINGS).write_bytes((folder / SETTINGS).read_bytes())
    return target


def _move(folder: Path, paths: Sequence[Path]) -> Path:
    candidates = (folder / FOLDER / str(number) for number in itertools.count(1))
    target = next(candidate for candidate in candidates if not candidate.exists())
    # Move the identifying files last, so that after an interruption they still describe what remains.
    for path in sorted(paths, key=lambda path: path.name in (polled.FILE, SETTINGS)):
        moved = target / path.relative_to(folder)
        moved.parent.mkdir(parents=True, exist_ok=True)
        path.rename(moved)
    return target
