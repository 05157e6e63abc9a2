"""The launcher's supervision of workers: the error that is the cause, the reports and their times, and exit codes."""

import signal
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from launch import processes
from launch.interrupts import Interrupted, Interrupts
from launch.local import run as local
from launch.local.plan import Limits
from launch.local.silence import Silences
from launch.local.stopping import StopWatch
from launch.local.supervise import RunOutcome, Supervisor


class StandInWorker:
    """A worker whose process ends by the script."""

    def __init__(self, number: int):
        self.number, self.log, self.restart_command = number, Path(f"w{number}/log.txt"), f"restart {number}"
        self.folder = self.log.parent
        self.is_newcomer, self.lost_because = False, ""
        self.code: int | None = None
        self.adopted_pid: int | None = None
        self.has_recovered = False
        self.last_beat_s: float | None = None

    def describe_exit(self) -> str:
        return processes.describe_exit(self.code)

    def newest_checkpoint(self) -> str:
        return "it has no checkpoint"

    def last_lines(self) -> list[str]:
        return [f"the end of {self.number}"]


class StandInFleet:
    """A stand-in for `launch.local.fleet.Fleet`; `when_stopped` has the exit codes of workers that run until a stop."""

    def __init__(self, workers: int):
        self.workers = [StandInWorker(number) for number in range(workers)]
        self.calls: list[str] = []
        self.when_stopped: dict[int, int] = {}
        self.killed: list[int] = []
        self.hurried: list[bool] = []
        self._told: set[int] = set()

    @property
    def running(self):
        return [worker for worker in self.workers if worker.code is None]

    @property
    def adopted(self):
        return [worker for worker in self.workers if worker.adopted_pid is not None]

    def newly_ended(self):
        ended = [w for w in self.workers if w.code is not None and w.number not in self._told]
        self._told.update(worker.number for worker in ended)
        return ended

    def _stop(self, what: str, grace_s: float, tick) -> list[StandInWorker]:
        self.calls.append(what)
        self.hurried.append(tick())
        for worker in self.running:
            worker.code = self.when_stopped.get(worker.number, 0)
        return [self.workers[number] for number in self.killed]

    def stop_together(self, grace_s, tick):
        return self._stop("together", grace_s, tick)

    def terminate(self, grace_s, tick):
        return self._stop("terminate", grace_s, tick)


class Script:
    """A supervisor over stand-ins: `at` has the events of each of its looks, from 1."""

    def __init__(self, workers: int, at: dict[int, object], **options):
        self.fleet, self.at, self.said, self.looks = StandInFleet(workers), at, [], 0
        self.servers = SimpleNamespace(newly_dead=self.newly_dead)
        self.dead: list = []
        self.interrupts = Interrupts()
        self.interrupts.wait = self.wait
        self.events: list = []
        log = SimpleNamespace(log=self.said.append, record=lambda *event: self.events.append(event))
        log.record_restart = lambda worker, command: None
        limits = Limits(together_s=60, terminate_s=10, hung_s=0)
        self.supervisor = Supervisor(self.fleet, self.servers, self.interrupts, log, limits, self.look, **options)

    def look(self) -> None:
        self.looks += 1

    def newly_dead(self) -> list:
        dead, self.dead = self.dead, []
        return dead

    def wait(self, seconds: float) -> None:
        assert self.looks < 20, "nobody ends this"
        self.happen(self.at.get(self.looks, {}))

    def happen(self, what) -> None:
        for number, code in what.items():
            if number == "signal":
                self.interrupts._received.append(code)
            else:
                self.fleet.workers[number].code = code

    def run(self) -> RunOutcome:
        self.happen(self.at.get(0, {}))
        return self.supervisor.run()

    def ended(self) -> tuple[int, int | None]:
        """The exit code, and the number of the worker whose error it was."""
        ending = self.run()
        return ending.exit_code, ending.failed.number if ending.failed else None


# --- the cause of a failure ---------------------------------------------------------------------


@pytest.mark.parametrize(("code", "has_trained", "calls"), [(2, False, ["terminate"]), (2, True, []), (1, False, [])])
def test_a_scripts_site_that_is_refused_before_its_training_stops_the_others(code, has_trained, calls):
    one = Script(2, {1: {1: code}, 4: {0: 0}}, survives_errors=True)
    one.fleet.workers[1].has_trained = has_trained
    assert one.ended() == (code, 1) and one.fleet.calls == calls


def test_all_go_well():
    one = Script(3, {1: {0: 0}, 2: {1: 0}, 4: {2: 0}})
    assert one.ended() == (0, None) and one.said == [] and one.fleet.calls == [] and one.looks == 4


@pytest.mark.parametrize(("activity", "code"), [("hang", 1), ("evaluation", 0)])
def test_a_worker_that_still_hangs_after_the_others_is_ended(tmp_path, activity, code):
    one = Script(3, {1: {0: 0}, 3: {1: 0}, 9: {2: 0}})
    one.fleet.workers[2].folder, one.fleet.when_stopped = tmp_path, {2: -9}
    (tmp_path / "events.jsonl").write_text(f'{{"event": "activity", "activity": "{activity}"}}\n')
    assert one.ended() == (code, None) and one.fleet.workers[1].code == 0 and one.looks > 3


def with_clock(one: Script, monkeypatch) -> Script:
    """Each look takes 10 s."""
    monkeypatch.setattr("launch.local.supervise.time", SimpleNamespace(monotonic=lambda: 10.0 * one.looks))
    one.supervisor._silences = Silences(lambda: 10.0 * one.looks)
    one.supervisor._needed_at = 0.0
    return one


@pytest.mark.parametrize("other", [0, 3, -9], ids=["finished", "alone", "killed"])
def test_a_worker_without_a_heartbeat_is_ended_after_the_others(monkeypatch, other):
    one = with_clock(Script(2, {8: {0: other}}), monkeypatch)
    one.fleet.workers[1].last_beat_s, one.fleet.when_stopped = 1.0, {1: -9}
    assert one.run().exit_code == (3 if other == 3 else 1) and one.fleet.calls == ["terminate"] and one.looks > 8
    assert one.events[0] == ("no answer", 1, "worker 1 does not answer")


@pytest.mark.parametrize("is_adopted", [False, True], ids=["stuck in a driver", "restarted by hand"])
def test_a_silent_process_that_cannot_be_ended_is_left_behind(monkeypatch, is_adopted):
    one = with_clock(Script(2, {1: {1: -9 if is_adopted else None}, 2: {0: 0}}), monkeypatch)
    worker, one.fleet.when_stopped = one.fleet.workers[1], {1: None}
    worker.last_beat_s, worker.adopted_pid = 1.0, 77 if is_adopted else None
    assert one.ended() == (1, None) and "worker 1 is lost: it does not answer" in one.said[-1]


def test_a_silent_process_that_is_ended_after_the_others_gets_no_command_to_restart(monkeypatch):
    one = with_clock(Script(2, {2: {0: 0}}), monkeypatch)
    one.fleet.workers[1].last_beat_s, one.fleet.when_stopped = 1.0, {1: -9}
    assert one.ended() == (1, None)
    assert "worker 1 died" in "".join(one.said) and "restart" not in "".join(one.said)


@pytest.mark.parametrize("state", ["beats", "wakes", "has finished"])
def test_a_slow_worker_is_awaited(tmp_path, monkeypatch, state):
    one = with_clock(Script(2, {6: {0: 0}, 15: {1: 0}}), monkeypatch)
    worker = one.fleet.workers[1]
    worker.folder = tmp_path
    if state == "has finished":
        (tmp_path / "events.jsonl").write_text('{"event": "finished"}\n')

    def last_beat_s(_):
        return {"beats": one.looks, "wakes": max(5, one.looks), "has finished": 1}[state]

    monkeypatch.setattr(StandInWorker, "last_beat_s", property(last_beat_s), raising=False)
    assert one.ended() == (0, None) and one.fleet.calls == []
    assert [event[0] for event in one.events if event[1] == 1] == (
        ["no answer", "returned"] if state == "wakes" else []
    )


@pytest.mark.parametrize(
    ("codes", "cause"),
    [
        ({0: 1, 1: 2, 2: 1}, (2, 1)),  # an error that a person can fix explains the failures of the others
        ({0: 1, 2: 1}, (1, 0)),
        ({1: 1, 2: 2, 0: 2}, (2, 0)),
        ({0: 4, 1: 1}, (4, 0)),
        ({0: 0, 1: 1}, (1, 1)),
        ({0: -9, 1: 1}, (1, 1)),
    ],
)
def test_the_cause_is_shown_of_several_errors_in_one_look(codes, cause):
    one = Script(4, {2: codes})
    assert one.ended() == cause
    how = f"worker {cause[1]} failed (exit code {cause[0]}); the others are being stopped"
    died = ["worker 0 died: killed by SIGKILL; the others continue. Its log: w0/log.txt\nrestart it with: restart 0"]
    assert one.said == (died if -9 in codes.values() else []) + [how]
    lost = [("lost", 0, "worker 0 died: killed by SIGKILL")] if -9 in codes.values() else []
    assert one.events == lost + [("failed", cause[1], how.split(";", maxsplit=1)[0])]
    assert one.fleet.calls == ["terminate"]


def test_the_first_error_is_the_cause_whatever_follows():
    one = Script(3, {1: {2: 1}, 2: {0: 2}})
    one.fleet.when_stopped = {0: 2, 1: -15}
    assert one.ended() == (1, 2) and one.said == ["worker 2 failed (exit code 1); the others are being stopped"]


def test_an_error_counts_more_than_a_request_to_stop():
    one = Script(2, {1: {0: 2, "signal": signal.SIGINT}})
    assert one.ended() == (2, 0) and one.fleet.calls == ["terminate"]
    # The earlier request does not hurry; another one does.
    assert one.fleet.hurried == [False]


# --- deaths ---------------------------------------------------------------------------------------


def test_a_death_is_reported_when_it_happens_and_again_at_the_end():
    one = Script(3, {1: {1: -signal.SIGKILL}, 3: {0: 0, 2: 0}})
    assert one.ended() == (1, None)
    assert one.said == [
        "worker 1 died: killed by SIGKILL; the others continue. Its log: w1/log.txt\nrestart it with: restart 1",
        "worker 1 had died: killed by SIGKILL",
    ]


def test_the_death_of_the_last_one_leaves_no_others():
    one = Script(2, {1: {0: 0}, 2: {1: -signal.SIGSEGV}})
    assert one.ended() == (1, None)
    assert one.said[0].startswith("worker 1 died: killed by SIGSEGV. Its log: w1/log.txt\n")


def test_a_worker_that_ends_alone_stops_nobody_and_gives_the_exit_code():
    one = Script(3, {1: {1: -signal.SIGKILL}, 2: {0: 3}, 4: {2: 0}})
    ending = one.run()
    assert (ending.exit_code, ending.failed, [worker.number for worker in ending.alone]) == (3, None, [0])
    assert one.looks == 4 and one.fleet.calls == []
    assert "worker 0 has lost all of its peers and ended alone (exit code 3). Its log: w0/log.txt" in one.said


def test_an_error_counts_more_than_an_end_alone():
    one = Script(3, {1: {0: 3}, 2: {1: 2}})
    assert one.ended() == (2, 1) and one.fleet.calls == ["terminate"]


@pytest.mark.parametrize(("code", "exit_code"), [(-9, 1), (3, 3)])
def test_a_restarted_worker_that_finishes_is_no_failure(code, exit_code):
    one = Script(2, {1: {1: code}, 3: {0: 0}})
    one.fleet.workers[1].has_recovered = True
    assert one.run() == RunOutcome(exit_code)
    assert "worker 1 was restarted" in one.said[-1]
    assert [event[:2] for event in one.events] == [("lost" if code < 0 else "alone", 1)]


def test_a_worker_restarted_by_hand_is_awaited_and_reported_once():
    one = Script(2, {})
    first, second = one.fleet.workers

    def at(look: int) -> None:
        if look == 1:
            first.code, second.code, first.adopted_pid = 0, -9, 77
        elif look == 5:
            first.adopted_pid, second.adopted_pid = None, 88
        elif look == 7:
            second.adopted_pid = None

    one.interrupts.wait = lambda seconds: at(one.looks)
    assert one.ended() == (1, None) and one.looks == 7
    assert [line.partition(".")[0] for line in one.said] == [
        "worker 1 died: killed by SIGKILL",
        "worker 0 (pid 77), restarted by hand, still runs; the Redis servers stay up for it",
        "worker 1 (pid 88), restarted by hand, still runs; the Redis servers stay up for it",
        "worker 1 had died: killed by SIGKILL",
    ]


def test_the_end_of_a_server_is_reported_with_the_end_of_its_log():
    one = Script(1, {2: {0: 0}})
    lines = ["one", "two", "three", "four"]
    process = SimpleNamespace(returncode=-9)
    server = SimpleNamespace(url="redis://x", process=process, log="its.log", last_lines=lambda: lines)
    one.dead = [server]
    assert one.ended() == (0, None)
    said = "the Redis server at redis://x has ended (killed by SIGKILL); its log: its.log\n  two\n  three\n  four"
    assert one.said == [said]


# --- Ctrl-C ---------------------------------------------------------------------------------------


def test_stopping_together_names_each_that_did_not_end_well():
    one = Script(7, {1: {0: -9, 5: -signal.SIGTERM, 6: 0}, 2: {"signal": signal.SIGTERM}})
    one.fleet.when_stopped = {1: 0, 2: -signal.SIGTERM, 3: 1, 4: -signal.SIGKILL}
    one.fleet.killed = [4]
    assert one.ended() == (143, None) and one.fleet.calls == ["together"] and one.fleet.hurried == [False]
    # A worker that ended before the request is not measured by it.
    assert one.said[2:] == [
        "SIGTERM: the workers agree on a last step and save; a second Ctrl-C kills them at once",
        "worker 2 was still starting; it had nothing to save",
        "worker 3 did not end cleanly (exit code 1); its log: w3/log.txt",
        "worker 4 was killed: it had made no progress for 60 s; it has no checkpoint",
    ]


@pytest.mark.parametrize(
    ("event", "activity", "waited_s"),
    [({"signal": 2}, "stopping", 560), ({"signal": 2}, "hang", 60), ({0: 1}, "saving", 510), ({0: 1}, "stopping", 10)],
)
def test_a_stop_waits_while_a_worker_makes_progress_and_says_for_what(tmp_path, monkeypatch, event, activity, waited_s):
    one, clock = Script(2, {1: event}), SimpleNamespace(now_s=0)
    one.fleet.workers[1].folder = tmp_path
    monkeypatch.setattr("launch.local.supervise.StopWatch", partial(StopWatch, now=lambda: clock.now_s))

    def stop(what, grace_s, tick):
        while not tick() and clock.now_s < grace_s:
            clock.now_s += 5
            with (tmp_path / "events.jsonl").open("a") as file:
                file.write(
                    f'{{"event": "activity", "activity": "{activity}", "part": "works"}}\n' * (clock.now_s <= 500)
                )
        one.happen({0: one.fleet.workers[0].code or 0, 1: 0})
        return []

    one.fleet._stop = stop
    one.run()
    assert clock.now_s == waited_s and sum("w1 works" in line for line in one.said) == (waited_s > 500)


def test_a_second_ctrl_c_hurries():
    one = Script(2, {1: {"signal": signal.SIGINT}})
    one.look = lambda: one.interrupts._received.append(signal.SIGTERM) if one.fleet.calls else Script.look(one)
    one.supervisor._update = lambda: one.look()
    one.fleet.killed, one.fleet.when_stopped = [1], {0: -signal.SIGUSR2, 1: -9}
    assert one.ended() == (130, None) and one.fleet.hurried == [True]
    assert one.said[0].startswith("Ctrl-C: ") and one.said[1:] == [
        "worker 0 was still starting; it had nothing to save",
        "worker 1 was killed: on request; it has no checkpoint",
    ]


def test_a_worker_restarted_by_hand_outlives_the_launcher():
    one = Script(2, {1: {1: 0, "signal": signal.SIGINT}})
    one.fleet.workers[1].adopted_pid = 5
    assert one.ended()[0] == 130
    assert one.said[-1] == "worker 1 (pid 5), restarted by hand, still runs; its Redis server stops now"


def test_signals_by_their_names_and_exit_codes():
    for number, name, code in ((signal.SIGINT, "Ctrl-C", 130), (signal.SIGTERM, "SIGTERM", 143), (1, "SIGHUP", 129)):
        with Interrupts() as interrupts:
            interrupts.check()
            assert interrupts.count == 0
            signal.raise_signal(number)
            signal.raise_signal(signal.SIGTERM)
            assert (interrupts.count, interrupts.name, interrupts.exit_code) == (2, name, code)
            with pytest.raises(Interrupted, match=f"interrupted by {signal.Signals(number).name}") as found:
                interrupts.check()
            assert found.value.exit_code == code


def test_how_a_process_ended():
    codes = (0, 2, -9, -15, -64, -99)
    assert [processes.describe_exit(code) for code in codes] == [
        *("exit code 0", "exit code 2", "killed by SIGKILL", "killed by SIGTERM", "killed by SIGRTMAX"),
        "killed by signal 99",
    ]


# --- the report at the end ------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("code", "has_checkpoint", "said"),
    [
        (0, True, []),
        (1, True, ["to resume: go on like this"]),
        (130, True, ["to resume: go on like this"]),
        (
            143,
            False,
            ["no worker had saved a checkpoint; to start over in the same folder: go on like this"],
        ),
    ],
)
def test_the_way_to_go_on_is_reported_after_a_signal(tmp_path, monkeypatch, code, has_checkpoint, said):
    order = conclude(tmp_path, monkeypatch, RunOutcome(code), has_checkpoint)
    assert order == ["read", "table of all rows", "report", *said]


@pytest.mark.parametrize("code", [1, 128])
def test_a_run_that_a_survivor_has_finished_early_needs_no_resume(tmp_path, monkeypatch, code):
    monkeypatch.setattr(local.events, "worker_end_event", lambda folder: SimpleNamespace(name="finished"))
    assert conclude(tmp_path, monkeypatch, RunOutcome(code), True, 7) == ["read", "table of all rows", "report"]


def test_the_error_is_the_last_word(tmp_path, monkeypatch):
    failed = StandInWorker(3)
    failed.code = 2
    order = conclude(tmp_path, monkeypatch, RunOutcome(2, failed), True)
    last = "error: worker 3 failed (exit code 2); the end of its log w3/log.txt:\n  the end of 3"
    assert order == ["read", "table of all rows", "report", last]


@pytest.mark.parametrize(("step", "goes_on"), [(7, ["to resume: go on like this"]), (60, [])])
def test_an_end_alone_is_the_last_word_and_gives_the_way_to_go_on(tmp_path, monkeypatch, step, goes_on):
    order = conclude(tmp_path, monkeypatch, RunOutcome(3, alone=(StandInWorker(1),)), True, step)
    last = "error: worker 1 ended without its peers (exit code 3): the end of 1"
    assert order == ["read", "table of all rows", "report", *goes_on, last]


def conclude(tmp_path, monkeypatch, ending: RunOutcome, has_checkpoint: bool, step: int = 0) -> list[str]:
    """All events of the end, in order."""
    order: list[str] = []
    if has_checkpoint:
        (tmp_path / "w1" / "checkpoints" / "000004").mkdir(parents=True)
    row = SimpleNamespace(record=SimpleNamespace(step=step), total=60, worker=1, settings=None, ended=None)
    board = SimpleNamespace(records=None, update=lambda: order.append("read"), rows=[row, row])
    log = SimpleNamespace(log=order.append, error=lambda text: order.append(f"error: {text}"))
    monkeypatch.setattr(local.table, "format_table", lambda rows: "table of all rows")
    monkeypatch.setattr(local.table, "traffic_summary", lambda board: "")
    local.conclude("go on like this", tmp_path, board, log, ending, lambda: order.append("report"))
    return order
