"""The agreement under any order of events: delayed votes, lost votes of the dead, and false suspicions."""

import random

import pytest

from peers.all_reduce.agreement import Agreement, Ballot, Decision, Operation, Vote
from peers.membership.sides import is_smaller

OPERATION = Operation(7)


class Worker:
    def __init__(self, number, workers):
        self.number, self.agreement = number, Agreement(number, OPERATION, range(workers))
        self.alive, self.votes = set(range(workers)), {}
        self.outbox = [Vote(OPERATION, self.agreement.ballot)]
        self.cursors = dict.fromkeys(self.alive - {number}, 0)
        self.held = set()

    def act(self):
        agreement, latest = self.agreement, self.outbox[-1]
        if latest.decided:
            return
        agreement.update(self.votes, self.alive)
        if agreement.decision:
            self.outbox.append(Vote(OPERATION, agreement.decision, decided=Decision(OPERATION, agreement.decision)))
        elif agreement.ballot != latest.ballot:
            self.outbox.append(Vote(OPERATION, agreement.ballot))
        elif not latest.has_result and agreement.is_unanimous(self.votes):
            agreement.hold()
            self.held.add(agreement.ballot)
            self.outbox.append(Vote(OPERATION, agreement.ballot, has_result=True))

    def read(self, peer):
        if self.cursors[peer.number] < len(peer.outbox):
            self.votes[peer.number] = peer.outbox[self.cursors[peer.number]]
            self.cursors[peer.number] += 1


def simulate(seed, suspects):
    """Returns the survivors. A dead worker's unread votes are lost with its node."""
    rng = random.Random(seed)
    count = rng.randint(2, 6)
    living = [Worker(number, count) for number in range(count)]
    for tick in range(100_000):
        if all(one.agreement.decision for one in living):
            return living
        one, other = rng.choice(living), rng.choice(living)
        event = rng.random()
        if event < 0.012 and len(living) > 1 and tick < 400:
            living.remove(one)
        elif event < 0.016 and tick < 400:
            one.agreement.retry()
        elif event < 0.02 and suspects and one is not other:
            one.alive.discard(other.number)
        elif event < 0.1:
            one.alive &= {worker.number for worker in living}
        elif event < 0.4:
            one.act()
        elif one is not other:
            one.read(other)
    raise AssertionError(f"seed {seed} never ends")


def test_all_survivors_decide_the_same_ballot_and_hold_its_result():
    views = set()
    for seed in range(300):
        survivors = simulate(seed, suspects=False)
        (decision,) = {one.agreement.decision for one in survivors}
        assert all(decision in one.held and one.number in decision.view for one in survivors)
        views.add(len(decision.view) - len(survivors))
    # Both happen: the dead are left out, and they count.
    assert {0, 1} <= views


def test_workers_that_decide_differently_are_not_in_each_others_views():
    forks = 0
    for seed in range(300):
        survivors = simulate(seed, suspects=True)
        for one in survivors:
            for other in survivors:
                if one.agreement.decision != other.agreement.decision:
                    forks += 1
                    assert one.number not in other.agreement.decision.view or (
                        other.number not in one.agreement.decision.view
                    )
    assert forks


def test_a_decision_of_a_peer_is_adopted_after_the_view_has_shrunk():
    agreement = Agreement(0, OPERATION, [1, 2])
    whole = agreement.ballot
    agreement.hold()
    agreement.update({1: Vote(OPERATION, whole, has_result=True)}, alive=[1])
    assert (agreement.ballot, agreement.decision) == (Ballot(0, (0, 1)), None)
    agreement.update({1: Vote(Operation(8), whole, decided=Decision(OPERATION, whole))}, alive=[1])
    assert agreement.decision == whole


@pytest.mark.parametrize(("weaker", "stronger"), [([0], [1, 2]), ([1, 2], [0, 3]), ([1], [0])])
def test_the_larger_side_stays_or_the_one_with_the_lower_numbers(weaker, stronger):
    assert is_smaller(weaker, stronger) and not is_smaller(stronger, weaker)
