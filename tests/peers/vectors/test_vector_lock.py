"""Threads of one process take turns at work on vectors only once they are told to."""

import contextlib
import threading

from peers.vectors.pool import VectorLock


def most_at_once(turns, count=4):
    """How many threads were at work together, where each waits a moment for the others."""
    at_work, most, meeting = set(), [0], threading.Barrier(count)

    def work():
        with turns, turns:
            at_work.add(threading.get_ident())
            with contextlib.suppress(threading.BrokenBarrierError):
                meeting.wait(0.2)
            most[0] = max(most[0], len(at_work))
            at_work.discard(threading.get_ident())

    threads = [threading.Thread(target=work) for _ in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return most[0]


def test_threads_work_together_until_they_take_turns():
    turns = VectorLock()
    assert most_at_once(turns) == 4
    turns.begin()
    assert most_at_once(turns) == 1
