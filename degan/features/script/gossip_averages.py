"""In gossip, keeps the untrained copies of an EMA out of the copies that are trained.

A worker that updates an EMA keeps its own as long as a neighbour has never updated it. The others follow it through the
mixing. The workers post `Learner.untrained_averages` when it changes, and at the steps that are powers of two.

Invariant: if all workers begin to update an EMA in the same pass, or none ever does, its mean is unchanged.
"""

from degan.features.script.learner import ScriptLearner
from degan.features.script.twins import exchange_posts
from peers.bus.interface import Bus


class GossipAverages:
    def __init__(self, learner: ScriptLearner):
        self._learner = learner
        self._mask = self._changed_at = self._steps = self._kept = 0

    def end_step(self, step: int, bus: Bus) -> None:
        """After the mixing, while the script's tensors still have the result of its pass."""
        mask = self._learner.untrained_averages()
        self._steps += 1
        if mask != self._mask or self._steps == 1:
            self._mask, self._changed_at = mask, step

        if step == self._changed_at or self._steps.bit_count() == 1:
            self._kept = 0
            for post in exchange_posts(bus, "untrained", {"mask": mask, "step": step}).values():
                theirs, at = post.get("mask"), post.get("step")
                if isinstance(theirs, int) and isinstance(at, int) and at >= self._changed_at:
                    self._kept |= theirs & ~mask
        self._learner.keep_own_averages(self._kept)
