"""Builds a worker's command line from an invitation, for `degan join` and for each experiment of a service."""

import contextlib
import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from degan.errors import UsageError
from degan.features.study.invitation import Invitation
from degan.features.study.options import override
from degan.settings import Experiment, code_option
from degan.utils.option_checks import check_not_overridden, no_effect, values_of
from degan.utils.paths import expand, outer_path
from degan.utils.service_terms import OWN_KEYS
from launch.hosts import nodes


def study_overrides(invited: Invitation, secrets: Path, root: str | None) -> list[str]:
    """The overrides that make a worker a site of this study.

    Args:
        secrets: the folder with the invitation's files.
        root: the folder with the site's data; None if the site did not specify one.
    """
    return [
        override("security.folder", str(secrets)),
        f"security.study={invited.identity}",
        override("security.inputs", invited.inputs),
        "run.record=true",
        *(["run.baseline=true"] if invited.collects("share_verdict") else []),
        *([override("data.root", str(Path(root).expanduser().absolute()))] if root else []),
    ]


def label_overrides(labels: Sequence[str]) -> list[str]:
    """The override for the values of `--label`. Raises UsageError."""
    label_map: dict[str, str] = {}
    for label in labels:
        spelling, _, name = (part.strip() for part in label.rpartition("="))
        if not spelling or not name:
            raise UsageError(f"--label {label}: expected SPELLING=CLASS, as in --label Pneumonie=pneumonia")
        if label_map.setdefault(spelling, name) != name:
            raise UsageError(
                f"--label {label}: {spelling} is {label_map[spelling]} already; give each spelling one class"
            )
    return [override("data.label_map", label_map)] if label_map else []


def sets_group_by(overrides: Sequence[str]) -> bool:
    """Whether a site's own overrides set `data.group_by`."""
    return "data.group_by" in _keys_of(overrides)


def unit_environment(overrides: Sequence[str]) -> dict[str, str]:
    """The variable that tells a worker which settings are the site's own, and so decide the unit of epsilon."""
    return {OWN_KEYS: "\n".join(_keys_of(overrides))}


def _keys_of(overrides: Sequence[str]) -> list[str]:
    return [one.partition("=")[0].strip() for one in overrides]


def check_options(root: str | None, overrides: Sequence[str], labels: Sequence[str]) -> None:
    """Raise UsageError for a data option of `degan join` or `degan serve` that has no effect."""
    roots = values_of(overrides, "data.root")
    if root and roots and roots[-1] != root:
        raise no_effect("--root", "--set data.root overrides it")
    check_not_overridden(overrides, "data.label_map", "--label", labels or None)


def check_root(experiment: Experiment) -> None:
    """Check that the invitation's data folder exists here, for a site without `--root`. Raises UsageError."""
    data = experiment.data
    if data.name == "folder" and not outer_path(expand(data.folder or "", "data.root")).exists():
        raise UsageError(f"there is no folder {data.root}; add --root DIR, the folder with this site's images")


def worker_arguments(
    worker: int, settings: Path, folder: Path, overrides: Sequence[str], code: str | None, experiment: Experiment
) -> list[str]:
    """The arguments of `python -m degan.worker`."""
    args = [str(worker), "--config", str(settings), "--out", str(folder)]
    args += [word for one in overrides for word in ("--set", one)]
    return args + code_option.to_args(code_option.for_workers(code, experiment))


def restore_secrets(folder: Path, files: Mapping[str, str]) -> None:
    """Rewrite secrets that a cleaner of temporary files has removed; a worker reads them at each reconnection."""
    # If the disk is full, the next call retries.
    with contextlib.suppress(OSError):
        if missing := {name: text for name, text in files.items() if not (folder / name).exists()}:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            # Another user may have created a folder of this name meanwhile.
            if folder.lstat().st_uid == os.getuid():
                nodes.write_secrets(folder, missing)
