"""Checks the arithmetic of the hosts that run a loop. It imports nothing of the product.

All weights begin at 1. Each pass adds 1 to a coordinate of its own in every part, and a pattern of its host to the
common ones. So a final model shows the share with which each pass has entered it.

Until the first fault, every round must equal `Reference`. After it, a pass's share must be that of its worker in the
means of the next few rounds: more means that it was counted twice. It may be less only if its worker's terms stopped
reaching that model within those rounds, as after a death, or on a side that has yielded.
"""

import itertools
import math
from dataclasses import dataclass, field

import numpy as np

from tests.simulator.reference import Reference

# The least number of coordinates in a part. Passes beyond them change only the common ones, which come first.
WIDTH, COMMON = 960, 32


@dataclass
class Pass:
    """`means` is filled by its round: the lives in the mean that was applied then."""

    life: Life
    round: int
    slot: int | None
    work: float = 0.0
    ended_s: float = math.inf
    means: frozenset[Life] = frozenset()
    is_void: bool = False
    is_ruined: bool = False
    weights: np.ndarray | None = None


@dataclass(eq=False)
class Life:
    """A host's passes after the round `since`, which build on the model of `parent`: its checkpoint, or its helper."""

    host: object
    since: int
    parent: Life | None
    is_resumed: bool
    passes: dict[int, Pass] = field(default_factory=dict)

    def lineage(self):
        """By round, the passes through which this life's model has come."""
        earlier = self.parent.lineage() if self.parent else {}
        own = {round: one for round, one in self.passes.items() if one.means}
        return {round: one for round, one in earlier.items() if round <= self.since} | own


class Ledger:
    def __init__(self, scenario, check):
        self._scenario, self._options, self._check = scenario, scenario.options, check
        self._parts = self._options.get("parts", 1)
        self._width = max(WIDTH, scenario.size // self._parts)
        self._tolerance = 1e-4 if self._options.get("codec", "raw") == "raw" else 0.02
        self.initial = np.ones(self._parts * self._width, np.float32)
        self.lives, self._passes, self._void_rounds = [], [], set()

    def begin_life(self, host, since, parent, is_resumed):
        self.lives.append(Life(host, since, parent, is_resumed))
        return self.lives[-1]

    def begin_pass(self, life, round):
        slot = COMMON + len(self._passes)
        life.passes[round] = Pass(life, round, slot if slot < self._width else None)
        self._passes.append(life.passes[round])
        return life.passes[round]

    def pattern(self, host):
        """A lossy codec rounds it the same way each time, so an error that is not fed back adds up."""
        update = np.zeros((self._parts, self._width), np.float32)
        update[:, :COMMON] = 0.1 * np.sin(np.arange(self._parts * COMMON) * (1 + host.number)).reshape(self._parts, -1)
        return update.reshape(-1)

    def update(self, one):
        update = self.pattern(one.life.host)
        if one.slot:
            update[one.slot :: self._width] = 1
        return update

    def lives_in_mean(self, own, peers, round):
        """The lives whose terms are in the mean that a round applies: of each peer, the newest that has sent one."""
        sent = round - self._scenario.slack
        if own.is_resumed and sent <= own.since:
            return frozenset()
        found = {own.host: own} if sent in own.passes and not own.passes[sent].is_ruined else {}
        for life in self.lives:
            if life.host.last_worker in peers and (sent in life.passes or life.host not in found):
                found[life.host] = life
        return frozenset(found.values())

    # --- without faults -----------------------------------------------------------------------

    def check_reference(self):
        scenario = self._scenario
        workers, until_s = len(scenario.step_s), min((fault.at_s for fault in scenario.faults), default=math.inf)
        lives = sorted(self.lives[:workers], key=lambda life: life.host.number)
        if len(lives) < workers or (not scenario.has_history and scenario.slack):
            # With a slack, gossip takes whichever state has arrived.
            return

        reference = Reference(self.initial, workers, self._options)
        hosts = [life.host for life in lives]
        patterns = np.stack([*map(self.pattern, hosts)])
        if scenario.begins_apart:
            reference.add(patterns)
        for round in itertools.count(1):
            if round - 1 == scenario.resumes_after:
                lives = [host.life for host in hosts]
                if "own" not in self._options:
                    reference.resume()
            passes = [life.passes.get(round) for life in lives]
            if not all(one and one.ended_s < until_s for one in passes):
                break
            expected = reference.run_round(np.stack([*map(self.update, passes)]), [one.work for one in passes])
            # Gradients that are applied on arrival have only a known sum.
            if not scenario.is_aligning(round - lives[0].since) and self._options.get("own") != "immediate":
                self._compare([one.weights for one in passes], expected, f"round {round}")

        if scenario.trains_after_the_end:
            reference.add(patterns)
        if not scenario.faults:
            self._check(round == scenario.last_round + 1, f"not all workers have run round {round}")
            self._compare([host.weights for host in hosts], reference.finish(), "the final model")

    def _compare(self, found, expected, what):
        error = np.abs(np.subtract(found, expected)).max()
        self._check(error < self._tolerance, f"wrong arithmetic: {what} differs from the reference by {error:.3g}")

    # --- with faults --------------------------------------------------------------------------

    def check_final(self, life, weights):
        lineage = life.lineage()
        self._void_rounds = {one.round for one in self._passes if one.is_void}
        entries = (weights - self.initial).reshape(self._parts, self._width)
        unused = np.abs(entries[:, COMMON + len(self._passes) :]).max(initial=0)
        self._check(unused < self._tolerance, "wrong arithmetic: a weight has changed that nobody has trained")
        for one in self._passes[: self._width - COMMON]:
            low, high = self._bounds(one, lineage)
            found = entries[:, one.slot]
            what = f"round {one.round} of {one.life.host.name} has the shares {{}} at {life.host.name}"
            if found.max() > high + self._tolerance:
                self._check(False, f"work counted twice: {what.format(found)}, above {high:.3f}")
            if found.min() < low - self._tolerance:
                self._check(False, f"lost work: {what.format(found)}, below {low:.3f}")

    def has_joint_resume(self):
        return sum(life.is_resumed and life.since > 0 for life in self.lives) > 1

    def _bounds(self, one, lineage):
        """The least and the most that a pass may have added to the model with this lineage."""
        slack, lr, momentum = (
            self._options.get(*key) for key in [("slack", 0), ("outer_lr", 1), ("outer_momentum", 0)]
        )
        gain = lr / (1 - momentum)
        # A void round postpones a part to its alignment, which takes no outer step.
        last = one.round + self._parts + slack
        while self._may_skip(lineage, last):
            last += 1
        while any(lineage[round].is_void for round in range(last - self._parts - slack, last) if round in lineage):
            last += 1
        rounds = range(one.round + slack, last)
        if self._scenario.admits_synchronously:
            # Such a round applies several means, and shows only the last one's workers.
            rounds = range(max(one.round - 1, 1 + slack), last + slack)
        seen = [lineage.get(round) for round in rounds]
        is_delivered = all(other and one.life in other.means for other in seen)
        most = max(gain, 1)
        nearby = range(one.round - self._parts - slack, last)
        if any(one.life.passes[round].is_ruined for round in nearby if round in one.life.passes):
            # The mean that repairs a NaN overwrites the steps since, and the next term takes back those in flight.
            return -most, most
        if not self._scenario.mixes_at_once(min(len(other.means) if other else 0 for other in seen)):
            return 0.0, most
        if not all(round in lineage for round in range(max(one.round - 1, 1 + slack), rounds.stop)):
            return 0.0, most
        if not is_delivered and any(life.parent is one.life and life.is_resumed for life in self.lives):
            # It enters from a checkpoint, with the share of a later round.
            return 0.0, most

        if self.has_joint_resume() and any(len(other.means) < len(self._scenario.step_s) for other in seen):
            # Sides that have trained apart average their checkpoints.
            return 0.0, most

        lives = {one.life}.union(*(other.means for other in seen))
        lives |= {life for life in self.lives if life.parent in lives and one.round - slack <= life.since < last}
        # A joiner that only some have counted brings its own view of these rounds into the next mean.
        if last in lineage and any(not life.is_resumed and last - 2 <= life.since for life in lineage[last].means):
            lives |= lineage[last].means
        seen = [other for life in lives for round in rounds if (other := life.passes.get(round)) and other.means] + seen
        seen += self._repairs(rounds)
        shares = [self._share(one.life, other) for other in seen]
        earlier = (life.passes.get(round) for life in lives for round in nearby)
        is_aligned = any(other and other.is_void for other in (*seen, *earlier))
        if len({(other.round, other.means) for other in seen}) > len(rounds) or is_aligned:
            # A broken link has let only some members apply a mean. The alignment mixes their weights with those of
            # the worker, which still has the whole pass.
            return 0.0, most
        if not is_delivered:
            return 0.0, most * max(shares)

        # The momentum adds to a share for as long as no alignment resets it.
        # After a resume from unlike checkpoints, a NaN may hide that round.
        resets = self._void_rounds | {life.since + 1 for life in self.lives if life.is_resumed and life.since}
        calm = last
        while calm in lineage and calm not in resets and calm < last + 10 * self._parts:
            calm += 1
        return gain * (1 - momentum ** (2 + (calm - last) // self._parts)) * min(shares), gain * max(shares)

    def _repairs(self, rounds):
        """The passes whose own term is a NaN. No mean shows their worker, but an alignment mixes in its weights."""
        for life, round in itertools.product(self.lives, rounds):
            sent, applying = life.passes.get(round - self._scenario.slack), life.passes.get(round)
            if sent and sent.is_ruined and applying and applying.means:
                yield applying

    def _may_skip(self, lineage, last):
        """Whether a part's last round before this one was in flight twice while the members changed."""
        slack = self._scenario.slack
        if (self._options.get("own"), self._options["route"]) != ("parameters", "direct"):
            return False
        rounds = range(last - self._parts * (1 + slack // self._parts), last)
        return slack >= self._parts and len({lineage[round].means for round in rounds if round in lineage}) > 1

    def _share(self, life, applying):
        """That of a life in the mean which the round of another pass has applied."""
        if "parts" not in self._options or "own" in self._options:
            works = {one: one.host.weight for one in applying.means | {life}}
        else:
            rounds = [applying.round - self._scenario.slack - back for back in range(self._parts)]
            works = {
                one: sum(one.passes[round].work for round in rounds if round in one.passes)
                for one in applying.means | {life}
            }
        return works[life] / (sum(works.values()) or 1)
