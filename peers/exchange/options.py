"""The options of an exchange: its rule, staleness bound and reduction."""

from dataclasses import dataclass

from peers import options
from peers.rules.outer import OuterStep


@dataclass(frozen=True)
class Options(options.Options):
    """The options of an exchange, in addition to those of `peers.options.Options`.

    Attributes:
        slack: the staleness bound in steps; None for unbounded.
        exchange: gradients or parameters.
        own: for gradients, when the local gradient is applied: immediate, or delayed like the peers' gradients;
            lookahead is delayed, and keeps the pending gradients (`peers.rules.gradients`).
        reduce: mean (over the members), sum (gradients only), or a robust aggregation from `peers.vectors.reduce`.
            Robust aggregation needs a bound and, for gradients, `is_delayed`.
        byzantine: for the trimmed mean, how many of the workers may be byzantine.
        keep_rounds: how many rounds an outbox keeps for peers that lag or replay.
        least_rounds: how many rounds it keeps when Redis is full; None for `keep_rounds`.
        replay_rounds: how many rounds it keeps even if every peer has applied them; None for `keep_rounds`.
        sync_periods: steps between the `state` messages, for sizing the outbox.
        outer: for parameters under a bound, makes the exchange a stream: workers count by their `work`, each mean moves
            shared weights by this step, and a joiner downloads while the others continue.
        is_solo: whether no peer can ever exist, and the rule would leave a lone worker's values as they are. No part
            is then copied or sent.
    """

    slack: int | None = 2
    exchange: str = "gradients"
    own: str = "immediate"
    reduce: str = "mean"
    byzantine: int = 1
    keep_rounds: int = 64
    least_rounds: int | None = None
    replay_rounds: int | None = None
    sync_periods: tuple[int, ...] = ()
    outer: OuterStep | None = None
    is_solo: bool = False

    @property
    def is_delayed(self) -> bool:
        """Whether the local gradient is applied with the peers', so that the replicas stay equal."""
        return self.own in ("delayed", "lookahead")
