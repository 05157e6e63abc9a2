"""`python -m degan.worker --join`: a worker that was not planned trains with the others, and resumes with them."""

import json
import signal

import numpy as np
import pytest
from safetensors.numpy import load_file

import degan.settings
from degan.assemble import build_setup
from degan.core.job import describe
from degan.errors import SettingsError
from degan.reports.sections.faults import fault_sentences
from degan.settings import dump
from degan.storage.runs import final_weights
from degan.storage.runs.folder import read_run
from degan.storage.runs.lines import read_lines
from launch.status.folder import _run_snapshot
from tests.support import servers
from tests.support.tiers import release_except
from tests.support.workers import Worker, experiment, paced, wait_for

ENDLESS = ["--set", "run.steps=100000", "--set", "run.checkpoint_every=1000"]
MODES = {
    "direct": ("partial_exchange", []),
    "reduced": ("partial_exchange", ["mode.route=all_reduce", "mode.slack=2", "bus.share=[1,0.5]"]),
    "leader": ("federated", ["mode.fraction=1", "mode.local_steps=1"]),
    "diloco": ("diloco", ["mode.fraction=1", "mode.local_steps=1", "mode.route=all_reduce"]),
}


class Site:
    """Starts the workers of one experiment, each with a run folder of its own."""

    def __init__(self, folder, urls, mode="partial_exchange", overrides=()):
        self.folder, self.urls, self.workers = folder, urls, []
        self.file = experiment(folder, f"open-{folder.name[-20:]}", urls[:2], mode)
        self.words = [*ENDLESS, *(word for one in overrides for word in ("--set", one))]
        # In an endless run, a constant pace leaves a newcomer enough time.
        self.script = dict.fromkeys(range(2, 5000), f"slow:0.1:{folder / 'never'}")
        self.key("keys", "ab")

    def key(self, name, digits):
        (self.folder / name).mkdir()
        (self.folder / name / "run.key").touch(0o600)
        (self.folder / name / "run.key").write_text(digits * 32)

    def start(self, host, *words, keys="keys"):
        secret = ["--set", f"security.folder={self.folder / keys}"] if keys else []
        words = [*words, "--config", self.file, "--out", self.folder / host, *self.words, *secret]
        log = self.folder / f"{host}-{len(self.workers)}.log"
        self.workers.append(Worker(words, log, self.script))
        return self.workers[-1]

    def member(self, number, *words):
        return self.start(f"host{number}", number, "--set", "bus.max_workers=4", *words)

    def stop_once_together(self, workers, host, number):
        stats = self.folder / host / f"w{number}" / "stats.jsonl"
        known = len(read_lines(stats)) if stats.exists() else 0

        def is_together():
            assert all(one.is_alive for one in workers), [one.text for one in workers]
            lines = read_lines(stats)[known:] if stats.exists() else []
            return len(lines) > 3 and lines[-1].get("live_peers") == len(workers) - 1

        wait_for(is_together, "the newcomer's steps")
        (self.folder / "never").touch()
        workers[0].signal(signal.SIGUSR2)
        assert [one.end() for one in workers] == [0] * len(workers), [one.text for one in workers]
        (self.folder / "never").unlink()

    def newest(self, host, number):
        return max((self.folder / host / f"w{number}" / "checkpoints").glob("0*"))


@pytest.fixture
def open_site(tmp_path):
    sites = []
    with servers.redis_server() as a, servers.redis_server() as b, servers.redis_server() as c:
        yield lambda *given: sites.append(Site(tmp_path, [a, b, c], *given)) or sites[-1]
        for worker in (worker for site in sites for worker in site.workers):
            worker.kill()


@pytest.mark.costly
@pytest.mark.parametrize("name", release_except(MODES, "direct"))
def test_a_newcomer_trains_with_the_others_and_resumes_with_those_who_are_there(open_site, name):
    site = open_site(*MODES[name])
    members = [site.member(0), site.member(1)]
    members[0].until("begins at")
    join = ["--join", site.urls[1], "--redis", site.urls[2]]
    newcomer = site.start("new", *join)
    newcomer.until("this is worker 2")
    # A newcomer follows the rounds before the leader first asks it.
    members[0].until("worker 2 takes part")
    site.stop_once_together([*members, newcomer], "new", 2)
    stopped = site.newest("new", 2)
    assert stopped.name == site.newest("host0", 0).name
    if MODES[name][0] != "partial_exchange":
        ours, theirs = (load_file(one / "model.safetensors") for one in (stopped, site.newest("host0", 0)))
        for key in ours:
            np.testing.assert_array_equal(ours[key], theirs[key], key)

    for host, here in (("new", 2), ("host0", 0)):
        run = read_run(site.folder / host, with_images=False)
        assert (run.size, run.seen, set(run.absent)) == (3, 1, {0, 1, 2} - {here})

    resume = ["--resume", "latest", "--set", "connect_timeout_s=3"]
    again = [site.member(0, *resume), site.start("new", 2, *join, *resume)]
    site.stop_once_together(again, "new", 2)
    assert site.newest("new", 2).name == site.newest("host0", 0).name > stopped.name
    assert f" {int(stopped.name)} with worker 2" in again[0].text


@pytest.mark.costly
def test_a_newcomer_finishes_with_the_joint_model(open_site, tmp_path):
    site = open_site("federated", [*MODES["leader"][1], "run.steps=100"])
    site.script = paced(2, 100, tmp_path / "never")
    workers = [site.member(0), site.member(1), site.start("new", "--join", site.urls[0])]
    workers[2].until("joins at")
    (tmp_path / "never").touch()
    assert [one.end() for one in workers] == [0, 0, 0]
    assert final_weights.read(tmp_path / "new/w2").joint_with == (0, 1)


@pytest.mark.costly
def test_without_the_run_key_a_newcomer_is_refused_and_leaves_no_trace(open_site):
    site = open_site()
    members = [site.member(0), site.member(1)]
    members[0].until("begins at")
    site.key("other", "cd")
    for keys in (None, "other"):
        stranger = site.start("stranger", "--join", site.urls[0], keys=keys)
        assert stranger.end() == 2
        assert len(stranger.text.splitlines()) == 1 and "run.key" in stranger.text
    assert site.start("stranger", "--join", site.urls[0], "--resume", "latest").end() == 2
    assert not (site.folder / "stranger").exists()

    # Without a Redis of its own it publishes on the member's.
    newcomer = site.start("new", "--join", site.urls[0])
    site.stop_once_together([*members, newcomer], "new", 2)
    (entry,) = json.loads((site.folder / "host1/w1/directory.json").read_text())["newcomers"]
    assert (entry["number"], entry["node"]) == (2, 0)


@pytest.mark.parametrize(
    "values",
    [
        {"peers": 5},
        {"mode": {"name": "gossip"}},
        {"mode": {"name": "one_shot"}},
        {"mode": {"name": "federated"}, "privacy": {"secure_sum": "all"}},
        {"security": {"study": "abc"}},
        {"peers": {"relay": "rediss://relay:6379", "seats": ["a", "b", "c"]}},
    ],
)
def test_a_run_in_which_a_further_worker_has_no_place_is_refused(values):
    plain = {"name": "open", "peers": 3, "data": {"name": "digits"}, "classifier": {"name": "mlp"}}
    assert degan.settings.build(plain | {"bus": {"max_workers": 4}}).bus.begin_with == 2
    with pytest.raises(SettingsError, match=r"^bus\.max_workers"):
        degan.settings.build(plain | {"bus": {"max_workers": 4}} | values)


def test_the_report_and_the_status_of_one_host_tell_of_a_hang_and_of_a_newcomer_that_was_lost(tmp_path):
    values = {"name": "open", "peers": 2, "data": {"name": "digits"}, "classifier": {"name": "mlp"}}
    settings = degan.settings.build(values | {"bus": {"max_workers": 4}, "run": {"steps": 4, "log_every": 1}})
    (home := tmp_path / "w0").mkdir()
    (tmp_path / "experiment.yaml").write_text(dump(settings))
    (home / "directory.json").write_text('{"newcomers": [{"number": 2}]}')
    (home / "events.jsonl").write_text('{"event": "activity", "activity": "hang"}\n')
    lines = [{"step": step, "time_s": step, "live_peers": live} for step, live in enumerate([1, 2, 1, 2], 1)]
    (home / "stats.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))

    run = read_run(tmp_path, with_images=False)
    hang, loss = fault_sentences(run)
    assert "worker 0 hung" in hang and "1 of 2 peers alive at step 3" in loss
    text = _run_snapshot(run).text
    assert "w1" not in text and "not in this folder: workers 1, 2" in text


@pytest.mark.parametrize(("login", "is_private"), [(":word@", True), ("", False)])
def test_stored_settings_with_a_password_are_private(tmp_path, monkeypatch, login, is_private):
    monkeypatch.setattr(describe, "server_version", lambda url, access: ("redis", "7"))
    values = {"name": "open", "data": {"name": "digits"}, "classifier": {"name": "mlp"}, "device": "cpu"}
    (tmp_path / "w0").mkdir()
    describe.write_files(
        build_setup(degan.settings.build(values | {"peers": [f"redis://{login}host"]}), 0), tmp_path, True
    )
    modes = [(tmp_path / name).stat().st_mode & 0o777 for name in ("experiment.yaml", "shards.json")]
    assert modes[0] == (0o600 if is_private else modes[1])
