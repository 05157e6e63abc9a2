"""`degan doctor`: its findings on this host and the nodes, as a table and as JSON, and its exit code."""

import json
import platform
import socket
from pathlib import Path

import pytest
import redis
import torch

import degan.settings
from degan.settings.loading import EXPERIMENTS
from degan.worker import doctor_checks
from launch.__main__ import main as launch_main
from launch.local import servers as launch_servers
from tests.support import servers
from tests.support.checkups import closed_port, listener, rows, silence
from tests.support.pictures import make
from tests.support.workers import Worker, experiment

NODE_CHECKS = [
    "reachable",
    "mode",
    "packets",
    "version",
    "clients",
    "access",
    "writing",
    "run",
    "left over",
    "maxmemory",
    "policy",
]
NODE_CHECKS += ["output buffer", "persistence", "clock", "round trip", "goodput"]


@pytest.fixture(scope="module")
def server():
    """A well configured server; two checks still warn: the server may be old, and it has no password."""
    well = ("--maxmemory", "512mb", "--client-output-buffer-limit", "normal", "64mb", "32mb", "5")
    with servers.redis_server(options=well) as url:
        yield url


@pytest.fixture
def call(capsys, tmp_path, monkeypatch):
    """A function that runs the doctor on peers; returns the exit code, standard output and standard error."""
    monkeypatch.chdir(tmp_path)

    def with_peers(peers: object, *words: str) -> tuple[int, str, str]:
        code = launch_main(["doctor", str(experiment(tmp_path, "checked", peers)), *words])
        return code, *capsys.readouterr()

    return with_peers


def states(outcome: tuple[int, str, str]) -> dict[tuple[str, str], tuple[str, str]]:
    """(state, text) by node and check, from the output of --json."""
    return {(row["node"], row["check"]): (row["state"], row["seen"]) for row in json.loads(outcome[1])}


def host(outcome: tuple[int, str, str], check: str) -> tuple[str, str]:
    return states(outcome)["this host", check]


# --- the whole output -------------------------------------------------------------------------------


@pytest.mark.slow
def test_all_is_well(call, server):
    code, table, text = call([server] * 2)
    assert (code, text) == (0, "")
    assert "(workers 0, 1, this host's)" in table and "0 failed, " in table
    assert max(map(len, table.splitlines())) <= 100 and table.isascii()
    checks = [check for check, _ in rows(table)]
    assert checks == ["settings", "data", "networks", "device", "memory", "disk", *NODE_CHECKS]


@pytest.mark.slow
def test_json_and_table_agree(call, server):
    with closed_port() as port:
        peers = [server, f"redis://127.0.0.1:{port}"]
        code, table, _ = call(peers)
        json_code, text, errors = call(peers, "--json")
    found = json.loads(text)
    assert code == json_code == 2 and errors == ""
    assert all(list(row) == ["node", "workers", "check", "state", "seen", "fix"] for row in found)
    assert rows(table) == [(row["check"], row["state"]) for row in found]
    assert [row["workers"] for row in found if row["check"] == "reachable"] == [[0], [1]]
    assert "1 failed" in table


@pytest.mark.slow
def test_a_node_that_has_to_be_fixed_and_then_is(call):
    with servers.redis_server(options=("--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru")) as url:
        code, table, _ = call([url])
        assert code == 2 and "maxmemory-policy is allkeys-lru" in table
        assert "-> set it to noeviction: redis-cli CONFIG SET maxmemory-policy noeviction" in table
        client = redis.Redis.from_url(url)
        client.config_set("maxmemory-policy", "noeviction")
        client.close()
        assert call([url])[0] == 0


@pytest.mark.costly
@pytest.mark.timeout(60)
def test_nodes_are_looked_at_together(call):
    """Twenty silent nodes, one after the other, would take longer than the timeout of this test."""
    with listener(silence) as port:
        code, text, _ = call([f"redis://127.0.0.1:{port}/{number}" for number in range(20)], "--json")
    silent = [row for row in json.loads(text) if row["check"] == "reachable"]
    assert code == 2 and len(silent) == 20 and all("but does not answer" in row["seen"] for row in silent)


@pytest.mark.slow
def test_two_workers_may_name_one_node_with_and_without_its_socket(call, server, tmp_path):
    outcome = call([server, f"{server}?socket={tmp_path}/none.sock"], "--json")
    found = [row for row in json.loads(outcome[1]) if row["check"] == "socket"]
    assert [(row["workers"], row["state"]) for row in found] == [([0, 1], "fail")]


@pytest.mark.slow
def test_a_fix_names_settings_and_commands(call, server):
    """The checks know the arguments of `peers`; a person knows settings."""
    found = {row["check"]: row["fix"] for row in json.loads(call([server], "--json")[1])}
    wanted = "redis-cli CONFIG SET requirepass ..., or degan secure makes users that write under their own "
    assert found["access"] == f"{wanted}keys only"
    with servers.redis_server(options=("--maxmemory", "1mb")) as url:
        found = {row["check"]: row["fix"] for row in json.loads(call([url], "--json")[1])}
    assert found["maxmemory"].endswith(", or lower bus.replay_bytes")


@pytest.mark.slow
def test_while_a_run_is_going_on(call, server, tmp_path):
    """The doctor names the run, and the run goes on."""
    file, gate = experiment(tmp_path, "checked", [server]), tmp_path / "gate"
    worker = Worker(["0", "--config", file, "--out", tmp_path / "run"], tmp_path / "log", {6: f"hold:{gate}"})
    try:
        worker.until("begins at step 0")
        outcome = call([server], "--json")
        state, seen = states(outcome)[server.partition("//")[2].partition("/")[0], "run"]
        assert outcome[0] == 0 and state == "ok" and f"training: worker 0 on {platform.node()}" in seen
        assert f"process {worker.pid}," in seen
        gate.touch()
        assert worker.end() == 0
    finally:
        worker.kill()


# --- this host --------------------------------------------------------------------------------------


def test_a_data_set_that_is_not_here(call, tmp_path):
    missing = ["--json", "--set", "data.name=mnist", "--set", f"data.root={tmp_path}", "--set", "model.image_size=28"]
    outcome = call(1, *missing)
    state, seen = host(outcome, "data")
    assert outcome[0] == 2 and state == "fail" and f"looked for {tmp_path}/MNIST" in seen
    # The networks can be checked all the same.
    assert "estimated" in host(outcome, "networks")[1]
    outcome = call(1, *missing, "--set", "data.download=true")
    assert outcome[0] == 0 and host(outcome, "data")[0] == "warn" and not (tmp_path / "MNIST").exists()


@pytest.mark.slow
def test_a_folder_of_pictures(call, tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    root = make(tmp_path / "mine", *[f"Training/{name}/{n}.png" for name in "ab" for n in range(16)], "valid/a/1.png")
    (root / "Training" / "a" / "x.npy").touch()
    words = ["--json", "--set", "data.name=folder", "--set", f"data.root={root}", "--set", "data.batch_size=4"]
    outcome = call(1, *words)
    state, seen = host(outcome, "data")
    assert (outcome[0], state) == (0, "warn") and "32 training and 1 test samples in 2 classes" in seen
    for part in ("training: Training; testing: valid", "a 16 + 1, b 16 + 0", "1 channel", "1 suffix .npy", "no test"):
        assert part in seen, part
    (root / "valid" / "a" / "1.png").write_bytes(b"")
    state, seen = host(call(1, *words), "data")
    assert state == "fail" and seen == f"{root}/valid/a/1.png is not a readable image (the file is empty)"


def test_a_split_that_does_not_fit(call):
    outcome = call(1, "--json", "--set", "data.split={kind: classes, groups: [[77]]}", "--set", "data.download=true")
    assert outcome[0] == 2 and host(outcome, "data")[0] == "fail"


def test_a_gpu_that_is_not_here(call):
    outcome = call(1, "--json", "--set", "device=cuda:9999")
    assert outcome[0] == 2 and host(outcome, "device")[0] == "fail" and "cuda:9999" in host(outcome, "device")[1]
    outcome = call(1, "--json", "--set", "device=auto")
    expected = "cuda" if torch.cuda.is_available() else "cpu"
    assert host(outcome, "device")[0] == "ok" and f"auto: {expected} would be used" in host(outcome, "device")[1]


@pytest.mark.slow
def test_where_the_run_folder_will_be(call, tmp_path):
    (tmp_path / "file").touch()
    outcome = call(1, "--json", "--out", str(tmp_path / "file"))
    assert outcome[0] == 2 and host(outcome, "disk")[0] == "fail"
    state, seen = host(call(1, "--json", "--out", str(tmp_path / "new" / "run")), "disk")
    assert state == "ok" and str(tmp_path) in seen and not (tmp_path / "new").exists()


@pytest.mark.slow
def test_a_disk_that_is_too_small(call):
    outcome = call(1, "--json", "--set", f"run.keep_checkpoints={2**50}")
    assert outcome[0] == 2 and "free in" in host(outcome, "disk")[1] and host(outcome, "disk")[0] == "fail"
    assert host(call(1, "--json", "--set", "run.checkpoint_every=0"), "disk")[0] == "ok"


@pytest.mark.slow
def test_memory_that_is_too_small(call):
    """The backlog of these settings is larger than the memory of any host."""
    huge = ["--set", "bus.unbounded_backlog=1000000000000", "--set", "mode.slack=null"]
    outcome = call(1, "--json", *huge)
    assert host(outcome, "memory")[0] == "warn" and host(call(1, "--json"), "memory")[0] == "ok"


@pytest.mark.slow
def test_a_host_without_a_node(call, server, monkeypatch):
    monkeypatch.setattr(doctor_checks, "is_here", lambda url: False)
    outcome = call([server], "--json")
    assert "runs no worker" in host(outcome, "this host")[1]


@pytest.mark.slow
def test_the_links_to_the_nodes_of_other_hosts_give_a_recommendation(call, server, monkeypatch):
    monkeypatch.setattr(doctor_checks, "is_here", lambda url: False)
    monkeypatch.setattr("degan.worker.device_check.time_step", lambda *words: 1e-9)
    _, table, _ = call([server] * 2)
    (line,) = [line for line in table.splitlines() if line.startswith("mode: ")]
    assert "this host to " in table and degan.settings.parse(line)["mode"]["local_time_s"] > 0


@pytest.mark.parametrize(
    ("url", "here"),
    [
        ("redis://127.0.0.1:6379", True),
        ("redis://localhost", True),
        ("unix:///tmp/redis.sock", True),
        ("redis://192.0.2.1:6379", False),
    ],
)
def test_the_nodes_of_this_host(url, here):
    assert doctor_checks.is_here(url) is here


def test_a_name_without_an_address_is_not_of_this_host(monkeypatch):
    def unknown(*words: object, **named: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr("socket.getaddrinfo", unknown)
    assert doctor_checks.is_here("redis://no-such-host.invalid:6379") is False


# --- as a command -----------------------------------------------------------------------------------


@pytest.mark.parametrize("words", [["--set", "mode.slak=1"], ["--set", "peers=[redis://host:port]"], ["--set", "seed"]])
def test_a_mistyped_setting_is_one_line(call, words):
    code, out, text = call(1, "--json", *words)
    assert (code, out) == (2, "") and text.startswith("error: ") and text.count("\n") == 1


@pytest.mark.slow
def test_a_password_is_nowhere(call, server):
    port = server.rpartition(":")[2]
    code, table, text = call([f"redis://me:geheim@127.0.0.1:{port}"])
    assert code == 2 and "geheim" not in table + text
    code, table, text = call(["redis://me:ge/heim@127.0.0.1:1"])
    assert code == 2 and "heim" not in table + text


@pytest.mark.slow
def test_the_redis_that_the_launcher_would_start(call, monkeypatch, capsys, tmp_path):
    for kind in ("redis", "fake"):
        described = launch_servers.find(kind).about()
        assert any(char.isdigit() for char in described) and "unknown" not in described
    line = f"the local launcher would use {launch_servers.find('auto').about()}"
    assert host(call(3, "--json"), "redis") == ("ok", line)

    def find(bus: str) -> None:
        raise degan.settings.UsageError("no Redis for the workers: install one")

    monkeypatch.setattr(launch_servers, "find", find)
    outcome = call(3, "--json")
    assert outcome[0] == 2 and host(outcome, "redis")[0] == "fail"


def test_by_its_own_command(tmp_path, capsys):
    """The command is that of a person, with nothing replaced."""
    assert launch_main(["doctor", str(experiment(tmp_path, "checked", 2)), "--json", "--out", str(tmp_path)]) == 0
    found = json.loads(capsys.readouterr().out)
    assert {row["check"] for row in found} == {"settings", "data", "networks", "device", "redis", "memory", "disk"}


@pytest.mark.costly
def test_every_experiment_that_comes_along_can_be_checked():
    """The networks, and with them the needs of a node, follow from the settings alone."""
    for path in sorted(Path(EXPERIMENTS).glob("*.yaml")):
        settings = degan.settings.load(path)
        if settings.data.name in (*doctor_checks.ASSUMED_CHANNELS, "cifar10"):
            assert doctor_checks._build_learner(settings, None).size > 0
