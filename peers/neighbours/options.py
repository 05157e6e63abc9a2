"""The options of averaging on a graph."""

from dataclasses import dataclass

from peers import options

STALE_GOSSIP = "a neighbour's late weights pull a worker back, which can cost over half of the training's progress"


@dataclass(frozen=True)
class Options(options.Options):
    """The options of averaging on a graph, in addition to those of `peers.options.Options`.

    Attributes:
        slack: how many rounds old a neighbour's state may be; None for no bound.
        lead: how many rounds ahead a neighbour may be; None to derive it from the slack and the graph's diameter.
        is_direct: whether each neighbour is sent a different state.
    """

    slack: int | None = 0
    lead: int | None = None
    rounds_per_step: int = 1
    is_direct: bool = False

    @property
    def may_start_apart(self) -> bool:
        return self.slack is None
