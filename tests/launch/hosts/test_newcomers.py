"""Adding a machine to a run of `degan secure` or `degan hosts`, by the line that the command prints."""

import contextlib
import hashlib
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from dataclasses import replace
from functools import partial

import pytest

from degan.errors import UsageError
from degan.settings import load
from degan.settings.credentials import access_of
from degan.settings.security import read_secrets
from degan.storage.runs.folder import read_run
from degan.worker.join import join as join_run
from launch.__main__ import main
from peers.bus.redis.client import connect
from peers.bus.redis.tls import password_at_newcomers
from peers.bus.redis.url import RedisUrl
from peers.errors import UnreachableError
from tests.launch.hosts.test_hosts_run import Launch, needs_tls
from tests.launch.hosts.test_secure import is_refused, urls_of
from tests.peers.test_newcomers import Run
from tests.support.fleets import in_threads
from tests.support.options import with_defaults
from tests.support.secured import server, servers
from tests.support.servers import free_port
from tests.support.tiers import at_release
from tests.support.workers import Worker, experiment, read_text, wait_for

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
    file.write_text(file.read_text() + "bus: {max_workers: 5}\n")
    assert main(["secure", str(file), "--out", str(folder / "made")]) == 0
    return folder / "made"


def settings_in(made, name, overrides=()):
    return load(made / "experiment.yaml", [f"security.folder={made / name}", *overrides])


def access_in(made, name):
    return access_of(settings_in(made, name), 0 if name == "newcomer" else int(name[1:]))[0]


def join_with(made, member, own):
    return join_run(partial(settings_in, made, "newcomer"), None, member, own, made / "run", print)


@contextlib.contextmanager
def redis_in(folder, port=None):
    """Start a folder's Redis on another port, and yield its URL."""
    conf = folder / "redis.conf"
    conf.write_text(re.sub(r"tls-port \d+", f"tls-port {port or free_port()}", conf.read_text()))
    with server(folder) as port:
        yield f"rediss://localhost:{port}"


def join_words(text):
    return shlex.split(re.search(r"^.*to add a machine.*degan worker (.*)$", text, re.MULTILINE)[1])


@pytest.mark.slow
def test_the_newcomers_write_only_claims_and_the_keys_of_unplanned_numbers(tmp_path):
    made = secure(tmp_path, 2)
    own = read_secrets(str(made / "newcomer"), 0)
    assert own.run_key == read_secrets(str(made / "w0"), 0).run_key
    with servers(made), redis_in(made / "newcomer") as own_url:
        for url in (*urls_of(made), own_url):
            with connect(url, 5, access=access_in(made, "newcomer")) as client:
                assert [k for k in range(256) if is_refused(client, f"SET degan:open:{k}:lease x")] == [0, 1]
                assert client.set("degan:open:join:2", "x") and client.get("degan:open:0:lease") is None
                for line in ("SET degan:open:0:2:out x", "GET degan:other:2:lease", "FLUSHALL"):
                    assert is_refused(client, line)


@pytest.mark.slow
def test_a_newcomers_redis_learns_no_password_of_a_planned_node(tmp_path):
    made = secure(tmp_path, 2)
    member = access_in(made, "w0")
    with server(made / "w0"), redis_in(made / "newcomer") as url, connect(url, 5, access=member) as client:
        assert client.get("degan:open:2:lease") is None and is_refused(client, "SET degan:open:2:lease x")
        # Only the derived password has a hash there, so that is what the server has seen.
        assert hashlib.sha256(member.password.encode()).hexdigest() not in (made / "newcomer/users.acl").read_text()
        with pytest.raises(UnreachableError, match="password"):
            connect(urls_of(made)[0], 0, access=replace(member, password=password_at_newcomers(member.password)))


@pytest.mark.slow
def test_the_newcomers_certificate_is_refused_at_a_planned_address_and_in_another_run(tmp_path):
    (tmp_path / "other").mkdir()
    made, other = secure(tmp_path, 2), secure(tmp_path / "other", 2)
    with redis_in(made / "newcomer", RedisUrl.of(urls_of(made)[0]).place.port) as url:
        for access in (access_in(made, "w1"), access_in(made, "newcomer"), access_in(other, "w1")):
            for spelling in (url, f"{url}/1", url.replace("localhost", "LOCALHOST")):
                with pytest.raises(UnreachableError, match="certificate is refused"):
                    connect(spelling, 0, access=access)
        with pytest.raises(UsageError, match="certificate is refused"):
            join_with(made, url, None)


@pytest.mark.slow
def test_a_certificate_for_its_own_host_serves_at_an_unplanned_address(tmp_path):
    made = secure(tmp_path, 2)
    with redis_in(made / "w0") as url, connect(url, 5, access=access_in(made, "w1")) as client:
        assert client.ping()


def test_an_own_redis_is_refused_without_tls_or_without_its_files(tmp_path):
    made = secure(tmp_path, 2)
    member, own = urls_of(made)
    with pytest.raises(UsageError, match="scheme"):
        join_with(made, member, own.replace("rediss", "redis"))
    (made / "newcomer/redis.conf").unlink()
    with pytest.raises(UsageError, match="--redis: .*redis.conf"):
        join_with(made, member, own)


@pytest.mark.costly
def test_averaging_takes_a_newcomer_with_its_own_tls_redis(tmp_path):
    made, group = secure(tmp_path, 2), Run(3, route="all_reduce")
    urls = urls_of(made)
    with servers(made), redis_in(made / "newcomer") as own:
        members = [partial(group.work, "open", k, urls, max_workers=4, access=access_in(made, f"w{k}")) for k in (0, 1)]
        newcomer = partial(group.work, "open", None, [own], join=urls[0], access=access_in(made, "newcomer"))
        assert [mean for _, _, mean, _ in in_threads([*members, newcomer])] == [1, 1, 1]


def states_in_status(target, capsys):
    capsys.readouterr()
    assert main(["status", str(target), "--json"]) == 0
    return {one["worker"]: one["state"] for one in json.loads(capsys.readouterr().out)["workers"]}


@pytest.mark.costly
def test_a_secured_run_outlives_its_first_hosts(tmp_path, capsys):
    made = secure(tmp_path, 2)
    join = [word.replace("=newcomer", f"={made}/newcomer") for word in join_words(capsys.readouterr().out)]
    # Each worker here gets the file by its full path.
    del join[join.index("--config") : join.index("--config") + 2]
    workers = []

    def start(*words):
        words = [*words, "--config", made / "experiment.yaml", "--out", tmp_path / f"run{len(workers)}", *ENDLESS]
        words += ["--set", "bus.lease_s=4"]
        script = dict.fromkeys(range(1, 5000), f"slow:0.2:{tmp_path / 'gate'}")
        workers.append(Worker(words, tmp_path / f"{len(workers)}.log", script))
        stack.callback(workers[-1].kill)
        return workers[-1]

    with contextlib.ExitStack() as stack:
        own = stack.enter_context(redis_in(made / "newcomer"))
        with servers(made):
            members = [start(0), start(1)]
            members[0].until("begins at")
            host = start(*join, "--redis", own)
            host.until("joins at")
            # It moves after this timeout.
            guest = start(*join, "--set", "connect_timeout_s=8")
            guest.until("joins at")
            for one in (host, members[0]):
                one.until("worker 3 takes part")
            for target in (made / "experiment.yaml", tmp_path / "run0"):
                assert states_in_status(target, capsys).items() >= {2: "training", 3: "training"}.items()
            for one in members:
                one.kill()

        guest.until("moving to that of worker 2")
        wait_for(lambda: guest.text.count("joins at") > 1 or not guest.is_alive, "the guest's return")
        last = start(*with_defaults(join, ["--join", own]))
        for one in (host, guest):
            one.until("worker 4 takes part")
        last.until("joins at")
        (tmp_path / "gate").touch()
        host.signal(signal.SIGUSR2)
        assert [one.end() for one in (host, guest, last)] == [0, 0, 0], [one.text for one in workers]
    assert len({read_run(tmp_path / f"run{k}").workers[k].step for k in (2, 3, 4)}) == 1


@pytest.mark.parametrize("encryption", [pytest.param("tls", marks=needs_tls), at_release("key"), at_release("off")])
@pytest.mark.costly
def test_a_newcomer_joins_a_run_on_hosts_and_ends_with_it(tmp_path, encryption, capsys):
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
            wait_for(lambda: states_in_status(tmp_path / "run", capsys).get(2) == "training", "the newcomer's row")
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
