"""Leaves the copies of an EMA that their workers never update out of its mean, as when only worker 0 updates it.

Each worker reports `Learner.untrained_averages`, a mask with one bit for each entry of `Learner.averages`.

| exchange | the mask is sent | then |
| --- | --- | --- |
| rounds | with the answer | the EMA's change is divided by the weight of the workers that have made it |
| partial exchange | on a board, before a barrier | those workers post their EMA, and all take the mean of the posts |

Invariant: if all workers update an EMA, or none does, its mean is unchanged.
"""

from collections.abc import Mapping

import numpy as np

from degan.core.runtime.final_average import POST_TTL_S, gather
from degan.outgoing.fields import UPDATES
from degan.outgoing.policy import Outgoing
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.storage.runs.provenance import fingerprint_of
from degan.training.learner.protocol import Learner
from peers.board import Board
from peers.bus.interface import Bus
from peers.bus.parallel import ask_all
from peers.bus.states import state_layout
from peers.vectors.reduce import is_finite, mean

VALUES = "values"
# How long a worker waits for a peer's EMA while nothing is transferred.
TIMEOUT_S = 60.0


def uses_trained_averages(settings: Experiment, outgoing: Outgoing) -> bool:
    """Whether a run's exchange can leave the untrained copies out."""
    mode = settings.mode
    if not outgoing.sends(UPDATES) or mode.is_own:
        return False
    if isinstance(mode, PartialExchange):
        return mode.slack is not None and mode.reduce in ("mean", "sum")
    return isinstance(mode, Federated) and mode.reduce == "mean"


def _trained_workers(learner: Learner, masks: Mapping[int, int]) -> dict[int, list[int]]:
    """For each EMA that only some of these workers update, by its bit: those workers."""
    found = {}
    for bit in range(len(learner.averages)):
        workers = [worker for worker, mask in sorted(masks.items()) if not mask >> bit & 1]
        if 0 < len(workers) < len(masks):
            found[bit] = workers
    return found


class RoundAverages:
    """The correction of one round.

    Args:
        statistics: the shared ones before the round, float32; copied where needed.
        weights: of the answers in the mean, which sum to 1.
    """

    def __init__(
        self, learner: Learner, statistics: np.ndarray, weights: Mapping[int, float], masks: Mapping[int, int]
    ):
        self._spans: list[tuple[slice, np.ndarray, float]] = []
        for bit, workers in _trained_workers(learner, {one: masks.get(one, 0) for one in weights}).items():
            share = sum(weights[one] for one in workers)
            if share > 0:
                self._spans += [(span, statistics[span].copy(), share) for span in learner.averages[bit]]

    def correct(self, statistics: np.ndarray) -> None:
        """Change the shared statistics after the round, in place."""
        for span, before, share in self._spans:
            statistics[span] = before + (statistics[span] - before) / np.float32(share)


class BarrierAverages:
    """One worker's side at one barrier. Make it before the average of the statistics. Raises BusError."""

    def __init__(self, bus: Bus, learner: Learner, step: int):
        self._bus, self._learner, self._step = bus, learner, step
        self._mask = learner.untrained_averages()
        self._masks = self._board("mask", {})
        self._masks.post({"mask": self._mask}, keep_s=POST_TTL_S)

    def _board(self, name: str, sizes: dict[str, int]) -> Board:
        layout = state_layout(fingerprint_of({"step": self._step, "sizes": sizes}), sizes)
        return Board(self._bus, f"{UPDATES}.{name}.{self._step}", layout)

    def mend(self, peers: Mapping[int, str], own: np.ndarray, average: np.ndarray) -> None:
        """After it: replace the mean of the EMAs that only some workers update, in place."""
        me = self._bus.worker
        masks = {me: self._mask}
        for peer, post in zip(peers, ask_all(lambda one: self._masks.read(*one), peers.items()), strict=True):
            if post is not None and isinstance(post.fields.get("mask"), int):
                masks[peer] = post.fields["mask"]

        for bit, workers in _trained_workers(self._learner, masks).items():
            spans = self._learner.averages[bit]
            packed = np.concatenate([own[span] for span in spans])
            board = self._board(f"ema{bit}", {VALUES: packed.size})
            if me in workers:
                board.post({}, {VALUES: packed}, POST_TTL_S)
            posts, _ = gather(self._bus, board, {one: peers[one] for one in workers if one != me}, TIMEOUT_S)
            values = {peer: post.vectors[VALUES] for peer, post in posts.items()} | {me: packed}
            usable = [values[one] for one in workers if one in values and is_finite(values[one])]
            if usable:
                ends = np.cumsum([span.stop - span.start for span in spans])[:-1]
                for span, piece in zip(spans, np.split(mean(usable), ends), strict=True):
                    average[span] = piece


def keep_trained(learner: Learner, statistics: np.ndarray, helper_mask: int) -> None:
    """Put a joiner's trained EMAs into its helper's statistics, where the helper's are untrained."""
    better = helper_mask & ~learner.untrained_averages()
    own = learner.statistics() if better else statistics
    for bit, spans in enumerate(learner.averages):
        for span in spans if better >> bit & 1 else ():
            statistics[span] = own[span]
