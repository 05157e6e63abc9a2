"""The checks of `mode.route: all_reduce`, which partial exchange and federated rounds share."""

from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

from degan.errors import SettingsError

if TYPE_CHECKING:
    from degan.settings.schema.experiment import Experiment

ALL_REDUCE = "all_reduce"


class Conflict(NamedTuple):
    """A setting that an all-reduce cannot honour."""

    is_given: bool
    setting: str
    reason: str
    fix: str


def check_all_reduce(experiment: Experiment, reduce: str, of_mode: Iterable[Conflict], instead: str) -> None:
    """Refuse the settings that an all-reduce cannot honour. `instead` is the mode's other route.

    Raises:
        SettingsError: names the key.
    """
    bus, privacy = experiment.bus, experiment.privacy
    partial = "no worker sees a peer's whole update"
    common = [
        Conflict(privacy.has_secure_sum, "privacy.secure_sum", "a leader opens the sum", "remove it"),
        Conflict(experiment.has_epsilon, "privacy.epsilon", "a leader accounts for the rounds", "remove it"),
        Conflict(
            experiment.security.study is not None or bool(experiment.seats),
            "a study",
            "its relay carries all traffic anyway",
            "give each worker a node",
        ),
        Conflict(
            reduce in ("clipped_mean", "centered_clip"),
            f"mode.reduce: {reduce}",
            partial,
            "choose median or trimmed_mean",
        ),
        Conflict(bus.norm_gate not in (0, type(bus)().norm_gate), "bus.norm_gate", partial, "remove it"),
    ]
    for is_given, setting, reason, fix in (*common, *of_mode):
        if is_given:
            raise SettingsError(
                f"mode.route: {ALL_REDUCE} does not work with {setting}, because {reason}; {fix}, or set mode.route: "
                f"{instead}"
            )
