"""A thread's wall time adds up, and a wait is charged to the peer that finished last, or to the link."""

from types import SimpleNamespace

import pytest

from degan.storage.runs import facts
from peers import activity, timesheet
from peers.bus import busy
from peers.membership.roster import Roster
from peers.options import Options


class Worker:
    """A worker with three peers and a clock, which waits for their round 1."""

    def __init__(self, **options):
        self.now_s = 100.0
        self.activity = activity.Activity(lambda: self.now_s)
        self.roster = Roster((1, 2, 3), Options(**options), now=lambda: self.now_s)
        for peer in (1, 2, 3):
            self.roster.admit(peer, 0, "a")

    def arrive(self, peer, sent_s=None):
        if sent_s is not None:
            self.roster.sent_at[peer] = 100.0 + sent_s
        self.roster.note(peer, 1)
        self.roster.sent_at.pop(peer, None)

    def wait(self, *events):
        """Each event is its time since the start, a function and its arguments. Returns the nonzero entries."""
        roster = self.roster

        def unfinished():
            return [number for number, peer in roster.peers.items() if peer.takes_part and peer.clock < 1]

        with activity.using(self.activity), roster.awaiting(unfinished), self.activity.timesheet.waiting():
            for at_s, event, *arguments in events:
                self.now_s = 100.0 + at_s
                event(*arguments)
        return {entry: seconds for entry, seconds in self.activity.timesheet.take().items() if seconds}


def test_each_moment_is_charged_to_the_innermost_entry():
    one = Worker()
    sheet = one.activity.timesheet
    one.now_s += 1
    with pytest.raises(KeyError), sheet.doing("training"):
        one.now_s += 2
        with sheet.doing("exchange"):
            one.now_s += 4
            with sheet.waiting():
                one.now_s += 8
            with sheet.doing("upload"), sheet.waiting():
                one.now_s += 16
        one.now_s += 32
        raise KeyError
    one.now_s += 64
    assert sheet.take() == {"evaluation": 65, "training": 34, "exchange": 4, "other": 8, "upload": 16}
    assert not any(sheet.take().values())


def test_a_wait_is_the_last_peers_until_it_has_sent_and_then_the_links():
    one = Worker()
    # Worker 3 finishes last, although the data of worker 2 arrives later.
    assert one.wait((1, one.arrive, 1, 0.5), (6, one.arrive, 3, 5), (8, one.arrive, 2, 2)) == {"slow.3": 5, "link": 3}


def test_data_that_was_sent_before_the_wait_blames_no_peer():
    one = Worker()
    spent_s = one.wait(
        (1, one.arrive, 1, -1),
        (2, one.arrive, 2, -1),
        (3, one.arrive, 3, -1),
    )
    assert spent_s == {"link": 3}


def test_a_peer_that_misses_the_deadline_is_charged_all():
    one = Worker()
    assert one.wait((1, one.arrive, 1), (2, one.arrive, 3), (9, lambda: None)) == {"slow.2": 9}


@pytest.mark.parametrize("has_sent", [False, True])
def test_a_lost_peer_is_charged_also_if_it_had_finished(has_sent):
    """In an all-reduce, a peer may die between its vote and its chunks."""
    one = Worker()
    sent = [(1, one.arrive, peer) for peer in ((1, 3, 2) if has_sent else (1, 3))]
    assert one.wait(*sent, (10, one.roster.drop, 2, "no lease"), (11, lambda: None)) == {"lost.2": 10, "link": 1}


def test_a_restart_is_a_loss_and_the_next_wait_is_for_a_joiner():
    one = Worker()
    assert one.wait((1, one.arrive, 1), (1, one.arrive, 3), (4, one.roster.join, 2, "b")) == {"lost.2": 4}
    one.roster.admit(2, 0, "b", is_late=True)
    assert one.wait((7, one.arrive, 2, 6)) == {"joining.2": 2, "link": 1}


def test_too_few_peers_are_no_slow_link():
    one = Worker(min_peers=3)
    one.arrive(1)
    one.arrive(3)
    one.roster.drop(2, "no lease")
    assert one.wait((5, one.roster.join, 2, "b")) == {"quorum": 5}


def test_a_reader_learns_when_its_first_reply_began(monkeypatch):
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr(busy, "time", clock)
    busy.busy_since()
    for clock.now_s in (3.0, 5.0):
        with busy.BusyTimer():
            pass
    clock.now_s = 9.0
    assert (busy.busy_since(), busy.busy_since()) == (3.0, 9.0)


def test_the_run_folder_knows_the_entries():
    assert (facts.WORK, facts.OTHER) == (timesheet.WORK, timesheet.OTHER)
    assert facts.CAUSES == (timesheet.LINK, timesheet.UPLOAD, timesheet.LEADER, timesheet.QUORUM, timesheet.VOID)
