"""What a launcher and `degan status --watch` print into a pipe, by a clock that the test sets."""

from types import SimpleNamespace

from launch.status import table
from launch.status.display import PlainDisplay
from launch.status.watch import ChangePrinter, Snapshot, Summary
from tests.launch.status import test_progress
from tests.launch.status.test_progress import training

run = test_progress.run


class Screen:
    """A `PlainDisplay` of a run, with its clock and its lines."""

    def __init__(self, run, is_json: bool = False):
        self.now_s = 100.0
        self.lines: list[str] = []
        log = SimpleNamespace(progress=self.lines.append, is_json=is_json)
        self.display = PlainDisplay(run.board, log, 10.0, lambda: self.now_s)

    def after(self, seconds: float) -> list[str]:
        self.now_s += seconds
        self.lines.clear()
        self.display.update()
        return list(self.lines)


def test_a_state_is_printed_at_once_and_steps_ever_more_rarely(run):
    screen = Screen(run)
    assert screen.after(0) == []
    run.workers[1].write(step=1)
    assert screen.after(1) == ["w1 training  step 1/60"]
    run.workers[0].state = lambda seen: "died"
    assert screen.after(1) == ["w0 died  step 0/60"]

    printed_s = []
    for second in range(10, 2000, 10):
        run.workers[1].write(step=second)
        if lines := screen.after(10):
            assert lines == [f"w1 training  step {second}/60"]
            printed_s.append(second)
    assert printed_s == [10, 30, 70, 150, 310, 630, 1230, 1830]


def test_the_slowest_worker_stands_for_all_and_results_are_left_to_the_final_table(run):
    training(run, step=20)
    screen = Screen(run)
    screen.after(0)
    for worker, step in zip(run.workers, (40, 30), strict=True):
        worker.write(step=step)
    assert screen.after(10) == ["w1 training  step 30/60"]

    training(run, step=60)
    assert screen.after(20) == ["w0, w1: finishing"]
    for worker in run.workers:
        worker.state = lambda seen: "finished"
    assert screen.after(1) == screen.after(100) == []


def test_a_moving_percentage_does_not_repeat_a_workers_line(run):
    logs = training(run, step=60)
    screen = Screen(run)
    screen.after(0)
    lines = []
    for percent in range(100):
        logs[0].record_activity("baseline", percent / 100)
        lines += screen.after(2)
    assert lines == [f"w0: evaluating the baseline ({percent}%); w1: finishing" for percent in (4, 14, 34, 74)]


def test_the_baseline_and_a_wait_are_shown_when_they_begin(run):
    screen = Screen(run)
    run.workers[0].write(step=60)
    for _ in range(200):
        screen.after(10)
    run.workers[1].doing = "waiting for worker 2"
    assert screen.after(10) == ["w1: waiting for worker 2"] and screen.after(10) == []
    training(run, step=60)[0].record_activity("baseline", 0.02)
    assert screen.after(10) == ["w1 training  step 60/60  finishing", "w0: evaluating the baseline (2%)"]


def test_workers_without_a_new_step_share_a_line_and_a_ban_is_shown_at_once(run):
    training(run, step=20)
    screen = Screen(run)
    screen.after(0)
    assert screen.after(10) == ["w0, w1: still at step 20/60"]
    run.workers[0].write(step=21, offences={"1": 3}, banned=[1])
    assert screen.after(1) == ["w0 training  step 21/60  offences w1: banned"]
    assert "w0: offences w1: banned" in table.summary(run.board.rows).states.values()


def test_json_has_each_active_workers_line_at_a_fixed_interval(run):
    training(run, step=20)
    screen = Screen(run, is_json=True)
    for _ in range(5):
        assert screen.after(10) == ["w0 training  step 20/60", "w1 training  step 20/60"] and screen.after(5) == []


def test_a_watch_prints_two_tables_and_between_them_the_changes():
    clock = SimpleNamespace(now_s=0.0)
    lines: list[str] = []
    printer = ChangePrinter(lines.append, lambda: clock.now_s)

    def poll(*states: str, times: int = 1, is_over: bool = False) -> None:
        for _ in range(times):
            clock.now_s += 2
            summary = Summary.of(*states)._replace(positions=(f"paris at round {clock.now_s:.0f}",))
            printer.update(Snapshot(f"table at {clock.now_s:.0f}", {}, summary, is_over))

    poll("oslo: waiting for approval", "paris: training", times=20)
    poll("oslo: training", "paris: training", times=2)
    poll("oslo: waiting for approval", "paris: training")
    poll("oslo: finished", "paris: finished", is_over=True)
    assert lines == [
        *("table at 2", "after 12 s: paris at round 12", "after 32 s: paris at round 32"),
        *("oslo: training", "oslo: waiting for approval", "table at 48"),
    ]
