"""The launcher's table against figures by hand: the columns from the files, and the lines behind each rate."""

import json
import os
from pathlib import Path
from types import SimpleNamespace

import pytest
from rich.console import Console

import degan.settings
from degan.storage.runs import events, facts
from degan.storage.runs.lines import Tail
from degan.storage.runs.records import Records, WorkerRecord
from degan.utils.logs import Log, add_timestamps
from launch.local.fleet import WorkerProcess
from launch.local.folder import RunFolder
from launch.local.plan import Commands, LocalPlan
from launch.local.servers import Program
from launch.status import table
from launch.status.display import LiveDisplay, _progress_text
from launch.status.progress import ProgressBoard, RunProgress, WorkerRow

STATS = {"step": 12, "time_s": 9.0, "images": 99, "d_loss": 0.25, "g_loss": 1.5, "step_s": 0.5, "wait_s": 0.125}
STATS |= {"sent_bytes": 3 << 20, "received_bytes": 1536, "predicted_sent_bytes": 2 << 20}
STATS |= {"predicted_received_bytes": 1 << 10, "staleness_mean": 1.25, "staleness_max": 4, "live_peers": 6}
STATS |= {"dropped": {"late": 2, "invalid": 3}, "round": 11, "leader": 0, "cohort": 8, "answered": 7, "late": 2}
STATS |= {"void_rounds": 9, "swaps": 10, "offences": {}, "banned": []}


class StandInWorker:
    def __init__(self, number: int, folder: Path):
        self.number, self.folder = number, folder
        folder.mkdir(parents=True)
        self.stats, self.asked, self.doing = Tail(folder / "stats.jsonl"), [], ""

    def state(self, seen: bool) -> str:
        self.asked.append(seen)
        return "training" if seen else "starting"

    def stage(self) -> str:
        return self.doing

    def write(self, **line) -> None:
        with open(self.folder / "stats.jsonl", "a") as file:
            file.write(json.dumps(line) + "\n")


@pytest.fixture
def run(tmp_path):
    workers = [StandInWorker(number, tmp_path / f"w{number}") for number in (0, 1)]
    return SimpleNamespace(workers=workers, board=ProgressBoard(RunFolder(tmp_path), workers, 60), path=tmp_path)


def measure(run, worker: int, name: str, value: float | None, step: int = 1) -> None:
    with open(run.path / "metrics.jsonl", "a") as file:
        file.write(json.dumps({"step": step, "worker": worker, "metric": name, "value": value}) + "\n")


def started(folder: Path, number: int = 0, code: int | None = None, resume: bool = False) -> WorkerProcess:
    """A worker of the run in `folder`, whose process 5 has ended with `code`, or goes on."""
    program, commands = Program("redis", "redis-server"), Commands(worker=("run",))
    (folder / f"w{number}").mkdir(exist_ok=True)
    plan = LocalPlan(degan.settings.load("smoke"), folder, program, resume=resume, commands=commands)
    worker = WorkerProcess(plan, number, folder / f"w{number}")
    worker.process = SimpleNamespace(poll=lambda: code, pid=5)
    return worker


# --- read values ----------------------------------------------------------------------------------


def rates(row: WorkerRow) -> tuple[float | None, float | None]:
    return facts.rate(row.record, facts.RATE_WINDOW), facts.rate(row.record)


def distances(row: WorkerRow) -> list[str]:
    """The first, the last and the best distance, and the floor."""
    by_title = {
        column.title: column.show(row)
        for column in table.FINAL_COLUMNS
        if column.needs == table.METRIC_PREFIX + "fid_classifier"
    }
    return [by_title[title] for title in ("first", "classifier distance", "best", "floor")]


def test_rates_are_over_the_last_lines_and_over_all(run):
    run.board.update()
    assert [(row.state, *rates(row), row.total) for row in run.board.rows] == [("starting", None, None, 60)] * 2
    run.workers[1].write(step=4, time_s=2.0)
    run.board.update()
    # A single line gives no rate.
    assert (run.board.rows[1].state, *rates(run.board.rows[1])) == ("training", None, None)
    for k in range(1, 13):
        run.workers[1].write(step=4 + k, time_s=2.0 + k * k)
    run.board.update()
    row = run.board.rows[1]
    # The rates are 9 steps in 144 - 9 s for lines 3 to 12 of the last ten, and 12 steps in 144 s from the first line
    # on.
    assert rates(row) == (9 / 135, 12 / 144) and row.record.step == 16
    assert run.board.rows[0].state == "starting" and run.workers[0].asked == [False] * 3


def test_rates_begin_anew_with_another_incarnation(run):
    for step, time_s in ((10, 5.0), (20, 10.0), (30, 15.0)):
        run.workers[0].write(step=step, time_s=time_s)
    run.board.update()
    assert rates(run.board.rows[0]) == (2.0, 2.0)
    # Another incarnation may begin at an earlier step, with a clock that goes on or with a clock of its own.
    for step, time_s in ((20, 16.0), (24, 17.0)):
        run.workers[0].write(step=step, time_s=time_s)
    run.board.update()
    assert rates(run.board.rows[0]) == (4.0, 4.0)
    for step, time_s in ((30, 1.0), (36, 3.0)):
        run.workers[0].write(step=step, time_s=time_s)
    run.board.update()
    assert rates(run.board.rows[0]) == (3.0, 3.0)


def test_distances_are_each_workers_own_and_the_floor_is_common(run):
    measure(run, 1, "fid64_classifier_floor", 3.5)
    measure(run, 1, "fid64_classifier", 90.0)
    run.board.update()
    first, second = run.board.rows
    assert distances(first) == ["-", "-", "-", "3.5"]
    measure(run, 1, "fid64_classifier", 40.0, step=2)
    measure(run, 0, "fid64_classifier", 70.0, step=2)
    measure(run, 0, "fid64_classifier_floor", 4.5, step=3)
    measure(run, 1, "fid64_classifier_floor", 2.5, step=2)
    measure(run, 0, "coverage64_classes", 9.0, step=2)
    measure(run, 0, "fid64_classifier", None, step=3)
    run.board.update()
    assert distances(first) == ["70", "70", "70", "4.5"]
    # The newest floor is common to all workers, as in the report.
    assert distances(second) == ["90", "40", "40", "4.5"]
    measure(run, 1, "fid64_inception", 1.0, step=2)
    run.board.update()
    assert table.line(second).endswith("  FID 1") and "classifier" not in table.line(second)


def test_a_resumed_run_has_the_sums_of_the_whole_run(tmp_path):
    (tmp_path / "w0").mkdir()
    stats = tmp_path / "w0" / "stats.jsonl"
    before = '{"step": 40, "time_s": 8.0, "sent_bytes": 800}\n'
    stats.write_text(before + '{"step": 50, "time_s": 9.0, "sent_bytes": 900}\n')
    (tmp_path / "metrics.jsonl").write_text('{"step": 4, "worker": 0, "metric": "fid64_classifier", "value": 8.0}\n')
    (tmp_path / "w0" / "log.txt").write_text("the last incarnation\n")
    worker = started(tmp_path, resume=True)
    board = ProgressBoard(RunFolder(tmp_path), [worker], 60)
    board.update()
    (row,) = board.rows
    assert (row.state, row.record.step, distances(row)) == ("starting", 50, ["8", "8", "8", "-"])
    assert worker.call.log == tmp_path / "w0" / "log.txt" and worker.last_lines() == []
    # The person restarts the worker as the launcher has resumed it.
    words = ["0", "--config", f"{tmp_path}/experiment.yaml", "--out", str(tmp_path), "--resume", "latest"]
    assert worker.call.words == words and worker.restart_command == " ".join(["run", *words])
    # The worker begins at its checkpoint of step 40, and counts its bytes from zero.
    stats.with_suffix(".tmp").write_text(before)
    os.replace(stats.with_suffix(".tmp"), stats)
    with open(stats, "a") as file:
        file.write('{"step": 45, "time_s": 8.5, "sent_bytes": 70}\n')
    board.update()
    assert (row.state, row.record.step, row.record.last("sent_bytes")) == ("training", 45, 870)
    assert board.records.workers[0] is row.record


@pytest.mark.parametrize(
    ("code", "pid", "states"),
    [
        (None, None, ("starting", "training")),
        (0, None, ("finished", "finished")),
        (0, 9, ("finished", "finished")),
        (1, None, ("died", "died")),
        (-9, 9, ("training", "training")),
        (3, None, ("alone", "alone")),
        (3, 9, ("training", "training")),
        # The worker's own process goes on, with the other workers that are its threads.
        (1, 5, ("died", "died")),
        (3, 5, ("alone", "alone")),
    ],
)
def test_the_state_of_a_worker(tmp_path, monkeypatch, code, pid, states):
    monkeypatch.setattr("launch.local.fleet.holder", lambda path: pid if path == tmp_path / "w3" / "pid" else None)
    worker = started(tmp_path, 3, code)
    assert (worker.state(False), worker.state(True)) == states
    assert worker.adopted_pid == (pid if pid == 9 else None)
    # Only a worker that is restarted by hand resumes.
    assert "--resume" not in worker.call.words and worker.restart_command.endswith(" --resume latest")


@pytest.mark.parametrize(("end", "state"), [("finished", "finished"), ("stopped", "stopped"), ("failed", "died")])
def test_a_restarted_worker_has_the_state_of_its_last_process(tmp_path, monkeypatch, end, state):
    worker = started(tmp_path, 0, -9)
    board = ProgressBoard(RunFolder(tmp_path), [worker], 60)
    # A process may also die after its training has ended.
    (worker.folder / "events.jsonl").write_text(f'{{"event": "{end}"}}\n')
    for pid, expected in ((None, "died"), (9, "training"), (None, state)):
        monkeypatch.setattr("launch.local.fleet.holder", lambda path, pid=pid: pid)
        board.update()
        assert board.rows[0].state == expected


# --- shown values ----------------------------------------------------------------------------------


FIDS = {"fid64_classifier": {0: {1: 90.0, 2: 40.0}}, "fid64_classifier_floor": {0: {1: 3.5}}}
ROUNDS = ("round", "leader", "cohort", "answered", "late", "void_rounds", "swaps")
PREDICTED = ("predicted_sent_bytes", "predicted_received_bytes")


def row_of(worker: int = 0, without: tuple[str, ...] = (), measures: dict | None = None, **changes) -> WorkerRow:
    """A row of eleven lines: 12 steps in 9 s over all, 9 steps in 3.6 s over the newest ten."""
    record = WorkerRecord(worker)
    line = {key: value for key, value in (STATS | changes).items() if key not in without}
    for step, ago_s in ((1, 8.0), *((step, 0.4 * (12 - step)) for step in range(3, 12))):
        assert record.add({"step": step, "time_s": line["time_s"] - ago_s})
    assert record.add(line)
    return WorkerRow(record, 60, Records({worker: record}, FIDS if measures is None else measures), "training")


def cells(row: WorkerRow, columns) -> list[tuple[str, str]]:
    return [(column.title, column.show(row)) for column in table.visible_columns([row], columns)]


@pytest.mark.parametrize("joined_at", [0, 500])
def test_the_final_rate_leaves_out_the_steps_before_a_worker_joined(joined_at):
    record = WorkerRecord(0)
    for steps, time_s in ((10, 8.0), (20, 10.0), (30, 12.0)):
        record.add({"step": joined_at + steps, "time_s": time_s})
    assert facts.steps_per_s(record) == 30 / 12


def test_each_column_of_the_live_table():
    row = row_of(without=ROUNDS)
    assert cells(row, table.LIVE_COLUMNS) == [
        *(("worker", "w0"), ("state", "training"), ("step", "12/60"), ("steps/s", "2.5"), ("d_loss", "0.25")),
        *(("g_loss", "1.5"), ("staleness", "1.2 (max 4)"), ("peers", "6"), ("sent", "3.15 MB")),
        *(("received", "1.54 kB"), ("classifier distance", "40")),
    ]
    assert table.line(row) == (
        "w0 training  step 12/60  steps/s 2.5  d_loss 0.25  g_loss 1.5  staleness 1.2 (max 4)  peers 6  "
        "sent 3.15 MB  received 1.54 kB  classifier distance 40"
    )


@pytest.mark.parametrize(("other", "counted"), [("swaps", "void 9"), ("void_rounds", "swaps 10")])
def test_each_column_where_somebody_leads(other, counted):
    row = row_of(without=(other,))
    assert table.line(row) == (
        f"w0 training  step 12/60  steps/s 2.5  round 11  leader w0  answered 7/8  {counted}  late 2  d_loss 0.25  "
        "g_loss 1.5  peers 6  sent 3.15 MB  received 1.54 kB  classifier distance 40"
    )
    title, _, number = counted.partition(" ")
    assert cells(row, table.FINAL_COLUMNS) == [
        *(("worker", "w0"), ("state", "training"), ("step", "12/60"), ("steps/s", "1.33"), (title, number)),
        *(("late", "2"), ("sent", "3.15 MB"), ("predicted", "2.1 MB"), ("received", "1.54 kB")),
        # Late answers have a count of their own: they are no drops.
        *(
            ("predicted", "1.02 kB"),
            ("dropped", "3"),
            ("classifier distance", "40"),
            ("best", "40"),
            ("first", "90"),
            ("floor", "3.5"),
        ),
    ]


def test_each_column_of_a_classifier():
    measures = {"accuracy": {0: {1: 0.25, 2: 0.75}}, "loss": {0: {2: 0.5}}}
    row = row_of(without=(*ROUNDS, *PREDICTED, "d_loss", "g_loss", "live_peers"), measures=measures, loss=0.125)
    assert table.line(row) == (
        "w0 training  step 12/60  steps/s 2.5  loss 0.125  staleness 1.2 (max 4)  sent 3.15 MB  received 1.54 kB  "
        "accuracy 0.75"
    )
    assert cells(row, table.FINAL_COLUMNS)[-4:] == [
        *(("dropped", "5"), ("accuracy", "0.75"), ("best", "0.75"), ("first", "0.25")),
    ]


def test_the_summary_without_rounds():
    above, titles, text = table.format_table([row_of(without=(*ROUNDS, *PREDICTED))]).splitlines()
    assert " ".join(titles.split()) == "worker state step steps/s sent received distance best floor"
    assert above == "classifier".rjust(titles.index("distance") + len("distance"))
    assert " ".join(text.split()) == "w0 training 12/60 1.33 3.15 MB 1.54 kB 40 40 3.5"
    assert len(titles) <= 80 and len(text) <= 80


def test_the_summary_repeats_neither_a_single_value_nor_the_verdict():
    row = row_of(measures={"utility": {0: {12: 0.75}}, "utility_real": {0: {12: 0.25}}})
    assert cells(row, table.FINAL_COLUMNS)[-2:] == [("utility", "0.75"), ("on real data", "0.25")]
    row.settings = degan.settings.load("digits")
    assert cells(row, table.FINAL_COLUMNS)[-1] == ("utility", "0.75")


def test_only_the_leader_has_counted_the_answers():
    answered = next(column for column in table.LIVE_COLUMNS if column.title == "answered")
    assert [answered.show(row_of(worker)) for worker in (0, 1)] == ["7/8", "-"]
    assert answered.show(row_of(1, leader=1, cohort=None)) == "7" and answered.show(row_of(0, answered=None)) == "-"


def test_offences_of_many_peers_are_counted():
    offences, banned = {str(peer): peer + 1 for peer in range(5)}, ["1"]
    assert table.VIOLATIONS.show(row_of(offences=offences, banned=banned)) == "w0: 1, w1: banned, w2: 3, and 2 more"


def test_the_bytes_beside_a_full_exchange(run):
    run.workers[0].write(step=1, sent_bytes=1000, full_exchange_bytes=20_000)
    run.board.update()
    expected = "all workers sent 1 kB; a full exchange in float32 takes 20 kB, 20 times as much"
    assert table.traffic_summary(run.board) == expected
    run.workers[0].write(step=2, sent_bytes=0, full_exchange_bytes=0)
    assert table.traffic_summary(ProgressBoard(RunFolder(run.path), run.workers, 60)) == ""


def training(run, step: int) -> list[Log]:
    """The logs of the run's workers, which have all reached a step."""
    logs = [Log() for _ in run.workers]
    for worker, log in zip(run.workers, logs, strict=True):
        log.log_to(worker.folder / "log.txt")
        log.record("started")
        worker.write(step=step)
    return logs


def stages(run) -> tuple[str, ...]:
    """The stage of the run, and that of each worker."""
    run.board.update()
    return run.board.progress().stage, *(row.stage for row in run.board.rows)


def test_the_table_says_evaluating_exactly_while_workers_evaluate(run):
    first, second = training(run, step=30)
    assert stages(run) == ("", "", "")
    first.record_activity("evaluation")
    assert stages(run) == ("", "evaluating", "")
    assert table.line(run.board.rows[0]).startswith("w0 training  step 30/60  evaluating")
    second.record_activity("evaluation")
    assert stages(run) == stages(run) == ("evaluating",) * 3
    assert _progress_text(run.board.progress()).startswith("evaluating  step 30 of 60")

    first.record_activity(None)
    # This worker was killed during its evaluation, and is restarted.
    second.record("started")
    assert stages(run) == ("", "", "")


def test_after_the_last_step_the_table_names_the_stage_and_no_remaining_time(run):
    first, _ = training(run, step=60)
    assert stages(run) == ("finishing",) * 3
    assert "left" not in _progress_text(run.board.progress())

    first.record("finished")
    first.record_activity("baseline", 0.4)
    assert stages(run) == ("evaluating", "evaluating the baseline (40%)", "finishing")
    assert events.worker_end_event(run.workers[0].folder).name == "finished"


def test_the_stage_of_a_worker_is_the_last_line_of_its_log(tmp_path):
    log = tmp_path / "w0" / "log.txt"
    log.parent.mkdir()
    log.write_text("2026-01-01 10:00:00 finished after 9 steps\n")
    worker = started(tmp_path)
    assert worker.stage() == "", "that is the line of an earlier incarnation"
    for line, stage in (("starting: reading the data", "reading the data"), ("waiting for worker 1",) * 2):
        with open(log, "a") as file:
            file.write(add_timestamps(line))
        assert worker.stage() == stage


ENDED = ((0, 5, "died"), (11, 60, "finished"))


def test_numbers_stand_to_the_right_and_words_to_the_left():
    rows = [WorkerRow(WorkerRecord(n, [{"step": step}]), 60, Records(), state) for n, step, state in ENDED]
    columns = [table.WORKER, table.STATE, table.STEP]
    assert table.format_table(rows, columns).splitlines() == [
        "worker  state      step",
        "w0      died       5/60",
        "w11     finished  60/60",
    ]


@pytest.mark.parametrize("width", [80, 120])
def test_a_table_is_as_wide_as_the_terminal(monkeypatch, width):
    monkeypatch.setenv("COLUMNS", str(width))
    monkeypatch.setattr(table.sys.stdout, "isatty", lambda: True)
    for columns, without_terminal in ((table.FINAL_COLUMNS, 80), (table.LIVE_COLUMNS, 120)):
        assert (
            width - 15 < max(map(len, table.format_table([row_of()], columns, without_terminal).splitlines())) <= width
        )


def test_a_live_table_of_many_workers_fits_a_small_terminal(monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("LINES", "24")
    rows = [row_of(worker, step=100 - worker) for worker in range(32)]
    rows[3].state = "died"
    board = SimpleNamespace(rows=rows, progress=lambda: RunProgress(100_000, 200_000, 40_000.0, 40_000.0))
    board.newest_samples = lambda: ""
    console = Console()
    with console.capture() as capture:
        console.print(LiveDisplay(board)._table())
    progress, *lines, last = capture.get().splitlines()
    assert progress.strip().endswith("50%  step 100,000 of 200,000  11 h 7 min so far, about 11 h 7 min left")
    assert [line.split()[0] for line in lines[2:]] == ["w3", *(f"w{worker}" for worker in range(14, 32))]
    assert last == "and 13 more workers"


def test_a_worker_that_has_stopped_early_is_not_shown_as_finished(run):
    for worker, end in zip(run.workers, ("stopped", "finished"), strict=True):
        worker.state = lambda seen: "finished"
        worker.write(step=6)
        (worker.folder / "events.jsonl").write_text(json.dumps({"event": end, "time_s": 1.0}) + "\n")
    run.board.update()
    assert [row.state for row in run.board.rows] == ["stopped", "finished"]
