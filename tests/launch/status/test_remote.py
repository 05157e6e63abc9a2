"""A run seen through its nodes: its state, the request to stop, and the page that follows it."""

import json
import subprocess
import time

import pytest

import degan.settings
from degan.cli import status
from degan.errors import UsageError
from degan.settings.credentials import load_secret
from degan.settings.security import new_secret
from degan.storage.runs.folder import read_run
from degan.storage.runs.state import run_state
from degan.utils.atomic import PRIVATE, write_atomically
from launch.dashboard.follower import Follower
from launch.output import Output
from launch.status import remote as looking
from peers.bus.redis.bus import RedisBus
from peers.bus.redis.observer import RunObserver
from peers.types import Lease
from tests.support.run_folders import metric_lines, stats_line
from tests.support.secured import tls_server
from tests.support.servers import free_port, redis_server
from tests.support.workers import wait_for

pytestmark = pytest.mark.slow

KEY = b"k" * 32


class Present:
    """A worker that is there: it holds its lease, and tells its newest records."""

    def __init__(self, urls: list[str], number: int, run_key: bytes | None = None, lease_s: float = 20.0):
        self._lease_s = lease_s
        self.bus = RedisBus("seen", number, urls, f"life{number}", (), 10, 10, run_key=run_key)
        self._lease = Lease(number, f"life{number}", "here", 1, "", "training", step=7, heard=[int(time.time())] * 2)
        self.bus.acquire_lease(self._lease, lease_s, lambda old: True)

    def tell(self, step: int) -> None:
        metrics = {line["metric"]: line for line in metric_lines(self.bus.worker, [step])}
        self.bus.set_status(json.dumps({"stats": stats_line(self.bus.worker, step), "metrics": metrics}).encode())
        self.bus.renew_lease(self._lease, self._lease_s)


@pytest.fixture
def urls():
    with redis_server() as url:
        # Nobody answers at the node of worker 2.
        yield [url, url, f"redis://127.0.0.1:{free_port()}"]


@pytest.fixture
def file(tmp_path, urls):
    settings = degan.settings.load("smoke", ["name=seen", "run.steps=10", f"peers=[{', '.join(urls)}]"])
    (tmp_path / "seen.yaml").write_text(degan.settings.dump(settings))
    return str(tmp_path / "seen.yaml")


def test_the_state_of_each_worker(urls, file, capsys):
    first = Present(urls, 0)
    first.tell(5)
    assert status.show(file, True, False, Output()) == 0
    found = json.loads(capsys.readouterr().out)["workers"]
    assert [(one["state"], one["step"], one["behind"]) for one in found] == [
        *(("training", 7, 0), ("missing", 0, 7), ("no answer", 0, 7))
    ]
    assert found[0]["stats"]["sent_bytes"] == 5000 and found[0]["redis_bytes"] > 0 and found[0]["seen_s"] < 20
    assert status.show(file, False, False, Output()) == 0
    head, *rows, why = capsys.readouterr().out.splitlines()
    assert head.split()[:4] == ["worker", "state", "step", "behind"] and "refused" in why
    assert [row.split()[:3] for row in rows] == [
        *(["w0", "training", "7/10"], ["w1", "missing", "0/10"], ["w2", "no", "answer"])
    ]
    # Without its lease a worker is gone, or it has finished.
    for step, expected in ((5, "gone"), (10, "finished")):
        first.tell(step)
        first.bus.release_lease()
        assert (
            looking.seen(degan.settings.load(file), RunObserver("seen", urls).look())["workers"][0]["state"] == expected
        )
    first.bus.close()


@pytest.mark.parametrize("run_key", [None, KEY])
def test_a_request_to_stop_reaches_those_who_are_there(urls, run_key):
    there = [Present(urls[:2], number, run_key) for number in (0, 1)]
    visitor = RunObserver("seen", urls[:2], run_key=run_key)
    there[0].tell(3)
    assert not there[0].bus.is_stop_requested and visitor.look()[0].news["stats"]["step"] == 3
    assert visitor.ask_to_stop() == [0, 1]
    for one in there:
        one.tell(4)
        assert one.bus.is_stop_requested
    # The next incarnation is another one.
    later = RedisBus("seen", 0, urls[:2], "later", (), 10, 10, run_key=run_key)
    lease = Lease(0, "later", "here", 1, "")
    later.acquire_lease(lease, 20.0, lambda old: True)
    later.renew_lease(lease, 20.0)
    assert not later.is_stop_requested
    # Somebody without the run's key sees no records, and asks in vain.
    stranger = RunObserver("seen", urls[:2], run_key=b"x" * 32 if run_key else KEY)
    assert stranger.look()[0].lease is None and stranger.ask_to_stop() == []
    for closing in (later, visitor, stranger, *(one.bus for one in there)):
        closing.close()


def test_the_page_follows_a_run_by_its_nodes(urls, file, tmp_path):
    one = Present(urls, 1)
    one.tell(5)
    follower = Follower(file, tmp_path)
    one.tell(6)
    # The metrics of a poll are written last.
    wait_for(lambda: 6 in read_run(follower.folder).measures["fid5000_classifier"][1], "the second poll")
    run = read_run(follower.folder)
    assert [line["step"] for line in run.workers[1].lines] == [5, 6] and run.workers[0].lines == []
    assert list(run.measures["fid5000_classifier"][1]) == [5, 6]
    assert any("w1: training" in line for line in run.log) and run.name == "seen"
    assert run_state(run).name == "running"
    follower.close()
    assert run_state(run).name == "stopped"
    one.bus.close()


@pytest.mark.skipif(tls_server() is None, reason="no redis-server >= 7 with TLS on PATH")
def test_a_wrong_secret_is_named(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("right", "experiment"):
        write_atomically(tmp_path / f"{name}.secret", new_secret(), mode=PRIVATE)
    url = f"rediss://127.0.0.1:{free_port()}"
    settings = degan.settings.load("smoke", [f"peers=[{url}]", "security.secret=experiment.secret"])
    (tmp_path / "experiment.yaml").write_text(degan.settings.dump(settings))
    (tmp_path / "node.pem").write_text(load_secret("right.secret").pem)
    files = [word for option in ("cert", "key", "ca-cert") for word in (f"--tls-{option}-file", "node.pem")]
    command = [tls_server(), "--bind", "127.0.0.1", "--port", "0", "--tls-port", url.rpartition(":")[2], *files]
    with subprocess.Popen([*command, "--save", ""], stdout=subprocess.PIPE, text=True) as node:
        try:
            assert any("Ready to accept" in line for line in node.stdout)
            with pytest.raises(UsageError, match="experiment.secret .* another secret"):
                status.show("experiment.yaml", False, False, Output())
            with pytest.raises(UsageError, match="experiment.secret .* another secret"):
                status.stop("experiment.yaml", Output())
        finally:
            node.kill()


def test_what_names_no_nodes_or_no_worker_is_one_line(file, tmp_path, capsys):
    with pytest.raises(UsageError, match="smoke: peers .*run folder"):
        status.show("smoke", False, False, Output())
    with pytest.raises(UsageError, match="seen.yaml .*stop"):
        status.stop(file, Output())
