"""A background thread that runs encoding and publishing jobs in submission order."""

import itertools
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait

from peers import activity, timesheet
from peers.errors import StalledError
from peers.types import LOG_AFTER_S

MAX_JOBS = 64
POLLS_BEFORE_LOG = 5


class Sender:
    """One thread, to which other threads submit jobs.

    Args:
        on_failure: called once, with the first exception that a job raises. No further job runs after that.
        progress: returns a value that changes while a job makes progress. Timeouts count from its last change.
    """

    def __init__(self, on_failure: Callable[[BaseException], None], progress: Callable[[], object] = lambda: None):
        self._on_failure = on_failure
        self._progress = progress
        self._pool = ThreadPoolExecutor(1, "degan-sender")
        self._free_slots = threading.Semaphore(MAX_JOBS)
        self._job_lock, self._submit_lock = threading.Lock(), threading.Lock()
        self._last_future: Future[None] = Future()
        self._last_future.set_result(None)
        self._is_stopped = False

    def submit(self, job: Callable[[], None], timeout_s: float = 60.0) -> None:
        """Queue a job. It is not run after a failure or after `close`.

        Raises:
            StalledError: the queue stayed full, without progress for `timeout_s`.
        """
        if not self._wait(lambda wait_s: self._free_slots.acquire(timeout=wait_s), timeout_s):
            raise StalledError(
                f"the send queue has been full ({MAX_JOBS} messages) for {timeout_s:g} s; check this worker's Redis "
                "and network"
            )
        with self._submit_lock:
            if not self._is_stopped:
                self._last_future = self._pool.submit(self._run, job)

    def run(self, job: Callable[[], None]) -> bool:
        """Run a job on the calling thread if the sender is idle, and return whether it ran.

        This saves two thread switches for a caller that is about to wait anyway.
        """
        if self._is_stopped or not self.is_idle() or not self._free_slots.acquire(blocking=False):
            return False
        self._run(job)
        return True

    def is_idle(self) -> bool:
        """Whether nothing is queued or running."""
        return self._last_future.done()

    def drain(self, timeout_s: float, log: Callable[[str], None] = lambda line: None) -> bool:
        """Wait until the sender is idle, and return False on a timeout.

        Args:
            log: receives one line if the wait is long.
        """

        def is_done(wait_s: float) -> bool:
            return bool(wait([self._last_future], wait_s).done)

        line = f"waiting for this worker's Redis to accept pending messages ({LOG_AFTER_S:g} s so far; timeout "
        return self._wait(is_done, timeout_s, lambda: log(f"{line}{timeout_s:g} s)"))

    def _wait(
        self, is_done: Callable[[float], bool], timeout_s: float, on_long_wait: Callable[[], None] = lambda: None
    ) -> bool:
        """Call `is_done`, which blocks for up to its argument, until it is true or there is no progress for so long."""
        latest = self._progress()
        left_s = timeout_s
        for count in itertools.count(1):
            wait_s = min(LOG_AFTER_S / POLLS_BEFORE_LOG, left_s)
            with activity.doing(timesheet.UPLOAD):
                if is_done(wait_s):
                    return True
            activity.safe_point()
            if count == POLLS_BEFORE_LOG:
                on_long_wait()
            before, latest = latest, self._progress()
            left_s = left_s - wait_s if latest == before else timeout_s
            if left_s <= 0:
                break
        return False

    def close(self, timeout_s: float = 5.0) -> None:
        """Discard the queued jobs, and wait for the running one."""
        self._is_stopped = True
        self._pool.shutdown(wait=False)
        wait([self._last_future], timeout_s)

    def _run(self, job: Callable[[], None]) -> None:
        try:
            with self._job_lock:
                if not self._is_stopped:
                    job()
        except BaseException as error:  # Pass it to the owner, so that the thread does not die silently.
            if not self._is_stopped:
                self._is_stopped = True
                self._on_failure(error)
        finally:
            self._free_slots.release()
