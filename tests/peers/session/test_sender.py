"""The sender thread: jobs in order, one at a time, until the first failure."""

import threading

import pytest

from peers.errors import StalledError
from peers.session.sender import Sender
from tests.support.fleets import in_threads


def fail_on(error):
    raise AssertionError(f"unexpected: {error!r}")


def test_jobs_run_one_after_another_in_the_order_of_their_submission():
    pool, seen, running = Sender(fail_on), [], threading.Semaphore(1)

    def run(n):
        assert running.acquire(blocking=False), "two at once"
        seen.append(n)
        running.release()

    in_threads([lambda k=k: [pool.submit(lambda n=n: run((k, n))) for n in range(60)] for k in range(3)])
    assert pool.drain(10)
    pool.close()
    assert all([n for of, n in seen if of == k] == list(range(60)) for k in range(3))
    pool.submit(lambda: seen.append("closed"))
    assert "closed" not in seen


def test_nothing_is_drained_before_the_last_job_has_ended():
    pool, release = Sender(fail_on), threading.Event()
    pool.submit(lambda: release.wait(20))
    assert not pool.drain(0.05)
    release.set()
    assert pool.drain(10)
    pool.close()


def test_the_first_failure_ends_the_pool_and_is_told_once():
    told, done, go = [], threading.Event(), threading.Event()

    def tell(error):
        told.append(error)
        done.set()

    pool = Sender(tell)
    pool.submit(lambda: go.wait(10) and 1 / 0)
    pool.submit(lambda: told.append("ran"))
    go.set()
    assert done.wait(10) and pool.drain(10)
    pool.submit(lambda: told.append("ran"))
    pool.close()
    assert [type(error) for error in told] == [ZeroDivisionError]


def test_a_full_queue_makes_the_submitter_wait_and_then_fail(monkeypatch):
    monkeypatch.setattr("peers.session.sender.MAX_JOBS", 3)
    pool, release = Sender(fail_on), threading.Event()
    started = threading.Event()
    pool.submit(lambda: (started.set(), release.wait(20)))
    assert started.wait(10)
    pool.submit(lambda: None)
    pool.submit(lambda: None)
    with pytest.raises(StalledError, match="3 messages"):
        pool.submit(lambda: None, timeout_s=0.05)
    release.set()
    pool.submit(lambda: None, timeout_s=10)
    assert pool.drain(10)
    pool.close()


def test_a_job_runs_on_the_callers_thread_only_while_there_is_no_other_one():
    sender, seen, release = Sender(fail_on), [], threading.Event()

    def note(word):
        seen.append((word, threading.current_thread() is threading.main_thread()))

    def lent():
        # What others submit meanwhile waits for the end of this job.
        sender.submit(lambda: note("submitted"))
        assert not sender.is_idle() and not sender.drain(0.05)
        note("lent")

    assert sender.run(lent) and sender.drain(10)
    sender.submit(lambda: release.wait(20))
    assert not sender.run(lambda: note("refused"))
    release.set()
    assert sender.drain(10)
    sender.close()
    assert seen == [("lent", True), ("submitted", False)]
    assert not sender.run(lambda: note("closed"))


def test_the_failure_of_a_job_on_the_callers_thread_is_told_like_any_other():
    told = []
    sender = Sender(told.append)
    assert sender.run(lambda: 1 / 0)
    sender.submit(lambda: told.append("ran"))
    assert sender.drain(10)
    sender.close()
    assert [type(error) for error in told] == [ZeroDivisionError]
