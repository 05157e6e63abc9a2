"""The defaults that `privacy.secure_sum` implies for other settings, and the settings that conflict with it.

Conflicts that only a rehearsal of the algorithm reveals are refused by `degan.features.secure_sum.contract`.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from msgspec.structs import replace

from degan.errors import SettingsError
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.privacy import MAX_SITES, Privacy


def with_defaults(experiment: Experiment, given: Mapping[str, Any]) -> Experiment:
    """Apply the defaults of a secure sum: all workers in each round, and waiting if they are too few.

    `bus.begin_with` is raised to the minimum number of sites in a sum, since no round can begin with fewer.
    """
    mode, bus = experiment.mode, experiment.bus
    if not experiment.privacy.has_secure_sum or not isinstance(mode, Federated):
        return experiment
    if "fraction" not in given.get("mode", {}) and mode.fraction == Federated().fraction:
        mode = replace(mode, fraction=1.0)
    if "on_isolation" not in given.get("bus", {}):
        bus = replace(bus, on_isolation="wait")
    if bus.begin_with is not None:
        min_sites = min(experiment.workers, experiment.privacy.min_sites(experiment.workers))
        bus = replace(bus, begin_with=max(bus.begin_with, min_sites))
    return replace(experiment, mode=mode, bus=bus)


def check(experiment: Experiment) -> None:
    """Refuse settings that conflict with a secure sum, and secure-sum settings if it is off. Raises SettingsError."""
    privacy, mode = experiment.privacy, experiment.mode
    if not privacy.has_secure_sum:
        for name in ("change_range", "value_range", "identities"):
            if getattr(privacy, name) != getattr(Privacy(), name):
                raise SettingsError(
                    f"privacy.{name}: belongs to the secure sum; set privacy.secure_sum, or leave it out"
                )
        return

    if not isinstance(mode, Federated):
        raise SettingsError(
            f"mode.name: {mode.__struct_config__.tag} cannot have privacy.secure_sum, which hides the answers of "
            "federated rounds in their mean; choose federated, or an algorithm that derives from OnRounds"
        )
    _check_sites(privacy, mode, experiment.workers)
    for key, value, why, fix in _conflicts(experiment, mode):
        raise SettingsError(f"{key}: {value} cannot coexist with privacy.secure_sum, because {why}; {fix}")


def _check_sites(privacy: Privacy, mode: Federated, workers: int) -> None:
    min_sites, training = privacy.min_sites(workers), workers - (not mode.leader_trains)
    if min_sites > training:
        available = f"there are only {workers}" + ("" if mode.leader_trains else ", and the leader does not train")
        raise SettingsError(f"privacy.secure_sum: a sum needs {min_sites} sites, but {available}; add sites")
    if workers > MAX_SITES:
        raise SettingsError(f"privacy.secure_sum: supports at most {MAX_SITES} sites, but there are {workers}")


def _conflicts(experiment: Experiment, mode: Federated) -> Iterator[tuple[str, object, str, str]]:
    """Yield the key, value, cause and fix of each conflict."""
    run, removal_fix = experiment.run, "leave it out"
    if mode.algorithm == "SCAFFOLD" and not mode.is_own:
        yield "mode.name", "scaffold", "its leader keeps each site's control", "choose fedprox or fedavg"
    if mode.reduce != "mean":
        yield "mode.reduce", mode.reduce, "robust aggregation reads single answers", "set it to mean"
    if mode.codec != "raw":
        yield "mode.codec", mode.codec, "masked values cannot be compressed", "set it to raw"
    if mode.sampling != "uniform":
        yield "mode.sampling", mode.sampling, "it needs each site's class counts", "set it to uniform"
    if mode.weighting == "kl":
        yield "mode.weighting", "kl", "it needs each site's class counts", "set it to size or uniform"
    if mode.weighting == "work":
        yield "mode.weighting", "work", "it needs each site's count of steps", "set it to size or uniform"

    cohort_reason = "the difference between the sums of two cohorts shows single sites"
    if mode.cohort is not None:
        yield "mode.cohort", mode.cohort, cohort_reason, removal_fix
    if mode.fraction != 1:
        yield "mode.fraction", mode.fraction, cohort_reason, "set it to 1"
    if mode.optimiser_state == "average":
        yield "mode.optimiser_state", "average", "Adam's moments vanish in fixed point", "set it to keep or reset"
    if experiment.bus.on_isolation != "wait":
        yield "bus.on_isolation", experiment.bus.on_isolation, "too few sites must save and wait", "set it to wait"
    if run.early_stopping:
        yield run.early_stopping, run.patience or run.target, "no validation metric leaves a site", removal_fix
    if run.share_verdict:
        yield "run.share_verdict", "true", "no metric leaves a site", removal_fix
    if run.share_curves:
        yield "run.share_curves", "true", "no metric leaves a site", removal_fix
    if run.share_classes:
        yield "run.share_classes", "true", "no metric leaves a site", removal_fix
