"""The kinds of experiment that a site's service runs."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from launch.study.policy import Policy

TRAIN = "train"


class ExperimentKind(NamedTuple):
    """How a site runs one kind of experiment.

    Attributes:
        module: runs as `python -m MODULE` with a worker's arguments; its `main` takes them and returns the exit code.
        arguments: returns its extra arguments, given the site's policy and the service's folder.
        objection: returns why a policy declines it, or "". None for training, which `launch.study.policy` checks.
    """

    module: str
    arguments: Callable[[Policy, Path], list[str]]
    objection: Callable[[Policy], str] | None = None


def _stats_arguments(policy: Policy, folder: Path) -> list[str]:
    limits = ["--min-count", str(policy.min_count), "--min-sites", str(max(policy.min_sites, policy.secure_sum or 0))]
    return ["--share", policy.stats_shared, *limits, "--site-folder", str(folder)]


KINDS = {
    # Only this service uses the seat, so any existing lease belongs to its own dead worker.
    TRAIN: ExperimentKind("degan.worker", lambda policy, folder: ["--resume", "latest", "--takeover", "--quiet"]),
    "stats": ExperimentKind(
        "degan.worker.stats", _stats_arguments, lambda policy: "stats is none" * (policy.stats_shared == "none")
    ),
}
