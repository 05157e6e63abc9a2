"""Adding a machine to a run of `degan secure` or `degan hosts`, by the line that the command prints."""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys

import pytest

from degan.settings.security import read_secrets
from degan.storage.runs.folder import read_run
from launch.__main__ import main
from peers.bus.redis.client import connect
from peers.bus.redis.tls import Access
from tests.launch.hosts.test_hosts_run import Launch, needs_tls
from tests.launch.hosts.test_secure import is_refused, urls_of
from tests.support.secured import servers
from tests.support.servers import free_port
from tests.support.workers import Worker, experiment, paced, read_text, wait_for

ENDLESS = ["--set", "run.steps=100000"]
# Slows the members down until the newcomer trains, so that the run neither ends before nor lasts long after.
PACE = """
import os, pathlib, time
def at_sync(point):
    gate = pathlib.Path({gate!r})
    if point.worker == 2:
        gate.touch()
    until = time.monotonic() + 0.05 * point.step
    while not gate.exists() and time.monotonic() < until:
        time.sleep(0.02)
"""


def secure(folder, workers):
    file = experiment(folder, "open", [f"redis://localhost:{free_port()}" for _ in range(workers)])
    file.write_text(file.read_text() + "bus: {max_workers: 4}\n")
    assert main(["secure", str(file), "--out", str(folder / "made")]) == 0
    return folder / "made"


def join_words(text):
    return shlex.split(re.search(r"^.*to add a machine.*degan worker (.*)$", text, re.MULTILINE)[1])


@pytest.mark.slow
def test_the_newcomers_write_only_claims_and_the_keys_of_unplanned_numbers(tmp_path):
    made = secure(tmp_path, 2)
    own = read_secrets(str(made / "newcomer"), 0)
    assert own.run_key == read_secrets(str(made / "w0"), 0).run_key
    with servers(made):
        for url in urls_of(made):
            with connect(url, 5, access=Access(own.user, own.password, own.ca, own.certificate, own.key)) as client:
                assert [k for k in range(256) if is_refused(client, f"SET degan:open:{k}:lease x")] == [0, 1]
                assert client.set("degan:open:join:2", "x") and client.get("degan:open:0:lease") is None
                for line in ("SET degan:open:0:2:out x", "GET degan:other:2:lease", "FLUSHALL"):
                    assert is_refused(client, line)


@pytest.mark.slow
def test_a_newcomer_joins_a_secured_run_on_a_members_redis(processes, tmp_path, capsys):
    made = secure(tmp_path, 2)
    join = [word.replace("=newcomer", f"={made}/newcomer") for word in join_words(capsys.readouterr().out)]
    workers = []

    def start(*words):
        words = [*words, "--config", made / "experiment.yaml", "--out", tmp_path / f"run{len(workers)}", *ENDLESS]
        workers.append(Worker(words, tmp_path / f"{len(workers)}.log", paced(2, 300, tmp_path / "gate")))
        return workers[-1]

    with servers(made):
        try:
            members = [start(0), start(1)]
            refused = start(*join, "--redis", "rediss://localhost:1")
            assert refused.end() == 2 and len(refused.text.splitlines()) == 1 and "--redis: " in refused.text
            members[0].until("begins at")
            newcomer = start(*join)
            newcomer.until("joins at")
            members[1].until("worker 2 takes part")
            (tmp_path / "gate").touch()
            members[1].signal(signal.SIGUSR2)
            assert [one.end() for one in (*members, newcomer)] == [0, 0, 0], newcomer.text
        finally:
            for one in workers:
                one.kill()


@pytest.mark.release(in_ci=["tls"])
@pytest.mark.parametrize("encryption", [pytest.param("tls", marks=needs_tls), "key", "off"])
@pytest.mark.slow
def test_a_newcomer_joins_a_run_on_hosts_and_ends_with_it(tmp_path, encryption):
    """With `key` the run is stopped, and otherwise it reaches its last step."""
    launch, steps = Launch(tmp_path), 100000 if encryption == "key" else 100
    (launch.home / "stand-in" / "sitecustomize.py").unlink()
    (tmp_path / "pace.py").write_text(PACE.format(gate=str(tmp_path / "gate")))
    (machine := tmp_path / "machine").mkdir()
    started = []

    def start(folder, log, *words):
        with open(tmp_path / log, "w") as file:
            environment = os.environ | {"PYTHONUNBUFFERED": "1"}
            command = [sys.executable, "-m", *map(str, words)]
            started.append(subprocess.Popen(command, cwd=folder, stdout=file, stderr=file, env=environment))
        return started[-1]

    def texts():
        return read_text(tmp_path / "launcher") + read_text(tmp_path / "new")

    def until(is_true):
        wait_for(lambda: is_true() or any(one.poll() is not None for one in started), "the run")
        assert is_true(), texts()

    words = ["--hosts", "hosts", "--out", "run", "--python", sys.executable, "--ssh", tmp_path / "ssh"]
    words += ["--code", "pace.py", "--encryption", encryption, "--set", "bus.max_workers=4"]
    words += ["--set", f"run.steps={steps}"]
    try:
        launcher = start(tmp_path, "launcher", "launch", "hosts", experiment(tmp_path, "open", 2), *words)
        until(lambda: "workers start" in texts())
        shutil.copytree(re.search(r"private folder (\S+) from host0", texts())[1], machine / "newcomer")
        newcomer = start(machine, "new", "degan.worker", *join_words(texts()), "--out", "run")
        until((tmp_path / "gate").exists)
        if encryption == "key":
            assert main(["status", str(tmp_path / "run")]) == 0
            assert main(["stop", str(tmp_path / "run")]) == 0
        assert [newcomer.wait(180), launcher.wait(180)] == [0, 0], texts()
    finally:
        for one in started:
            one.terminate()
            one.wait(60)

    here, there = read_run(tmp_path / "run"), read_run(machine / "run")
    assert here.workers[0].step == here.workers[1].step == there.workers[2].step
    assert not (tmp_path / "run" / "w2").exists() and not list(launch.home.rglob("newcomer"))
    secrets = read_secrets(str(machine / "newcomer"), 0)
    assert (secrets.run_key is None) == (encryption == "off") and secrets.password not in texts()
    assert main(["collect", str(tmp_path / "run"), str(machine / "run"), "--out", str(tmp_path / "all")]) == 0
    assert read_run(tmp_path / "all").workers.keys() == {0, 1, 2}
