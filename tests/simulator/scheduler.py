"""Threads as greenlets under a virtual clock. One runs at a time, in an order drawn from a seed.

`installed` gives the modules of `peers` these classes in place of `time`, `threading` and `concurrent.futures`.
A thread loses the processor when it blocks, and at random when it takes a lock. The clock jumps when all threads wait.
"""

import concurrent.futures
import contextlib
import heapq
import inspect
import math
import random
import sys
import threading
import time
from collections import deque
from types import SimpleNamespace

import greenlet
import pytest

EPOCH_S = 1.8e9
# Every wait takes some time, so that a loop until a deadline ends despite rounding.
TICK_S = 1e-6
SWITCH_CHANCE = 0.02
current = greenlet.getcurrent


class Process:
    """The threads of one program. While it is suspended none runs, and its monotonic clock may stand still."""

    def __init__(self, scheduler, name):
        self.scheduler, self.name = scheduler, name
        # A restarted program cannot tell that its predecessor is dead, as in a new container.
        self.identity = f"{name}/{scheduler.now}"
        self.is_dead = False
        # The buses whose leases a watcher releases at this process's death.
        self.watched = set()
        self.resumes_at = self.missed_s = 0.0

    def suspend(self, seconds, stops_clock):
        if self.resumes_at <= self.scheduler.now:
            self.resumes_at = self.scheduler.now + seconds
            self.missed_s += seconds if stops_clock else 0.0


class Task(greenlet.greenlet):
    def __init__(self, process, function):
        super().__init__(function, process.scheduler.loop)
        self.process, self.scheduler = process, process.scheduler
        # Counts the wake-ups, so that a second one for the same wait is ignored.
        self.turn = 0
        self.locals = {}
        self.scheduler.tasks[self] = None
        self.wake()

    def wake(self, after_s=0.0):
        scheduler = self.scheduler
        heapq.heappush(scheduler.due, (scheduler.now + after_s, scheduler.random.random(), self.turn, self))

    def block(self, timeout_s=None):
        if self.scheduler.is_over:
            raise greenlet.GreenletExit
        if timeout_s is not None:
            self.wake(timeout_s)
        self.parent.switch()


class Scheduler:
    def __init__(self, seed):
        self.random = random.Random(f"threads {seed}")
        self.now = 0.0
        self.due, self.tasks = [], {}
        self.loop = current()
        self.is_over = False

    def run(self, function):
        """Run a function and all that it starts, until it returns. An error of any thread is raised here."""
        main = Task(Process(self, "main"), function)
        try:
            while not main.dead:
                self.now, _, turn, task = heapq.heappop(self.due)
                if turn != task.turn or task.process.is_dead:
                    continue
                if task.process.resumes_at > self.now:
                    task.wake(task.process.resumes_at - self.now + TICK_S)
                    continue
                task.turn += 1
                task.switch()
                if task.dead:
                    del self.tasks[task]
        finally:
            self.is_over = True
            while self.tasks:
                with contextlib.suppress(Exception):
                    self.tasks.popitem()[0].throw()


def monotonic():
    task = current()
    return task.scheduler.now - task.process.missed_s


def sleep(seconds):
    wait_until(bool, [], seconds)


def wait_until(is_done, waiters, timeout_s=None):
    """Block until a condition holds or the time is over; whoever changes it calls `wake_all(waiters)`."""
    task = current()
    deadline = math.inf if timeout_s is None else monotonic() + timeout_s
    while not (result := is_done()) and (left_s := deadline - monotonic()) > 0:
        waiters.append((task, task.turn))
        task.block(None if timeout_s is None else left_s + TICK_S)
    return result


def wake_all(waiters):
    for task, turn in waiters:
        if turn == task.turn:
            task.wake()
    waiters.clear()


class Semaphore:
    def __init__(self, value=1):
        self._value, self._waiters = value, []

    def acquire(self, blocking=True, timeout=None):
        if not self._value and not wait_until(lambda: self._value, self._waiters, timeout if blocking else 0):
            return False
        self._value -= 1
        return True

    def release(self, *error):
        self._value += 1
        if self._waiters:
            wake_all(self._waiters)

    __enter__, __exit__ = acquire, release


class RLock:
    def __init__(self):
        self.owner, self.depth, self._waiters = None, 0, []

    def __enter__(self):
        task = current()
        if self.owner is not task:
            if task.scheduler.random.random() < SWITCH_CHANCE:
                task.block(0.0)
            if self.owner is not None:
                wait_until(lambda: self.owner is None, self._waiters)
            self.owner = task
        self.depth += 1

    def __exit__(self, *error):
        self.depth -= 1
        if not self.depth:
            self.owner = None
            if self._waiters:
                wake_all(self._waiters)


class Signal(contextlib.nullcontext):
    """A condition without a lock, for a server: a client that dies or sleeps must not block the others."""

    def __init__(self):
        super().__init__()
        self._waiters = []

    def wait_for(self, is_done, timeout=None):
        return wait_until(is_done, self._waiters, timeout)

    def notify_all(self):
        wake_all(self._waiters)


class Event(Signal):
    _is_set = False

    def is_set(self):
        return self._is_set

    def set(self):
        self._is_set = True
        self.notify_all()

    def wait(self, timeout=None):
        return self.wait_for(self.is_set, timeout)


class Condition:
    def __init__(self, lock):
        self._lock, self._waiters = lock, []

    def wait(self, timeout):
        task, lock = current(), self._lock
        assert lock.owner is task
        depth, lock.depth = lock.depth, 1
        lock.__exit__()
        self._waiters.append((task, task.turn))
        task.block(max(0.0, timeout) + TICK_S)
        lock.__enter__()
        lock.depth = depth

    def notify_all(self):
        assert self._lock.owner is current()
        wake_all(self._waiters)


class Thread:
    def __init__(self, target, args=(), name="", daemon=True):
        self._target, self._arguments = target, args
        self._ended = None

    def start(self):
        self._ended = Event()
        Task(current().process, self._run)

    def _run(self):
        self._target(*self._arguments)
        self._ended.set()

    def is_alive(self):
        return self._ended is not None and not self._ended.is_set()

    def join(self, timeout=None):
        self._ended.wait(timeout)


class Future(Event):
    _value = _error = None
    done = Event.is_set

    def __class_getitem__(cls, item):
        return cls

    def set_result(self, value):
        self._value = value
        self.set()

    def set_exception(self, error):
        self._error = error
        self.set()

    def result(self):
        self.wait()
        if self._error is not None:
            raise self._error
        return self._value


def wait(futures, timeout=None):
    return SimpleNamespace(done=[future for future in futures if future.wait(timeout)])


class SerialExecutor:
    def __init__(self, threads, name):
        assert threads == 1
        self._jobs = deque()

    def submit(self, function, *arguments):
        self._jobs.append((Future(), function, arguments))
        if len(self._jobs) == 1:
            Task(current().process, self._work)
        return self._jobs[-1][0]

    def _work(self):
        while self._jobs:
            future, function, arguments = self._jobs[0]
            future.set_result(function(*arguments))
            self._jobs.popleft()

    def shutdown(self, wait):
        pass


class Local:
    """A `threading.local` for greenlets."""

    def __init__(self, kind):
        object.__setattr__(self, "kind", kind)

    def __getattribute__(self, name):
        own = current().locals
        if self not in own:
            own[self] = object.__getattribute__(self, "kind")()
        return getattr(own[self], name)

    def __setattr__(self, name, value):
        vars(self)[name] = value


STAND_INS = {
    id(time): SimpleNamespace(
        monotonic=monotonic, perf_counter=monotonic, sleep=sleep, time=lambda: EPOCH_S + current().scheduler.now
    ),
    id(time.monotonic): monotonic,
    id(time.sleep): sleep,
    id(threading): SimpleNamespace(
        Lock=Semaphore, RLock=RLock, Condition=Condition, Event=Event, Semaphore=Semaphore, Thread=Thread
    ),
    id(concurrent.futures.Future): Future,
    id(concurrent.futures.wait): wait,
    id(concurrent.futures.ThreadPoolExecutor): SerialExecutor,
}


@contextlib.contextmanager
def installed(*prefixes):
    """Let the loaded modules with these prefixes run on a scheduler. Yields the patch, for further replacements."""
    modules = [module for name, module in sys.modules.items() if name.startswith(prefixes)]
    with pytest.MonkeyPatch.context() as patch:
        for module in modules:
            for name, value in list(vars(module).items()):
                if id(value) in STAND_INS:
                    patch.setattr(module, name, STAND_INS[id(value)])
                elif isinstance(value, threading.local):
                    patch.setattr(module, name, Local(type(value)))
                elif inspect.isclass(value) and (defaults := getattr(value.__init__, "__defaults__", None)):
                    clocked = tuple(STAND_INS.get(id(one), one) for one in defaults)
                    patch.setattr(value.__init__, "__defaults__", clocked)
        yield patch
