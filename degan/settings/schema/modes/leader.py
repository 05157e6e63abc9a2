"""The settings of all leader-based modes: which workers may lead, how many answers a round needs, and its deadline."""

import math

from degan.errors import SettingsError
from degan.settings.schema.base import Natural, Positive, Seconds, Settings, Share

# How long a live worker may take for one pass of a script. A deadline this long means none.
MAX_PASS_S = 7 * 86_400.0

Leaders = Positive | list[Natural] | None
"""Workers that may lead, in this order: the first n workers, or a list of numbers. Without a value: the first three
workers, or all where there are fewer; all with `bus.begin_with` or `bus.on_isolation: wait`."""
Quorum = Share
"""A round with fewer answers than this share of the workers that were asked is void: it changes nothing."""


class Deadline(Settings, frozen=True):
    """Leaves slow workers out of a round, so the model learns less from their data. By default there is no deadline."""

    floor_s: Seconds = 10.0
    """With a deadline, the shortest wait after the leader's own training."""
    ceiling_s: Seconds | None = None
    """The deadline, from the start of a round. The training time is added to it, and it is extended while most workers
    are still transferring. `null`: a round waits for every live worker."""

    @property
    def limit_s(self) -> float:
        """`ceiling_s`, or infinity without one."""
        return math.inf if self.ceiling_s is None else self.ceiling_s

    @property
    def is_set(self) -> bool:
        return self.limit_s < MAX_PASS_S


def check_leaders(leaders: Leaders, leader_trains: bool, deadline: Deadline, workers: int) -> None:
    """Refuse leaders that do not exist, and a deadline whose bounds are in the wrong order.

    Raises:
        SettingsError: names the key.
    """
    if isinstance(leaders, int) and leaders > workers:
        raise SettingsError(f"mode.leaders: {leaders} leaders, but there are only {workers} workers; lower it")
    if isinstance(leaders, list):
        unknown = [leader for leader in leaders if leader >= workers]
        if unknown:
            raise SettingsError(f"mode.leaders: {unknown[0]} is not a worker number; expected 0 to {workers - 1}")
        if not leaders or len(set(leaders)) < len(leaders):
            raise SettingsError("mode.leaders: name at least one worker, and each only once")
    if not leader_trains and workers == 1:
        raise SettingsError("mode.leader_trains: the only worker leads, so nobody would train; use more workers")
    if deadline.floor_s > deadline.limit_s:
        raise SettingsError("mode.deadline: floor_s is above ceiling_s; lower it, or raise ceiling_s")
