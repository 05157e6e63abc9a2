"""`python -m degan.worker`: a person's mistake is one line and exit code 2, and leaves no files behind."""

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from degan.core.job import home
from degan.errors import UsageError
from degan.utils.rank import RANK_VARIABLES, SIZE_VARIABLES, worker_number
from degan.worker.__main__ import main
from tests.support.pictures import make
from tests.support.servers import free_port
from tests.support.workers import Worker, experiment, read_text, wait_for

ROOT = Path(__file__).resolve().parent.parent.parent.parent
PROGRESS = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d ")


def one_line(text: str) -> str:
    """The one line on standard error that is no progress."""
    assert "Traceback" not in text, text
    lines = [line for line in text.splitlines() if line and not PROGRESS.match(line)]
    assert len(lines) == 1 and lines[0].startswith("degan"), text
    return lines[0]


@pytest.fixture
def handlers():
    """Put back the handlers that a worker replaces in this process."""
    names = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP)
    before = {number: signal.getsignal(number) for number in names}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.fixture
def run(tmp_path, capsys, handlers, monkeypatch):
    """A function that runs a worker in this process; returns the exit code and the text on standard error."""
    for name in (*RANK_VARIABLES, *SIZE_VARIABLES):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr("platform.node", lambda: "host")
    monkeypatch.chdir(tmp_path)

    def call(*words: object) -> tuple[int, str]:
        code = main([str(word) for word in words])
        return code, capsys.readouterr().err

    return call


@pytest.fixture
def workers(tmp_path):
    """A function that starts workers in processes of their own, which are cleared away."""
    incarnations = []

    def start(*words: object, **more) -> Worker:
        incarnations.append(Worker(list(words), tmp_path / f"{len(incarnations)}.log", **more))
        return incarnations[-1]

    yield start
    for incarnation in incarnations:
        incarnation.kill()


def refused(outcome: tuple[int, str], out: Path | None = None) -> str:
    code, text = outcome
    assert code == 2, text
    if out is not None:
        assert not out.exists(), "something was written"
    return one_line(text)


# --- the worker's number -----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("given", "environment", "host", "number", "source"),
    [
        ("1", {"RANK": "2"}, "pod-0", 1, "the command line"),
        (None, {"RANK": "2", "SLURM_PROCID": "2"}, "pod-0", 2, "RANK"),
        ("1", {"RANK": "2", "SLURM_PROCID": "0"}, "pod-0", 1, "the command line"),
        (None, {"PMI_RANK": "1"}, "pod-0", 1, "PMI_RANK"),
        (None, {"PMIX_RANK": " 2 "}, "pod-0", 2, "PMIX_RANK"),
        (None, {"SLURM_PROCID": "1"}, "pod-0", 1, "SLURM_PROCID"),
        (None, {"OMPI_COMM_WORLD_RANK": "1"}, "pod-0", 1, "OMPI_COMM_WORLD_RANK"),
        (None, {"JOB_COMPLETION_INDEX": "2"}, "pod-0", 2, "JOB_COMPLETION_INDEX"),
        (None, {"RANK": ""}, "pod-1.domain-2.org", 1, "pod-1"),
    ],
)
def test_where_the_number_comes_from(given, environment, host, number, source):
    found = worker_number(given, 3, environment, host)
    assert found[0] == number and source in found[1]


@pytest.mark.parametrize("given", ["3", "-1", "one", "1.0", "", "٢", "9" * 5000, "0x1", "1_0"])
def test_a_number_that_is_none(given):
    with pytest.raises(UsageError, match="0 to 2|outside 0..2"):
        worker_number(given, 3, {}, "host")


def test_a_url_in_the_place_of_the_number_is_masked_before_it_is_cut():
    url = f"redis://:{'sEcret' * 9}@h:1"
    for given, variables in ((url, {}), (None, {"RANK": url})):
        with pytest.raises(UsageError, match=r"worker 'redis://:\*\*\*@h:1' ") as caught:
            worker_number(given, 3, variables, "host")
        assert "sEc" not in str(caught.value)


def test_no_number_anywhere(run, tmp_path):
    text = refused(run("--config", experiment(tmp_path, "none")), tmp_path / "runs")
    assert "which worker is this? give a number from 0 to 0" in text


def test_a_number_outside_the_list(run, tmp_path):
    text = refused(run("2", "--config", experiment(tmp_path, "outside", ["redis://a", "redis://b"])))
    assert "worker 2 (from the command line) is outside 0..1" in text


def test_a_number_from_a_scheduler_is_logged(run, tmp_path, monkeypatch):
    monkeypatch.setenv("SLURM_PROCID", "0")
    code, text = run("--config", experiment(tmp_path, "logged"), "--dry-run")
    assert code == 0 and "this is worker 0, from the variable SLURM_PROCID" in text


def test_variables_that_disagree_are_one_line(run, tmp_path, monkeypatch):
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("SLURM_PROCID", "0")
    words = ("--config", experiment(tmp_path, "disagree", 2), "--dry-run")
    assert "RANK is 1, SLURM_PROCID is 0; give the number yourself" in refused(run(*words), tmp_path / "runs")
    monkeypatch.setenv("WORLD_SIZE", "3")
    code, text = run(1, *words)
    assert code == 0 and "WORLD_SIZE is '3', but this experiment has 2 workers" in text


# --- as typed ----------------------------------------------------------------------------------


def test_the_experiment_of_this_folder_or_of_the_variable(run, tmp_path, monkeypatch):
    monkeypatch.delenv("DEGAN_CONFIG", raising=False)
    text = refused(run(0, "--dry-run"), tmp_path / "runs")
    assert "there is no experiment.yaml in this folder" in text and "degan new" in text
    experiment(tmp_path, "experiment", mode="local")
    code, text = run(0, "--dry-run")
    assert code == 0 and "the experiment is that of experiment.yaml" in text
    for value, reason in (("", "DEGAN_CONFIG is empty"), ("nowhere", "DEGAN_CONFIG: no experiment file nowhere")):
        monkeypatch.setenv("DEGAN_CONFIG", value)
        assert reason in refused(run(0, "--dry-run"), tmp_path / "runs")
    monkeypatch.setenv("DEGAN_CONFIG", str(experiment(tmp_path, "named", mode="local")))
    code, text = run(0, "--dry-run")
    assert code == 0 and f"the experiment is that of {tmp_path / 'named.yaml'}" in text


@pytest.mark.slow
def test_a_whole_run_with_no_option(run, tmp_path, monkeypatch):
    monkeypatch.delenv("DEGAN_CONFIG", raising=False)
    experiment(tmp_path, "experiment", mode="local")
    code, text = run(0)
    assert code == 0, text
    shown = [line.partition(" starting: ")[2] for line in text.splitlines() if " starting: " in line]
    assert shown == ["importing torch", "reading the data", "building the networks"]
    assert "finished after 12 steps" in text and "Traceback" not in text
    # The log has the same lines, also those from before its folder was there.
    assert (tmp_path / "runs" / "experiment" / "w0" / "log.txt").read_text() == text


@pytest.mark.slow
def test_quiet_and_json(run, tmp_path):
    code, text = run(*local(tmp_path), "--out", tmp_path / "quiet", "--quiet")
    assert code == 0 and "starting" not in text and "finished after 4 steps" in text
    assert "starting: reading the data" in (tmp_path / "quiet" / "w0" / "log.txt").read_text()
    code, text = run(*local(tmp_path), "--out", tmp_path / "json", "--log-json")
    lines = [json.loads(line) for line in text.splitlines()]
    assert (
        code == 0
        and {line["worker"] for line in lines} == {0}
        and {line["kind"] for line in lines} == {*("stage", "event")}
    )
    # A refusal is a line of the same kind.
    code, text = run(*local(tmp_path), "--out", tmp_path / "json", "--log-json")
    assert code == 2 and json.loads(text.splitlines()[-1])["kind"] == "error"


# --- settings, data, device, folders -----------------------------------------------------------


@pytest.mark.slow
def test_as_a_command_it_refuses_before_torch_is_loaded(tmp_path):
    file = experiment(tmp_path, "command")
    ended = subprocess.run(
        [sys.executable, "-X", "importtime", "-m", "degan.worker", "0", "--config", file, "--set", "mode.slak=2"],
        capture_output=True, text=True, cwd=ROOT, timeout=50,
    )  # fmt: skip
    lines = ended.stderr.splitlines()
    imports = [line for line in lines if line.startswith("import time:")]
    text = refused((ended.returncode, "\n".join(line for line in lines if line not in imports)), tmp_path / "runs")
    assert "mode.slak: unknown key; did you mean 'slack'?" in text and ended.stdout == ""
    assert not [line for line in imports if line.split("|")[-1].strip() == "torch"]


def local(tmp_path: Path, *overrides: str) -> list:
    """Words for a local run of a few steps."""
    pairs = [word for override in overrides for word in ("--set", override)]
    return ["0", "--config", experiment(tmp_path, "local", mode="local"), "--set", "run.steps=4", *pairs]


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        (["data.name=mnist", "data.root=nothing"], "nothing"),
        (["data.name=folder", "data.root=nothing"], "nothing"),
        (["data.name=folder"], "data.root"),
        (["data.split={kind: classes, groups: [[77]]}"], "77"),
        (["device=cuda:99"], "device: cuda:99 is not available"),
    ],
)
def test_data_and_device_that_are_not_there(run, tmp_path, overrides, message):
    assert message in refused(run(*local(tmp_path, *overrides)), tmp_path / "runs")


def test_a_folder_that_cannot_be_written(run, tmp_path):
    (tmp_path / "taken").write_text("a file")
    text = refused(run(*local(tmp_path), "--out", tmp_path / "taken"))
    assert "cannot write to" in text and "choose another --out" in text
    text = refused(run(*local(tmp_path), "--out", tmp_path / "taken" / "below"))
    assert "cannot write to" in text


def test_a_folder_whose_name_is_no_utf8(run, tmp_path):
    text = refused(run(*local(tmp_path), "--out", "runs/\udcff"), tmp_path / "runs")
    assert "is not valid UTF-8; choose another --out" in text


@pytest.mark.slow
def test_a_file_in_the_place_of_a_folder_or_the_other_way_round(run, tmp_path):
    (tmp_path / "out" / "w0" / "pid").mkdir(parents=True)
    text = refused(run(*local(tmp_path), "--out", tmp_path / "out"))
    assert f"{tmp_path / 'out' / 'w0' / 'pid'}: Is a directory" in text
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "w0").write_text("a file")
    assert "cannot write to" in refused(run(*local(tmp_path), "--out", tmp_path / "other"))
    (tmp_path / "third" / "experiment.yaml").mkdir(parents=True)
    assert "Is a directory" in refused(run(*local(tmp_path), "--out", tmp_path / "third"))


def test_peers_as_a_number_are_for_the_launcher(run, tmp_path):
    out = tmp_path / "out"
    text = refused(run(0, "--config", experiment(tmp_path, "counted", 2), "--out", out))
    assert "peers: a number is for the local launcher" in text and "redis://host0:6380" in text
    assert not list(out.glob("w0/checkpoints")) and not (out / "experiment.yaml").exists()


def test_a_dry_run_writes_nothing(run, tmp_path):
    code, text = run(*local(tmp_path), "--out", tmp_path / "out", "--dry-run")
    assert code == 0 and "1,437 samples" in text and "nothing was started" in text
    assert not (tmp_path / "out").exists()
    # A dry run needs no Redis, and finds faults of the settings all the same.
    file = experiment(tmp_path, "dry", [f"redis://127.0.0.1:{free_port()}"])
    assert run(0, "--config", file, "--dry-run")[0] == 0
    refused(run(0, "--config", file, "--dry-run", "--set", "data.split={kind: classes, groups: [[77]]}"))
    assert not (tmp_path / "runs").exists()


@pytest.mark.slow
def test_a_dry_run_tells_what_is_in_the_data(run, tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    root = make(tmp_path / "mine", *[f"{name}/{number}.png" for name in "ab" for number in range(20)])
    (root / "c").mkdir()
    words = ["--set", "data.name=folder", "--set", f"data.root={root}", "--set", "data.batch_size=4", "--dry-run"]
    code, text = run(*local(tmp_path), *words)
    assert code == 0 and f"data: folder in {root}: 36 training and 4 test samples in 2 classes" in text
    assert "a 18 + 2, b 18 + 2" in text and "1 folder without images (c)" in text
    (root / "b" / "3.png").write_bytes(b"no picture")
    assert f"{root}/b/3.png is not a readable image" in refused(run(*local(tmp_path), *words))


@pytest.mark.costly
def test_a_run_and_what_it_leaves(run, tmp_path):
    out = tmp_path / "out"
    code, text = run(*local(tmp_path, "run.snapshot_every=2"), "--out", out)
    assert code == 0 and "finished after 4 steps" in text
    assert {path.name for path in out.iterdir()} >= {"experiment.yaml", "reals.png", "fakes-000004.png", "w0"}
    assert not [path for path in out.rglob(".*")], "no temporary file is left"

    # A second run into the same folder needs --resume.
    before = {path: path.stat().st_mtime_ns for path in out.rglob("*")}
    text = refused(run(*local(tmp_path), "--out", out))
    assert "holds checkpoints of an earlier run; add --resume latest" in text
    for wrong in ("no-such", out / "w0" / "checkpoints" / "000009", out / "w0", "000004"):
        assert "degan.worker: " in refused(run(*local(tmp_path), "--out", out, "--resume", wrong))
    text = refused(run(*local(tmp_path, "seed=9"), "--out", out, "--resume", "latest"))
    assert "belongs to another experiment: seed is 3 there and 9 here" in text
    assert {path: path.stat().st_mtime_ns for path in out.rglob("*")} == before, "a refusal changed something"

    (out / "w0" / "checkpoints" / "000004" / "model.safetensors").write_bytes(b"damaged")
    text = refused(run(*local(tmp_path), "--out", out, "--resume", out / "w0" / "checkpoints" / "000004"))
    assert "damaged" in text
    code, text = run(*local(tmp_path, "run.steps=6"), "--out", out, "--resume", "latest")
    assert code == 0 and "skipping a damaged checkpoint" in text and "after 6 steps" in text


@pytest.mark.costly
def test_local_training_goes_on_as_if_it_had_never_stopped(run, tmp_path):
    for updates in ("simultaneous", "alternating"):
        words = local(tmp_path, f"mode.updates={updates}", "run.checkpoint_every=2", "data.batch_size=400")
        once, twice = tmp_path / f"once-{updates}", tmp_path / f"twice-{updates}"
        assert run(*words, "--out", once, "--set", "run.steps=6")[0] == 0
        assert run(*words, "--out", twice)[0] == 0
        assert run(*words, "--out", twice, "--set", "run.steps=6", "--resume", "latest")[0] == 0
        name = Path("w0", "checkpoints", "000006", "model.safetensors")
        assert (once / name).read_bytes() == (twice / name).read_bytes()
        steps = [line.split(",")[0] for line in (twice / "w0" / "stats.jsonl").read_text().splitlines()]
        assert steps == [f'{{"step": {step}' for step in range(1, 7)]


# --- the others --------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_redis_that_cannot_be_reached(run, tmp_path):
    port, out = free_port(), tmp_path / "out"
    file = experiment(tmp_path, "unreachable", [f"redis://:secret@127.0.0.1:{port}", "redis://127.0.0.1:1"])
    text = refused(run(0, "--config", file, "--out", out, "--set", "connect_timeout_s=1"))
    assert f"127.0.0.1:{port}" in text and "refused" in text and "secret" not in text
    assert "after 1 s" in text
    assert not (out / "experiment.yaml").exists()


@pytest.mark.slow
def test_a_peer_that_does_not_come(run, tmp_path, redis_url):
    file = experiment(tmp_path, "absent", [redis_url] * 3)
    text = refused(run(1, "--config", file, "--out", tmp_path / "out", "--set", "connect_timeout_s=1"))
    assert "worker 1 waited 1 s for worker 0, 2, which did not come" in text
    assert not (tmp_path / "out" / "experiment.yaml").exists()
    # The number is free again, at once.
    refused(run(1, "--config", file, "--out", tmp_path / "out", "--set", "connect_timeout_s=1"))


@pytest.mark.costly
@pytest.mark.parametrize(
    "same_folder",
    [pytest.param(True, id="same folder"), pytest.param(False, id="another folder")],
)
def test_a_number_that_is_started_twice(run, tmp_path, workers, redis_url, same_folder):
    name = f"twice-{same_folder}"
    file, out = experiment(tmp_path, name, [redis_url] * 2), tmp_path / "first"
    first = workers(0, "--config", file, "--out", out)
    first.until("waiting for worker 1")
    second = workers(0, "--config", file, "--out", out if same_folder else tmp_path / "second")
    text = refused((second.end(), second.text))
    assert "worker 0 is already running on " in text and f"as process {first.pid}" in text
    assert (out / "w0" / "pid").read_text() == f"{first.pid}\n"
    other = workers(1, "--config", file, "--out", out)
    assert (first.end(), other.end()) == (0, 0), first.text + other.text


def test_a_folder_in_use_names_the_host_of_the_worker_there(tmp_path):
    with home.lock(tmp_path, 0):
        (tmp_path / "environment.json").write_text('{"host": "site-b", "started": "2026-03-01T08:00:00+0100"}')
        with pytest.raises(UsageError, match=f"on site-b as process {os.getpid()} .2026-03-01T08:00:00.0100.,"):
            home.lock(tmp_path, 0)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("same_folder", "is_frozen"),
    [
        pytest.param(True, False, id="same"),
        pytest.param(True, True, id="frozen"),
        pytest.param(False, False, id="another"),
    ],
)
def test_a_number_is_taken_over(tmp_path, workers, redis_url, same_folder, is_frozen):
    name = f"over-{same_folder}-{is_frozen}"
    file, out = experiment(tmp_path, name, [redis_url] * 2), tmp_path / "first"
    words = ("--config", file, "--set", "bus.lease_s=4")
    first = workers(0, *words, "--out", out)
    first.until("waiting for worker 1")
    if is_frozen:
        first.signal(signal.SIGSTOP)
    second = workers(0, *words, "--takeover", "--out", out if same_folder else tmp_path / "second")
    second.until("waiting for worker 1")
    assert (f"taking worker 0 over from process {first.pid}" in second.text) == same_folder
    if not same_folder:
        assert first.end() == 1 and "another process has taken over worker 0; this process stops" in first.text
    elif is_frozen:
        assert first.end() == -signal.SIGKILL
    else:
        assert first.end() == 0
    other = workers(1, *words, "--out", tmp_path / "other")
    assert (second.end(), other.end()) == (0, 0), second.text + other.text


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("override", "key"),
    [
        ("optimiser.generator_lr=0.1", "optimiser.generator_lr is "),
        ("model.hidden=9", "model.hidden is "),
    ],
)
def test_workers_with_different_settings(tmp_path, workers, redis_url, override, key):
    file = experiment(tmp_path, f"differ-{len(override)}", [redis_url] * 2)
    both = [
        workers(0, "--config", file, "--out", tmp_path / "out"),
        workers(1, "--config", file, "--out", tmp_path / "out", "--set", override),
    ]
    for incarnation in both:
        text = refused((incarnation.end(), incarnation.text))
        assert key in text and "have different experiments" in text
    assert not (tmp_path / "out" / "experiment.yaml").exists()


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    "number",
    [
        pytest.param(signal.SIGINT, id="SIGINT"),
        pytest.param(signal.SIGTERM, id="SIGTERM"),
    ],
)
def test_a_worker_that_waits_for_the_others_can_be_stopped(tmp_path, workers, redis_url, number):
    file = experiment(tmp_path, f"waits-{number.name}", [redis_url] * 2)
    waiting = workers(0, "--config", file, "--out", tmp_path / "out")
    waiting.until(" s of 300 (connect_timeout_s)")
    waited_s = waiting.text.partition(f"waiting for worker 1 to start (at {urlsplit(redis_url).netloc}), ")[2]
    assert int(waited_s.partition(" s of 300")[0]) >= 3
    waiting.signal(number)
    assert waiting.end() == 0, waiting.text
    assert "stopped before the first step" in waiting.text and "Traceback" not in waiting.text


@pytest.mark.slow
def test_a_second_signal_ends_it_at_once(tmp_path, workers):
    gate = tmp_path / "never"
    incarnation = workers(*local(tmp_path), "--out", tmp_path / "out", script={2: f"hold:{gate}"})
    wait_for((tmp_path / "out" / "w0" / "stats.jsonl").exists, "the first step")
    wait_for(lambda: '"step": 2' in (tmp_path / "out" / "w0" / "stats.jsonl").read_text(), "step 2")
    incarnation.signal(signal.SIGTERM)
    incarnation.signal(signal.SIGINT)
    assert incarnation.end() < 0
    assert "Traceback" not in incarnation.text


@pytest.mark.slow
def test_a_dropped_connection_saves_and_ends_with_0(tmp_path, workers):
    out, gate = tmp_path / "out", tmp_path / "gate"
    incarnation = workers(*local(tmp_path), "--out", out, script={2: f"hold:{gate}"})
    wait_for(lambda: '"step": 2' in read_text(out / "w0" / "stats.jsonl"), "step 2")
    incarnation.signal(signal.SIGHUP)
    incarnation.signal(signal.SIGHUP)
    gate.touch()
    assert incarnation.end() == 0 and "stopped after step 2" in incarnation.text, incarnation.text
    assert (out / "w0" / "checkpoints" / "000002").is_dir()


@pytest.mark.slow
def test_a_worker_under_nohup_trains_on(tmp_path, workers):
    out, gate = tmp_path / "out", tmp_path / "gate"
    incarnation = workers(*local(tmp_path), "--out", out, script={2: f"hold:{gate}"}, ignored=(signal.SIGHUP,))
    wait_for(lambda: '"step": 2' in read_text(out / "w0" / "stats.jsonl"), "step 2")
    incarnation.signal(signal.SIGHUP)
    gate.touch()
    assert incarnation.end() == 0 and "finished after 4 steps" in incarnation.text, incarnation.text
