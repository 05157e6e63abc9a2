"""How the workers are connected, and where a worker's secrets are."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from degan.errors import SettingsError
from degan.settings.schema.base import Name, Natural, Positive, Seconds, Settings, Weight


class Bus(Settings, frozen=True):
    """How the workers are connected, and what they do about absent and faulty peers.

    The default of `replay_bytes` is larger with slack 0, where a replay ends with exactly the weights of an
    undisturbed run. With `on_isolation: wait` a worker also waits for its own Redis, without a time limit.
    """

    lease_s: Annotated[float, msgspec.Meta(ge=1, le=1e6)] = 30.0
    replay_bytes: Natural | None = None
    unbounded_backlog: Positive = 64
    finish_timeout_s: Seconds = 60.0
    keep_result_h: Weight = 72.0
    stall_timeout_s: Seconds = 600.0
    begin_with: Positive | None = None
    min_peers: Natural = 0
    on_isolation: Literal["stop", "go_on", "wait"] = "stop"
    norm_gate: Weight = 10.0
    offences: Natural = 10
    threads: Positive | None = None

    def never_alone(self, workers: int) -> bool:
        """Whether a worker of a run with this number of workers waits when no peer is left."""
        return self.on_isolation == "wait" and (self.begin_with or workers) > 1

    def check(self, workers: int) -> None:
        """Refuse settings that do not fit this number of workers, or any.

        Raises:
            SettingsError: names the key.
        """
        if self.min_peers >= workers:
            raise SettingsError(
                f"bus.min_peers: {self.min_peers}, but a worker of this experiment has only {workers - 1} peers"
            )
        if self.begin_with is not None and self.begin_with > workers:
            raise SettingsError(f"bus.begin_with: {self.begin_with}, but this experiment has only {workers} workers")
        if 0 < self.norm_gate < 1:
            raise SettingsError(
                "bus.norm_gate: a value below 1 would reject normal updates; use 1 or more, or 0 to disable the filter"
            )


class Security(Settings, frozen=True):
    """Where this worker's certificates and keys are (`degan.settings.security`); `{worker}` in the path is its number.

    `study` is the identity of the study in which the worker is a site; `inputs` is a digest of the study's code,
    initial weights and batch size. `join` sets both.
    """

    folder: str | None = None
    study: Name | None = None
    inputs: Name | None = None
