"""The state of a leader: what a follower takes over, what a successor announces, and who may change it."""

import ast

import pytest

from degan import HOME
from degan.core.runtime.rounds.leader_state import LeaderState
from degan.core.runtime.rounds.selection import CohortPolicy
from peers.errors import MessageError
from peers.rounds.leadership import Leadership
from peers.types import PeerMessage
from tests.support.federations import experiment

START = {"cohort": [0, 1], "model": [1, 2], "steps": 4}


def state_of(worker):
    return LeaderState(worker, Leadership([0, 1]), CohortPolicy(experiment(2), {}))


def test_a_successor_announces_the_void_rounds_and_the_stop_of_its_predecessor():
    first, second = state_of(0), state_of(1)
    assert first.claim() and not first.claim()
    first.note_gathered(0, [], is_void=True)
    first.ask_to_stop()
    second.adopt(first.announce(5, first.term, is_asked_to_stop=False))
    assert second.announce(6, 2, is_asked_to_stop=True) == {"term": 2, "stop_at": 5, "void": 1}


def test_a_withdrawn_round_is_led_again_in_the_next_term():
    state = state_of(0)
    state.claim()
    state.withdraw()
    assert not state.claim() and state.own_term == 2


@pytest.mark.parametrize(("has_followed", "void"), [(False, 1), (True, 0)])
def test_a_discarded_round_is_void_unless_another_worker_has_led_since(has_followed, void):
    state = state_of(0)
    state.claim()
    state.note_discarded()
    if has_followed:
        state.follow(1, PeerMessage("round_start", 1, "", 3, fields={"term": 2}))
    for _ in range(2):
        state.claim()
        assert state.announce(4, state.term, is_asked_to_stop=False)["void"] == void


def test_a_checkpoint_restores_the_void_rounds_and_the_term():
    first, second = state_of(0), state_of(0)
    first.note_gathered(0, [], is_void=True)
    second.load_plain(first.to_plain(), term=3)
    assert second.to_plain() == first.to_plain() and (second.void_rounds, second.term) == (1, 3)


@pytest.mark.parametrize(
    "odd", [{"model": None}, {"steps": None}, {"model": [1, -2]}, {"cohort": [0, 0]}, {"sampled": "x"}]
)
def test_a_successor_does_not_rely_on_a_malformed_round(odd):
    state = state_of(1)
    with pytest.raises(MessageError):
        state.note_start(PeerMessage("round_start", 0, "a", 3, fields=START | odd))
    assert state.newest is None and state.asked == 0
    assert state.note_start(PeerMessage("round_start", 0, "a", 3, fields=START)) == [0, 1] and state.newest


def test_no_part_of_the_rounds_assigns_to_a_field_of_another():
    written = {
        f"{file.name}: {ast.unparse(node)}"
        for file in (HOME / "degan/core/runtime/rounds").glob("*.py")
        for node in ast.walk(ast.parse(file.read_text(encoding="utf-8")))
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and ast.unparse(node.value) != "self"
    }
    assert written == {"runner.py: self.meeting.pattern"}
