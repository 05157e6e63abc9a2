"""Tests on an accelerator: the simulated one of `tests.support.fake_device`, or a real one with `make test-device`.

    @on_device
    def test_a_step(device, tmp_path):
        with counted() as counts:
            ...
        assert counts["wait"] == 1

Each test runs in a process of its own, because a backend cannot be uninstalled. So its other arguments must be
picklable, and it uses `pytest.MonkeyPatch()` in place of the fixture.
"""

import contextlib
import importlib
import os
import sys
import tempfile
import threading
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode, _get_current_dispatch_mode

from degan.training.device.choice import pick_device
from degan.utils.signatures import signature_of
from tests.support import fake_device
from tests.support.forks import Fork
from tests.support.workers import DEADLINE_S

# Such as cuda or mps; empty for the simulated device.
REAL = os.environ.get("DEGAN_TEST_DEVICE", "")
# As `fake_device.STATE.counts`.
_DISPATCHED: Counter[tuple[int, str, str]] = Counter()


def on_device(test: Callable) -> Callable:
    """Run a test in a fork that has the accelerator, which it gets as its argument `device`."""

    def run(**arguments):
        with tempfile.TemporaryDirectory() as folder:
            failure = Path(folder) / "failure"
            process = Fork(_run, test.__module__, test.__name__, arguments, failure)
            code = process.join(DEADLINE_S)
            if code is None:
                process.kill()
            if failure.exists():
                pytest.fail(failure.read_text(), pytrace=False)
        assert code == 0, f"the test's process ended with {code}"

    signature = signature_of(test)
    run.__signature__ = signature.replace(
        parameters=[one for one in signature.parameters.values() if one.name != "device"]
    )
    run.__name__, run.__doc__, run.test = test.__name__, test.__doc__, test
    run.pytestmark = getattr(test, "pytestmark", [])
    return pytest.mark.device(run)


def _run(module: str, name: str, arguments: dict, failure: Path) -> None:
    # The inherited streams are those of the fork server, which may have been files where these are pipes.
    sys.stdout, sys.stderr = (os.fdopen(number, "w", 1, closefd=False) for number in (1, 2))
    try:
        device = pick_device(REAL) if REAL else fake_device.install()
        if REAL:
            _watch_new_threads()
        torch.manual_seed(0)
        getattr(importlib.import_module(module), name).test(device=device, **arguments)
    except BaseException as error:
        frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__) if frame.f_code.co_name == name]
        values = [f"  {key} = {value!r:.600}\n" for frame in frames for key, value in frame.f_locals.items()]
        failure.write_text("".join([*traceback.format_exception(error), *values]))


def pretend(monkeypatch: pytest.MonkeyPatch, kind: str, count: int) -> None:
    """Let torch report so many devices, for code that only chooses among them."""
    found = torch.device(kind) if count else None
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda check_available=False: found)
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: count)


def assert_same(found, expected) -> None:
    """Results of the device against those of the CPU: bitwise on the simulated one; real kernels round differently."""
    limit = 5e-3 if REAL else 0.0
    torch.testing.assert_close(found, expected, rtol=limit, atol=limit, check_device=False, check_stride=False)


@contextlib.contextmanager
def counted(is_this_thread: bool = False, by_dispatch: bool = bool(REAL)) -> Iterator[Counter[str]]:
    """After the block the counter has its `wait`, `bytes_to_device`, `bytes_to_host` and `kernels`.

    Args:
        is_this_thread: leave out the waits and bytes of other threads.
        by_dispatch: watch torch's dispatcher, as a real device needs it. That sees neither events nor
            `torch.tensor(values, device=...)`.
    """
    found: Counter[str] = Counter()
    thread, counts = threading.get_ident() if is_this_thread else None, _DISPATCHED if by_dispatch else None
    before = fake_device.totals(thread, counts)
    is_watched = isinstance(_get_current_dispatch_mode(), _Counting)
    with _Counting() if by_dispatch and not is_watched else contextlib.nullcontext():
        yield found
    found.update(fake_device.totals(thread, counts) - before)


def _watch_new_threads() -> None:
    """A dispatch mode holds in one thread, and a thread may start long before a test counts."""
    start = threading.Thread._bootstrap_inner

    def watched(thread: threading.Thread) -> None:
        with _Counting():
            start(thread)

    threading.Thread._bootstrap_inner = watched


class _Counting(TorchDispatchMode):
    def __torch_dispatch__(self, op, types, args=(), kwargs=None):
        kwargs, thread = kwargs or {}, threading.get_ident()
        result, name = op(*args, **kwargs), op.overloadpacket.__name__
        if name in ("copy_", "_to_copy"):
            source = args[name == "copy_"]
            if source.is_cpu != result.is_cpu and result.numel():
                _DISPATCHED[thread, "bytes_to_host" if result.is_cpu else "bytes_to_device", ""] += min(
                    source.nbytes, result.nbytes
                )
                is_async = kwargs.get("non_blocking") or any(args[2:])
                _DISPATCHED[thread, "wait", ""] += not (is_async and (not result.is_cpu or result.is_pinned()))
        elif args and torch.is_tensor(args[0]) and not args[0].is_cpu:
            _DISPATCHED[thread, "wait", ""] += name in fake_device.WAITS
            _DISPATCHED[0, "kernels", ""] += not op.is_view
        return result
