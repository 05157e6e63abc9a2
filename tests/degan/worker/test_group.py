"""Workers as threads of one process: logs, exit codes and endings, with stand-ins for the workers."""

import threading

import pytest

from degan.core.job.process.signals import Signals
from degan.worker import group
from degan.worker.group import ThreadJob


@pytest.fixture
def told(monkeypatch, tmp_path):
    """Run a group of calls; returns the exit codes by name, and the logs."""
    installed: list[Signals] = []
    monkeypatch.setattr(Signals, "install", lambda signals, may_stop_others: installed.append(signals))

    def run(**works) -> tuple[dict[str, list[int]], dict[str, str]]:
        codes: dict[str, list[int]] = {name: [] for name in works}
        jobs = [
            ThreadJob(
                str(tmp_path / name), lambda own, log, work=work: work(own, log, installed[0]), codes[name].append
            )
            for name, work in works.items()
        ]
        assert group.run(jobs) == 0 and len(installed) == 1
        return codes, {name: (tmp_path / name).read_text() for name in works}

    return run


def ends(code: int):
    return lambda own, log, process: log.write(f"ends with {code}\n") and code


@pytest.mark.slow
def test_each_worker_has_its_log_and_its_exit_code(told):
    codes, logs = told(a=ends(0), b=ends(3))
    assert codes == {"a": [0], "b": [3]}
    assert logs == {"a": "ends with 0\n", "b": "ends with 3\n"}


def test_a_defect_of_one_worker_is_in_its_log_and_ends_no_other(told):
    def fails(own, log, process):
        raise ValueError("a defect")

    codes, logs = told(a=fails, b=ends(0))
    assert codes == {"a": [1], "b": [0]}
    assert "ValueError: a defect" in logs["a"] and logs["b"] == "ends with 0\n"


def test_a_signal_is_for_all_and_waits_for_those_that_train(told):
    has_left = threading.Event()

    def trains(own, log, process):
        own.has_begun = True
        process.is_leaving = True
        assert own.is_leaving and not own.is_together
        # The others end with the process, which this worker's save must not miss.
        has_left.wait(0.3)
        return 0

    is_over = threading.Event()
    codes, logs = told(a=trains, b=lambda own, log, process: 0 * is_over.wait())
    is_over.set()
    assert codes == {"a": [0], "b": [0]}
    assert "stopped before the first step" in logs["b"] and logs["a"] == ""
