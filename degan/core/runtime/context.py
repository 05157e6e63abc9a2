"""What a worker passes to its runner."""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from degan.core.runtime.deployment import Deployment
from degan.core.runtime.requirements import Requirements
from degan.data.shard import Shard
from degan.outgoing.initial_model import InitialModel
from degan.outgoing.policy import Outgoing
from degan.settings.schema.experiment import Experiment
from degan.training.learner.protocol import Learner
from peers.chaos.attacks import Attack
from peers.membership.sides import History

if TYPE_CHECKING:
    from degan.metrics.evaluate import Evaluator
    from degan.metrics.task_evaluator import TaskEvaluator


class Context(NamedTuple):
    """The arguments of `degan.core.runtime.mode.Runner.open`.

    Attributes:
        facts: values other than settings on which all workers must agree (the classes of the data).
        peer_info: metadata about this worker that its peers need: `samples`, and their `histogram` over the classes.
        outgoing: what this worker may send.
        may_take_over: whether to replace a live worker with this worker's number.
        checks_nodes: whether to check that each node can serve the run; a later incarnation waits for its node instead.
        needs: the requirements of one worker, for these checks; filled in by `degan.assemble.build`.
        deployment: the rules for meeting the peers; filled in by `degan.assemble.build`.
        home: this worker's folder within the run folder, if it has one.
        evaluator: computes metrics on the test set.
        is_leaving: whether this worker has been asked to stop.
        check_cancelled: called while this worker waits for its peers to start; raises to end the wait.
        tell: called with the mode's current stage after the last step, for the progress line.
        attack: makes this worker byzantine; None to use the attack in `DEGAN_FAULTS`, if any.
        history: that of this worker's model; None to keep none.
        is_rejoining: whether this process has had an earlier incarnation.
        is_resumed: whether this worker has a checkpoint.
        has_taken_values: whether it has taken values from the run; see `degan.core.runtime.run_values`.
        pack_initial: returns the initial model for the peers that lack it; None if there is nothing to send.
        samples: see `peers.membership.rendezvous.Policy`; only for a custom dataset, whose digest omits them.
    """

    settings: Experiment
    worker: int
    learner: Learner
    facts: dict[str, Any]
    peer_info: dict[str, Any]
    log: Callable[[str], None]
    outgoing: Outgoing
    may_take_over: bool = False
    checks_nodes: bool = False
    needs: Requirements | None = None
    deployment: Deployment | None = None
    home: Path | None = None
    evaluator: Evaluator | TaskEvaluator | None = None
    shard: Shard | None = None
    is_leaving: Callable[[], bool] = lambda: False
    check_cancelled: Callable[[], None] = lambda: None
    tell: Callable[[str], None] = lambda stage: None
    attack: Attack | None = None
    history: History | None = None
    is_rejoining: bool = False
    is_resumed: bool = False
    has_taken_values: bool = False
    samples: tuple[str, str] | None = None
    pack_initial: Callable[[], InitialModel | None] = lambda: None
