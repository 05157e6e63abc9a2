"""The options that all communication patterns share."""

from dataclasses import dataclass

# The models drift apart while a pass by the clock is in overtime, so after so many passes a worker waits instead.
MAX_OVERTIME_PASSES = 10


@dataclass(frozen=True)
class Options:
    """The options that all communication patterns share. Times are in seconds.

    Attributes:
        min_peers: this worker pauses while fewer peers than this are alive or have finished.
        norm_gate, offences: `factor` and `most_offences` of `peers.vectors.update_filter.UpdateFilter`; 0 for off.
        lease_s: how long a lease lasts without renewal.
        timeout_s: how long to wait for absent workers at startup.
        begin_with: the run starts with this many workers, including this one, once no other has arrived for
            `timeout_s`. Until there are that many, a worker waits indefinitely. None requires all workers within
            `timeout_s`.
        checkpoint_lag: by how many steps the newest checkpoints of workers that were killed together may differ.
            Only for a resume from a common step.
        stall_timeout_s: how long a live peer may block a wait while nothing is transferred. A worker that makes no
            progress for so long leaves the others (`peers.membership.hangs`), and their waits get the time for that.
        follows_pace: whether the limit for a hang follows the pace of the run instead.
        margin_s: with passes by the clock under a staleness bound, how long the workers train on before they wait for a
            silent peer; else None.
        finish_timeout_s: how long to wait for the others to finish.
        share: in an all-reduce, how many chunks this worker owns, relative to the others.
    """

    min_peers: int = 0
    norm_gate: float = 10.0
    offences: int = 10
    lease_s: float = 30.0
    timeout_s: float = 30.0
    begin_with: int | None = None
    stall_timeout_s: float = 600.0
    finish_timeout_s: float = 60.0
    checkpoint_lag: int = 0
    share: float = 1.0
    follows_pace: bool = False
    margin_s: float | None = None

    @property
    def may_start_apart(self) -> bool:
        """Whether workers without a common checkpoint may each resume from their newest one."""
        return False
