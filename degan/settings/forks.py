"""Which runs `degan fork` can branch, and what it may change."""

import re

from degan.settings.schema.experiment import Experiment

FORK_SETTINGS = (
    "name",
    *(f"regularisation.{name}" for name in ("r1_gamma", "r1_every", "gradient_penalty", "augment", "augment_target")),
    "regularisation.frechet",
    *(f"run.{name}" for name in ("steps", "minutes", "epochs", "target", "patience", "keep_checkpoints", "keep_best")),
    *(f"run.{name}_every" for name in ("evaluate", "snapshot", "checkpoint")),
    *(f"mode.{name}" for name in ("outer_lr", "lookahead_scale", "local_steps", "local_time_s")),
)


def fork_name(name: str, digest: str) -> str:
    """A name keeps runs apart at a Redis. Under its original's, a fork could not train beside that run."""
    return f"{re.sub(r'-fork-[0-9a-f]{6}$', '', name)[:52]}-fork-{digest[-6:]}"


def may_fork_change(key: str) -> bool:
    """Whether `degan fork` may change a key of `agreed`: the tensors of a checkpoint keep their meaning."""
    if key.startswith("optimiser."):
        return key.removeprefix("optimiser.") not in ("algorithm", "momentum", "mixed_precision")
    return key in FORK_SETTINGS or key.startswith("bus.")


def why_no_fork(settings: Experiment) -> str:
    """Empty if the run can be forked."""
    if settings.security.study is not None or settings.seats:
        return "the sites of a study keep their own state, and have agreed to these settings; submit a new experiment"
    if settings.has_epsilon or settings.mode.traits.has_noise:
        return "both branches of a private run would spend the same privacy budget; resume it, or start a new run"
    if settings.privacy.has_secure_sum:
        return "two secure sums of one round with other sites could reveal an update; start a new run with init_from"
    return ""
