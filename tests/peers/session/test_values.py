"""Small plain values of the session: cursors, waiting, refusals, queueing."""

import threading
from collections import Counter

import pytest

from peers.bus.redis import refusals
from peers.errors import PeersError, StalledError
from peers.exchange import auto
from peers.membership import roster
from peers.membership.roster import Roster, failed
from peers.options import Options
from peers.session import session
from peers.types import Cursor, Slice

# --- cursors ---------------------------------------------------------------------------------------


def test_a_cursor_survives_as_plain_values():
    cursor = Cursor("a", 7, 40)
    assert cursor.to_plain() == ["a", 7, 40]
    assert Cursor.from_plain(["a", 7, 40]) == cursor
    for wrong in ([], ["a", 7], ["a", "x", 1], ["a", [7], [40]], None):
        with pytest.raises((ValueError, TypeError)):
            Cursor.from_plain(wrong)


def test_a_slice_has_a_size():
    assert Slice(3, 8).size == 5 and Slice(3, 3).size == 0


# --- waiting ---------------------------------------------------------------------------------------


class Waited:
    """A wait of 30 s at most. At each look half a second passes, and another thread has news."""

    def __init__(self):
        self.now, self.lines = 0.0, []
        self.wait = Roster((), Options(stall_timeout_s=30.0), self.lines.append, lambda: self.now)

    def until(self, is_done, timeout_s=None):
        waiting = threading.current_thread()

        def look():
            if threading.current_thread() is not waiting:
                # An error here lets the waiting thread look again.
                raise ZeroDivisionError
            self.now += 0.5
            # The news come when the wait goes on, because a look holds the lock.
            threading.Thread(target=self.wait.touch).start()
            return is_done()

        self.wait.until(look, lambda: "a word", timeout_s)


def test_a_wait_is_logged_after_five_seconds_and_then_ever_more_rarely():
    waited = Waited()
    with pytest.raises(StalledError, match="waited 30 s for a word"):
        waited.until(lambda: False)
    assert waited.now == 30.0
    assert waited.lines == [f"waiting for a word ({s} s so far; timeout 30 s)" for s in (5, 10, 20)]


def test_a_wait_may_have_a_deadline_of_its_own_and_ends_at_once_when_done():
    waited = Waited()
    with pytest.raises(StalledError, match="waited 2 s"):
        waited.until(lambda: False, 2.5)
    assert waited.now == 2.5 and waited.lines == []
    waited.until(lambda: True, 0.0)
    with pytest.raises(StalledError, match="waited 0 s"):
        waited.until(lambda: False, 0.0)
    waited.until(lambda: waited.now >= 5.0)
    assert waited.now == 5.0


@pytest.mark.slow
def test_a_wait_without_news_looks_again_all_the_same(monkeypatch):
    monkeypatch.setattr(roster, "LOG_AFTER_S", 1000.0)
    looks = iter([False, True])
    Roster((), Options(stall_timeout_s=1000.0)).until(lambda: next(looks), lambda: "a word")


def test_the_first_failure_ends_every_wait_even_a_done_one():
    waited = Waited()
    waited.wait.check()
    for text in ("first", "second"):
        waited.wait.fail(PeersError(text))
    with pytest.raises(PeersError, match="first"):
        waited.until(lambda: True)
    assert waited.now == 0.0


def test_an_error_of_a_thread_names_its_place():
    ours = StalledError("x")
    assert failed(ours, "reading") is ours
    wrapped = failed(KeyError("k"), "reading server 3")
    assert isinstance(wrapped, PeersError) and str(wrapped) == "reading server 3: KeyError: 'k'"


# --- refusals, and the system ----------------------------------------------------------------------


def test_refusals_are_counted_each_and_logged_once_for_sender_and_reason():
    lines = []
    found = refusals.RejectionCounter(lines.append)
    for sender, reason, how_many in (
        (1, "mac", 1),
        (1, "mac", 3),
        (2, "mac", 1),
        (1, "replayed", 1),
        (3, "mac", 0),
    ):
        found.note(sender, reason, "entry 7 of its outbox", how_many)
    assert found.counts() == {"mac": 5, "replayed": 1}
    assert [line.partition(":")[0] for line in lines] == ["worker 1", "worker 2", "worker 1", "worker 3"]
    assert all("and counted as 'mac'" in line for line in lines[:2]) and "counted" not in lines[3]


def test_counts_add_up_by_reason():
    one, other = {"mac": 2, "late": 1}, Counter(mac=3, gated=4)
    assert session.total(one, other, {}) == {"mac": 5, "late": 1, "gated": 4}
    assert session.total() == {} and one == {"mac": 2, "late": 1}


def test_queueing_is_the_time_that_a_thread_could_have_run_and_did_not(monkeypatch):
    """Linux reports the time in nanoseconds, as the second of three numbers."""

    class File:
        def __init__(self, text):
            self.text = text

        def __enter__(self):
            return self

        def __exit__(self, *_):
            pass

        def read(self):
            return self.text

    said = []

    def read(path, encoding):
        said.append(path)
        return File("7000000000 2500000000 99\n")

    monkeypatch.setattr(auto, "open", read, raising=False)
    assert auto.queued_s() == 2.5 and said == ["/proc/thread-self/schedstat"]
    monkeypatch.setattr(auto, "open", lambda path, encoding: File(""), raising=False)
    assert auto.queued_s() == 0.0
