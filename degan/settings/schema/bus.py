"""How the workers are connected, and where a worker's secrets are."""

from typing import Annotated, Literal

import msgspec

from degan.errors import SettingsError
from degan.settings.schema.base import AgreedIfSet, Name, Natural, Positive, Private, Seconds, Settings, Weight

# As `peers.types.MAX_SEATS`; importing that would load NumPy into every command.
MAX_SEATS = 256
# After a death a stream has no means until the lease expires, and nobody waits for a rejoin.
STREAM_LEASE_S = 10.0


class Bus(Settings, frozen=True):
    """How the workers are connected, and what they do about absent and faulty peers.

    The default of `replay_bytes` is larger with slack 0, where a replay ends with exactly the weights of an
    undisturbed run. With `on_isolation: wait` a worker also waits for its own Redis, without a time limit.
    """

    lease_s: Annotated[float, msgspec.Meta(ge=1, le=1e6)] = 30.0
    """How long a lease lasts. When it expires, the other workers continue without its worker. For
    `streaming_diloco` in a script or by the clock, the default is 10, except in a study."""
    replay_bytes: Natural | None = None
    """The most bytes of a worker's past rounds that its Redis keeps, so that a restarted peer can replay them from its
    checkpoint. Without a value: 512 MiB where slack is 0, else 64 MiB."""
    unbounded_backlog: Positive = 64
    """Rounds that are kept where slack is `null`."""
    finish_timeout_s: Seconds = 60.0
    """How long a worker waits for the others at the end. With a bounded `slack`, transfers extend it, and a peer's
    last updates are awaited for at least `stall_timeout_s`."""
    keep_result_h: Private[Weight] = 72.0
    """For how many hours a worker that was away at the end can still get the final model, or a study's bundles."""
    stall_timeout_s: Seconds = 600.0
    """A worker is excluded if others wait for it, and it makes no progress for this time plus twice `local_time_s`. At
    its default (for a script, seven days) the limit follows the [pace of the run](reliability.md#hangs) instead."""
    begin_with: Positive | None = None
    """How many workers are enough to start or resume a run after `connect_timeout_s`; the others join later. With
    fewer, a worker waits indefinitely. Without a value all are needed. Once the run has begun, a worker
    takes the others' value."""
    min_peers: Natural = 0
    """A worker with fewer live peers is on the smaller side of a partition: it pauses until they are back, then takes
    their state. In the modes with a leader it does not lead."""
    on_isolation: Private[Literal["stop", "go_on", "wait"]] = "stop"
    """What a worker does when it has lost all its peers. `stop`: it continues for `connect_timeout_s`; if nobody is
    back by then, it saves a checkpoint and ends with exit code 3. `go_on`: it continues alone. `wait`: it saves, and
    begins no step until a peer is back (unless `begin_with` is 1). See [Isolation](reliability.md#isolation)."""
    norm_gate: Weight = 10.0
    """A contribution with more than this many times the usual norm of its part is rejected. 0 disables the filter."""
    offences: Natural = 10
    """A sender with this many outstanding violations is banned for the rest of its incarnation. 0 means never. Each
    rejected contribution is a violation; 20 accepted contributions cancel one."""
    threads: Private[Positive | None] = None
    """Threads that decode and apply the peers' vectors; results do not depend on it. Without a value: one more than
    the worker's cores that PyTorch leaves spare, at least half of its cores, and at most 4. A script has 1, or
    2 if it exchanges a large model in every step."""
    share: Private[Weight | tuple[Weight, ...]] = 1.0
    """With `mode.route: all_reduce`: how many chunks this worker averages, relative to the others, or a list with a
    share for each worker. See [thin links and closed ports](all_reduce.md#thin-links-and-closed-ports)."""
    max_workers: AgreedIfSet[Annotated[int, msgspec.Meta(ge=2, le=MAX_SEATS)] | None] = None
    """How many worker numbers the run can give out, those of `peers` included. With it,
    [workers that were not planned](hosts.md#adding-a-machine) can join, and `begin_with` defaults to 2."""
    divergence_limit: Private[Weight] = 30.0
    """A worker whose update grows this many times, far beyond the others', is left out and reset. 0 disables the check.
    With the default, the update must also be far larger than the weights. See
    [Divergence](reliability.md#divergence)."""

    def share_of(self, worker: int) -> float:
        """A worker's share of the chunks. A list has none for a worker that was not planned, which gets 1."""
        if isinstance(self.share, tuple):
            return self.share[worker] if worker < len(self.share) else 1.0
        return self.share

    def waits_when_alone(self, workers: int) -> bool:
        """Whether a worker of a run with this number of workers waits when no peer is left."""
        return self.on_isolation == "wait" and (self.begin_with or workers) > 1

    def check(self, workers: int) -> None:
        """Refuse settings that are invalid, or do not fit this number of workers.

        Raises:
            SettingsError: names the key.
        """
        if self.min_peers >= workers:
            raise SettingsError(
                f"bus.min_peers: {self.min_peers}, but a worker of this experiment has only {workers - 1} peers"
            )
        if self.begin_with is not None and self.begin_with > workers:
            raise SettingsError(f"bus.begin_with: {self.begin_with}, but this experiment has only {workers} workers")
        if isinstance(self.share, tuple) and len(self.share) != workers:
            raise SettingsError(
                f"bus.share: expected a share for each of the {workers} workers, found {len(self.share)}"
            )
        if 0 < self.divergence_limit < 1:
            raise SettingsError("bus.divergence_limit: a value below 1 is no growth; use 1 or more, or 0 for no check")
        if 0 < self.norm_gate < 1:
            raise SettingsError(
                "bus.norm_gate: a value below 1 would reject normal updates; use 1 or more, or 0 to disable the filter"
            )


class Security(Settings, frozen=True):
    """Where this worker's certificates and keys are (`degan.settings.security`); `{worker}` in the path is its number.

    `study` is the identity of the study in which the worker is a site; `inputs` is a digest of the study's code,
    initial weights and batch size. `join` sets both.
    """

    folder: Private[str | None] = None
    """Folder with this worker's certificates, password and run key. `{worker}` in it stands for its number."""
    secret: Private[str | None] = None
    """File with the [secret of workers that are started by hand](hosts.md#by-hand), the same on every host. `none`
    allows open Redis servers on a network, without encryption. It has no effect with `folder`."""
    study: Name | None = None
    """The identity of the study in which this worker is a site; `degan join` sets it from the invitation. Checkpoints
    and results of another study are refused, and a request to stop ends this site only."""
    inputs: Private[Name | None] = None
    """A digest of the study's code, initial weights and batch size; `degan join` sets it from the invitation. Results
    with another digest belong to another experiment."""

    @property
    def incarnation_prefix(self) -> str:
        """The start of the names of this worker's incarnations, which separates the keys of different studies."""
        return f"{self.study[-8:]}." if self.study else ""
