"""Services and an organiser at a real relay. The workers are stand-ins, and each test turns the services by hand."""

import contextlib
import copy
import datetime
import errno
import functools
import json
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import numpy as np
import pytest
import redis

import degan.settings
from degan.assemble_outgoing import message_kinds
from degan.features.privacy.gaussian import mu_of
from degan.features.privacy.ledger import BudgetError, Ledger
from degan.features.study import invitation
from degan.features.study.organiser import commands as organiser
from degan.features.study.organiser import drafts, study_folder
from degan.features.study.organiser.queue_folder import QueueFolder
from degan.features.study.relay import finish_marks, relay_queue
from degan.features.study.relay.relay_queue import RelayQueue
from degan.features.study.service import admission, inbox, loop, run_keys, serve
from degan.features.study.service.folder import ServiceFolder
from degan.features.study.site import policy
from degan.settings import loading
from degan.settings.credentials import access_of
from degan.storage.runs import contributors
from degan.utils import service_terms
from degan.utils.logs import Log
from launch.__main__ import main
from tests.support.http_proxy import VARIABLES
from tests.support.secured import tls_server
from tests.support.servers import free_port
from tests.support.workers import wait_for

pytestmark = pytest.mark.slow

FILE = "study.yaml"
STUDY = """\
name: s
peers: {{relay: "rediss://localhost:{port}", seats: [a, b, c]}}
data: {{name: digits}}
classifier: {{name: mlp}}
mode: {{name: federated}}
"""
CODE = "open('ran', 'w')\ndef classifier(): ...\n"
ALGORITHM = """\
from degan.modes.federated import Federated
class Mine(Federated):
    rate: float = 1.0
    file: str = ""
"""


class Worker:
    """Stands in for a worker's process; a signal ends it with exit code 0."""

    pid = 1

    def __init__(self, job):
        self.job = job
        self.returncode = None

    def poll(self):
        return self.returncode

    def send_signal(self, number):
        self.returncode = 0


class Starter:
    def start(self, job, output):
        return Worker(job)

    def close_if_idle(self, has_worker):
        pass

    def close(self):
        pass


class Study:
    def __init__(self, stack):
        self.stack = stack
        self.clock_s = 0.0
        self.services = {}
        self.relays = {}
        Path(FILE).write_text(STUDY.format(port=free_port()))
        settings = degan.settings.load(FILE)
        self.folder = Path("study.study")
        study_folder.create_folder(settings, self.folder, datetime.datetime.now(datetime.UTC))
        study_folder.save(settings, self.folder, study_folder.read_passwords(self.folder, FILE), Log())
        self.organiser = RelayQueue(drafts.relay_of(settings), *study_folder.organiser_login(FILE))
        stack.callback(self.organiser.close)
        self.start_relay()
        stack.callback(self.kill_relay)
        for site in "abc":
            self.invite(site)

    def start_relay(self):
        self.server = subprocess.Popen([tls_server(), "redis.conf"], cwd=self.folder / "relay", stdout=-3)
        wait_for(self._answers, "the relay")

    def _answers(self):
        with contextlib.suppress(redis.RedisError):
            return self.organiser.client.ping()

    def kill_relay(self):
        self.server.kill()
        self.server.wait()

    def back_up_relay(self):
        """What a relay has on its disk: its users, and the values that it saves."""
        client = self.organiser.client
        keys = [key for key in client.keys("degan-queue:*") if not key.endswith((b":online", b":copy"))]
        values = {key: client.get(key) for key in keys + client.keys(finish_marks.PATTERN)}
        return (self.folder / "relay/users.acl").read_text(), values

    def restore_relay(self, users, values):
        self.kill_relay()
        (self.folder / "relay/users.acl").write_text(users)
        self.start_relay()
        for key, value in values.items():
            self.organiser.client.set(key, value)

    def keeper(self):
        password = study_folder.read_passwords(self.folder, FILE)[study_folder.MARKS_ENTRY]
        access = study_folder._access(self.folder, finish_marks.USER, password)
        relay = RelayQueue(self.organiser._url, access, b"")
        self.stack.callback(relay.close)
        return finish_marks.QueueSaver(relay.client, self.folder / "relay" / finish_marks.QUEUE)

    def invite(self, site, *words):
        Path(f"{site}.invite").unlink(missing_ok=True)
        assert main(["invite", FILE, "--site", site, *words]) == 0

    def serve(self, *sites, out=None):
        for name in sites:
            invited = invitation.read(Path(f"{name}.invite"))
            folder = ServiceFolder.of(invited, out)
            site = self.stack.enter_context(serve.open_site(invited, name, folder, None, []))
            service_id = folder.open(invited, out or name)
            serve.init_policy(site, False, Log())
            relay = RelayQueue(drafts.relay_of(site.settings), *access_of(site.settings, invited.worker))
            self.stack.callback(relay.close)
            self.relays[out or name] = relay
            self.services[out or name] = loop.Service(site, service_id, relay, Starter(), Log(), lambda: self.clock_s)

    def poll_once(self, after_s=0.0):
        self.clock_s += after_s
        for _ in range(3):
            for service in self.services.values():
                service.poll_once()

    def running(self):
        return {name: service.run.number for name, service in self.services.items() if service.run}

    def end(self, sites, code=0):
        for site in sites:
            self.services[site].run.process.returncode = code
        self.poll_once()

    def states(self, number):
        return " ".join(site.state for site in organiser.overview(FILE).experiments[number - 1].sites.values())

    def reason(self, number, site="a"):
        return organiser.overview(FILE).experiments[number - 1].sites[site].reason

    def submit(self, *words):
        assert main(["submit", FILE, *words]) == 0
        self.poll_once()

    def set_policy(self, site, **values):
        path = Path(f"runs/s-{site}-service/policy.yaml")
        policy.write(path, msgspec.structs.replace(policy.read(path), **values))
        self.poll_once()

    def resign(self, number, **changes):
        """Replace an experiment at the relay by one that the organiser's key signs, and that `submit` would refuse."""
        changed = msgspec.structs.replace(organiser.submission(FILE, number), **changes)
        QueueFolder(self.folder).add(changed)
        self.organiser._set(f"degan-queue:experiment:{number}", QueueFolder(self.folder).signed(number))

    def overrides(self, site):
        return self.services[site].run.process.job.arguments


@pytest.fixture
def study(tmp_path, monkeypatch):
    if tls_server() is None:
        pytest.skip("no redis-server >= 7 with TLS on PATH")
    monkeypatch.chdir(tmp_path)
    for name in VARIABLES:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(organiser, "SAVE_TIMEOUT_S", 0.0)
    # All sites parse the same settings, which would take most of these tests' time.
    parse = functools.cache(loading.parse)
    monkeypatch.setattr(loading, "parse", lambda text, where="": copy.deepcopy(parse(text)))
    # The services renew their presence by the test's clock, and Redis expires it by its own.
    monkeypatch.setattr(relay_queue, "PRESENCE_TTL_S", 3600.0)
    with contextlib.ExitStack() as stack:
        yield Study(stack)


@pytest.mark.costly
def test_a_grid_runs_in_turn_and_a_failure_or_a_stop_ends_only_its_experiment(study):
    study.serve(*"abc")
    study.submit("--grid", "seed=1..4")
    assert study.running() == dict.fromkeys("abc", 1)
    assert [organiser.settings_of(FILE, number).seed for number in (1, 4)] == [1, 4]

    study.end("c", code=2)
    assert json.loads(Path(study.services["a"].run.process.job.environment["DEGAN_ABSENT"]).read_text()) == [2]
    study.end("ab")
    assert (study.states(1), study.running()) == ("finished finished failed", dict.fromkeys("abc", 2))

    assert main(["stop", FILE]) == 0
    study.poll_once()
    assert (study.states(2), study.running()) == ("stopped stopped stopped", dict.fromkeys("abc", 3))
    for _ in range(loop.MAX_CRASHES):
        assert study.running()["a"] == 3
        study.end("a", code=-9)
    assert study.states(3) == "failed running running" and "SIGKILL" in study.reason(3)
    assert main(["stop", FILE, "--experiment", "5"]) == 2
    assert main(["stop", FILE, "--experiment", "1"]) == 0 and QueueFolder(study.folder).index().stopped == (2,)


def test_a_relay_that_refuses_an_experiment_is_named_once(study, monkeypatch, capsys):
    def refuse(*arguments):
        raise redis.exceptions.NoPermissionError

    study.serve(*"ab")
    study.submit()
    capsys.readouterr()
    monkeypatch.setattr(loop.run_keys, "leases", refuse)
    for _ in range(3):
        study.poll_once()
    text = "".join(capsys.readouterr())
    assert text.count(loop.NO_ACCESS) == 2 and "connected" not in text


@pytest.mark.costly
def test_a_stopped_experiment_offers_its_checkpoint_and_resumes_when_the_organiser_says_so(study):
    study.serve(*"ab")
    study.submit()
    Path("runs/s-a-service/0001/w0/checkpoints/000007").mkdir(parents=True)
    assert main(["submit", FILE, "--resume", "1"]) == 2
    assert main(["stop", FILE]) == 0
    study.poll_once()
    assert study.running() == {"a": 1} and service_terms.STOPPED in study.services["a"].run.job.environment
    for step in (7, 10):
        study.relays["a"].client.set(f"degan:s-0001:0:li-fe:board:stopped.{step}", "x")
    study.end("a")
    assert organiser.stopped_model(FILE, organiser.submission(FILE, 1)) == (10, 0, "li-fe")
    assert (study.states(1), study.running()) == ("stopped stopped unseen", {})

    assert main(["submit", FILE, "--resume", "1", "--set", "seed=2"]) == 2
    assert main(["submit", FILE, "--resume", "1"]) == 0
    assert organiser.overview(FILE).experiments[0].state == "queued"
    study.poll_once()
    assert study.running() == {"a": 1, "b": 1} and service_terms.STOPPED not in study.services["a"].run.job.environment
    assert main(["stop", FILE]) == 0
    study.poll_once()
    assert study.states(1) == "stopped stopped unseen"


def test_a_service_shows_a_warning_once_and_the_verdict_of_each_experiment(study, capsys, monkeypatch):
    judged = []
    monkeypatch.setattr(loop, "log_verdicts", lambda folder, log: judged.append(folder))
    study.serve(*"abc")
    study.submit("--grid", "seed=1..2")
    runs = [study.services["a"]._site.folder.run(number) for number in (1, 2)]
    for run in runs:
        (run / "w0").mkdir()
        lines = [{"event": "started"}, {"event": "warning", "why": "data: 3 files are unreadable"}]
        (run / "w0/events.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
        study.end("abc")
    assert "".join(capsys.readouterr()).count("warning: data: 3 files are unreadable") == 1
    assert set(runs) <= set(judged)


@pytest.mark.costly
def test_new_code_waits_for_each_site_and_holds_up_no_other_experiment(study, capsys):
    Path("net.py").write_text(CODE)
    study.serve(*"abc")
    study.submit("--code", "net.py", "--grid", "seed=1,2")
    study.submit()
    assert (study.states(1), study.running()) == ("waiting waiting waiting", dict.fromkeys("abc", 3))
    study.end("abc")

    capsys.readouterr()
    assert main(["approve", "a.invite"]) == 0
    shown = capsys.readouterr().out
    assert "def classifier" in shown
    assert main(["approve", "a.invite", organiser.submission(FILE, 1).code_digest[:16]]) == 0
    assert main(["approve", "c.invite", "1", "--decline"]) == 0
    study.poll_once()
    assert (study.states(2), study.running()) == ("accepted waiting declined", {})
    assert main(["approve", "runs/s-b-service", "1"]) == 0
    study.poll_once()
    assert study.running() == {"a": 1, "b": 1} and not Path("ran").exists()
    assert study.services["a"].run.process.job.environment["HF_HUB_OFFLINE"] == "1"

    Path("net.py").write_text(CODE + "# changed\n")
    study.submit("--code", "net.py")
    assert study.states(4) == "waiting waiting waiting"


@pytest.mark.costly
def test_the_approval_of_a_script_covers_its_arguments(study):
    Path(FILE).write_text(
        Path(FILE)
        .read_text()
        .replace("data: {name: digits}", "data: {name: digits, batch_size: 4}\nrun: {steps: 2, evaluate_every: 1}")
    )
    Path("train.py").write_text("import degan\n")
    study.serve("a")
    own = ["--script", "train.py", "--"]
    study.submit(*own, "--epochs", "1")
    assert main(["approve", "a.invite", "1"]) == 0
    study.submit(*own, "--epochs", "1")
    study.submit(*own, "--read", "/etc/passwd")
    assert [study.states(number).split()[0] for number in (1, 2, 3)] == ["accepted", "accepted", "waiting"]

    Path("conf").mkdir()
    for number, (rate, state) in enumerate([(1, "waiting"), (1, "accepted"), (2, "waiting")], 4):
        Path("conf/a.json").write_text(f"[{rate}]")
        study.submit("--set", "project.include=[conf]", *own, "--epochs", "1")
        assert study.states(number).split()[0] == state
        assert main(["approve", "a.invite", str(number)]) == 0


@pytest.mark.costly
def test_the_approval_of_an_algorithm_covers_its_text_and_not_its_numbers(study):
    Path("mine.py").write_text(ALGORITHM)
    study.serve("a")
    study.submit("--code", "mine.py", "--grid", "mode.rate=1,2", "--grid", "mode.file=a,b")
    assert main(["approve", "a.invite", "1"]) == 0
    study.poll_once()
    assert [study.states(number).split()[0] for number in (1, 2, 3, 4)] == ["accepted", "waiting"] * 2


@pytest.mark.costly
def test_a_model_to_evaluate_reaches_each_site_with_its_manifest(study):
    Path(FILE).write_text(
        Path(FILE).read_text().replace("{name: digits}", "{name: folder, root: ., split: {kind: own}}")
    )
    study.invite("a")
    Path("model.safetensors").write_bytes(bytes(range(256)) * 5000)
    Path("manifest.json").write_text("{}")
    study.serve("a")
    study.submit("--set", "run.evaluate_only=true", "--set", "init_from=model.safetensors")
    assert main(["approve", "a.invite", "1"]) == 0
    study.poll_once()
    (weights,) = [Path(json.loads(word[10:])) for word in study.overrides("a") if word.startswith("init_from=")]
    assert weights.read_bytes() == Path("model.safetensors").read_bytes()
    assert weights.with_name("manifest.json").exists() and organiser.settings_of(FILE, 1).run.evaluate_only


def test_the_policy_decides_and_also_stops_a_running_experiment(study):
    study.serve(*"abc")
    study.submit("--set", "run.share_verdict=true")
    assert study.states(1) == "waiting waiting waiting" and "verdict" in study.reason(1)
    study.set_policy("c", min_patients=7)
    study.submit()
    assert study.services["c"].run.process.job.environment[service_terms.MIN_PATIENTS] == "7"
    Path("runs/s-c-service/0002", service_terms.TOO_FEW_PATIENTS).touch()
    study.end("c", code=2)
    assert "min_patients" in study.reason(2, "c")

    study.set_policy("a", min_sites=3)
    assert study.states(2) == "declined running declined" and "min_sites" in study.reason(2)
    assert main(["approve", "a.invite", "2"]) == 2
    Path("runs/s-b-service/policy.yaml").write_text("min_site: 1")
    study.poll_once()
    assert (study.states(2), study.running()) == ("declined waiting declined", {})


def test_submit_refuses_what_no_site_would_run(study, capsys):
    for word in ("data.root=/etc", "device=cuda", "run.log=[wandb]", "peers.seats=[a, z]", "seed=x"):
        assert main(["submit", FILE, "--set", word]) == 2
        assert word.partition("=")[0] in capsys.readouterr().err and organiser.submissions(FILE) == []


@pytest.mark.costly
def test_a_site_declines_bad_experiments_and_runs_the_next_good_one(study):
    Path("net.py").write_text("import absent_package\n" + CODE)
    Path("weights.safetensors").write_bytes(b"weights")
    study.submit("--grid", "seed=1..5")
    study.submit("--code", "net.py")
    study.submit("--set", "init_from=weights.safetensors")
    study.submit()
    first = QueueFolder(study.folder).signed(1)
    study.organiser._set("degan-queue:experiment:1", first.replace(b"seed: 1", b"seed: 9"))
    study.organiser._set("degan-queue:experiment:2", first)
    study.resign(3, expires=time.time() - 1)
    study.resign(4, version="99.0.0")
    study.resign(5, settings=organiser.submission(FILE, 5).settings.replace("\ndata:\n", "\ndata:\n  root: /etc\n"))
    study.organiser._set(f"degan-queue:file:{organiser.submission(FILE, 7).weights}:0", b"other weights")

    study.serve(*"ab")
    study.poll_once()
    words = ["altered", "replay", "clock", "99.0.0", "data.root", "absent_package", "attached"]
    assert [word in study.reason(number) for number, word in enumerate(words, 1)] == [True] * 7
    assert study.running() == {"a": 8, "b": 8}

    study.submit()
    study.poll_once(after_s=inbox.RETRY_S + 1)
    assert [study.states(number) for number in (2, 7)] == ["accepted accepted unseen"] * 2, "the originals are back"


def test_a_site_writes_only_its_own_keys(study):
    study.serve(*"ab")
    study.submit("--set", "peers.seats=[b, c]")
    client = study.relays["b"].client
    assert client.set("degan:s-0001:0:news", "b is worker 0 here")
    for key in ("degan:s-0001:1:news", "degan-queue:site:a:states", "degan-queue:site:a:online", relay_queue.INDEX):
        with pytest.raises(redis.exceptions.NoPermissionError):
            client.set(key, "forged")
    with pytest.raises(redis.exceptions.NoPermissionError):
        study.relays["a"].client.get("degan:s-0001:0:news")
    secret = (study.folder / "organiser.key").read_text()
    assert secret not in repr(invitation.read(Path("a.invite")))
    assert not any(secret.encode() in path.read_bytes() for path in (study.folder / "relay").iterdir())


@pytest.mark.costly
def test_the_queue_outlives_the_relay_and_a_site_its_reboot(study):
    study.serve(*"ab")
    study.submit("--grid", "seed=1,2")
    study.end("ab")
    study.keeper().poll_once()
    assert study.organiser.is_saved()
    study.kill_relay()
    study.poll_once(after_s=1000)
    assert study.running() == {"a": 2, "b": 2}
    assert main(["submit", FILE]) == 2 and len(organiser.submissions(FILE)) == 2

    study.start_relay()
    study.keeper().poll_once()
    study.serve(*"abc")
    study.poll_once()
    assert study.running() == dict.fromkeys("abc", 2)
    study.end("abc")
    assert (study.states(1), study.running()) == ("finished finished missed", {})


@pytest.mark.costly
def test_a_waiting_worker_gives_way_once_its_experiment_lacks_sites(study):
    study.serve(*"abc")
    study.submit("--set", "bus.begin_with=3")
    study.submit()
    study.services.pop("c")
    study.relays["c"].leave("c")
    study.poll_once(after_s=loop.PRESENCE_TTL_S + 1)
    assert study.running() == {"a": 1, "b": 1}
    study.poll_once(after_s=loop.GRACE_S + 1)
    assert study.running() == {"a": 2, "b": 2}


PRIVATE = ["--set", "classifier={name: private}", "--set", "privacy.epsilon=3"]
OWN_DATA = "{name: folder, root: ., classes: [x, y], channels: 1, split: {kind: own}}"


@pytest.fixture
def own_data(study):
    """Three sites with their own data, which accept whatever an experiment sends."""
    Path(FILE).write_text(Path(FILE).read_text().replace("{name: digits}", OWN_DATA))
    for site in "abc":
        study.invite(site)
    study.serve(*"abc")
    for site in "abc":
        study.set_policy(site, send=tuple(message_kinds()))
    return study


@pytest.mark.costly
def test_sums_go_on_without_a_site_that_declines_unless_a_guarantee_needs_it(own_data, capsys):
    study, pretrained = own_data, ["--set", "classifier={name: pretrained}"]
    study.set_policy("c", declined=(1, 2, 3, 4))
    study.submit(*pretrained, "--set", "privacy.secure_sum=all")
    study.submit(*PRIVATE, "--set", "privacy.secure_sum=3", "--set", "privacy.colluders=1")
    study.submit(*pretrained)
    study.submit(*PRIVATE)
    first, second, *_ = organiser.overview(FILE).experiments
    assert (first.state, second.state, study.running()) == ("blocked", "blocked", {"a": 3, "b": 3})
    assert capsys.readouterr().err.count("is blocked: needs 3 of 3 sites; c declined") == 4, "two sites, once each"

    (home := Path("runs/s-a-service/0003/w0")).mkdir()
    contributors.write(home, ["a", "b"])
    study.end("ab")
    assert organiser.overview(FILE).experiments[2].sites["a"].contributors == ("a", "b")
    assert study.running() == {"a": 4, "b": 4}


@pytest.mark.costly
def test_a_training_that_loses_a_site_that_it_needs_gives_way_and_resumes_with_it(own_data, monkeypatch):
    study = own_data
    monkeypatch.setattr(run_keys, "worker_phase", lambda *given: ("training", False))
    cases = {1: (PRIVATE, contributors.FILE), 3: ([], contributors.AWAITED), 5: (["--set", "privacy.secure_sum=3"], "")}
    for number, (words, file) in cases.items():
        study.submit(*words, "--grid", "seed=1,2")
        if file:
            (home := Path(f"runs/s-a-service/000{number}/w0")).mkdir()
            contributors.write(home, ["a", "b", "c"], file)
        study.poll_once()
        study.end("c", code=2)
        study.poll_once(after_s=loop.GRACE_S + 1)
        assert study.running() == dict.fromkeys("abc", number + 1)
        ended = organiser.overview(FILE).experiments[number - 1]
        assert ended.is_over and "c failed" in ended.detail

        assert main(["approve", "c.invite", str(number)]) == 0
        study.end("abc")
        assert study.running() == dict.fromkeys("abc", number)
        study.end("abc")


@pytest.mark.costly
def test_a_site_declines_the_experiment_that_its_budget_has_no_room_for(own_data, monkeypatch, tmp_path):
    study = own_data
    for site, budget in zip("abc", (4.6, 4.6, 3), strict=True):
        study.set_policy(site, budget=budget)
    study.submit(*PRIVATE, "--grid", "seed=1..3")

    def spend(site):
        """What the site's worker does with its ledger."""
        (budget,) = [float(word[15:]) for word in study.overrides(site) if word.startswith("privacy.budget=")]
        monkeypatch.setenv(service_terms.ABSENT, study.services[site].run.job.environment[service_terms.ABSENT])
        monkeypatch.setenv("DEGAN_LEDGER", str(tmp_path / site))
        try:
            Ledger(np.ones((1, 1), np.uint64), np.zeros(1), "", 0, budget, 1e-5).charge(mu_of(3, 1e-5) ** 2)
        except BudgetError as error:
            assert "policy's budget" in str(error)
            return 2
        return 0

    for _ in range(3):
        for site in "abc":
            study.services[site].run.process.returncode = spend(site)
        study.poll_once()
    assert [study.states(number).count("finished") for number in (1, 2, 3)] == [3, 2, 0]
    assert study.states(3) == "declined declined declined" and "budget" in study.reason(2, "c")


@pytest.mark.costly
def test_the_relay_keeps_the_newest_models_and_the_sites_offer_an_older_one_on_request(study, monkeypatch):
    monkeypatch.setattr(run_keys, "MAX_KEPT_MODELS", 2)
    study.serve(*"ab")
    study.submit("--grid", "seed=1..3")
    for number in (1, 2, 3):
        for name in ("life:board:result", "life:out", "report:finished"):
            study.relays["a"].client.set(f"degan:s-000{number}:0:{name}", "x")
        study.end("ab")
    kept = {key.decode().removeprefix("degan:s-000") for key in study.organiser.client.keys("degan:*")}
    assert kept == {*(f"{number}:0:report:finished" for number in "123"), *(f"{n}:0:life:board:result" for n in "23")}

    study.serve("c")
    study.poll_once()
    assert (study.states(1), study.running()) == ("finished finished missed", {"c": 2})
    organiser.request_results(FILE, [1])
    study.poll_once()
    assert study.running() == {"a": 1, "b": 1, "c": 2}
    study.end("a")
    study.end("b", code=2)
    assert study.running() == {"c": 2} and (study.reason(1, "a"), "could not send" in study.reason(1, "b")) == (
        "",
        True,
    )


def test_seats_change_without_new_invitations_for_the_others(study):
    study.serve(*"abc")
    Path(FILE).write_text(Path(FILE).read_text().replace("[a, b, c]", "[d, c, b]"))
    study.invite("d")
    study.serve("d")
    study.submit()
    assert {site: study.overrides(site)[0] for site in study.running()} == {"d": "0", "c": "1", "b": "2"}
    assert organiser.overview(FILE).online == set("bcd")


def test_a_new_key_keeps_the_queue(study):
    study.submit()
    study.invite("a", "--new-key")
    study.invite("b")
    study.serve(*"ab")
    study.poll_once()
    assert study.running() == {"a": 1, "b": 1}


def test_submissions_at_once_get_their_own_numbers(study):
    study.submit()
    with ThreadPoolExecutor(2) as pool:
        batches = list(pool.map(lambda seed: organiser.submit(FILE, Log(), grid=[f"seed={seed},9"]), (1, 2)))
    assert sorted([one.number for one in batch] for batch in batches) == [[2, 3], [4, 5]]


def test_a_full_disk_declines_until_there_is_room(study, monkeypatch):
    def no_room(*words, **options):
        raise OSError(errno.ENOSPC, "No space left on device", "/secret/path")

    study.serve(*"ab")
    with monkeypatch.context() as patch:
        patch.setattr(admission, "write_atomically", no_room)
        patch.setattr(ServiceFolder, "save", no_room)
        study.submit()
        assert (study.states(1), study.reason(1)) == ("declined declined unseen", inbox.DISK_FULL)
    study.poll_once(after_s=inbox.RETRY_S + 1)
    assert study.running() == {"a": 1, "b": 1}


def test_a_second_service_with_the_same_invitation_waits(study):
    study.serve(*"ab")
    study.poll_once()
    study.serve("a", out="second")
    study.submit()
    assert study.running() == {"a": 1, "b": 1}


def test_serve_refuses_shared_settings_and_prints_a_unit(study, capsys):
    for word in ("seed=2", "privacy.budget=9", "bus.on_isolation=go_on", "security.study=x"):
        assert main(["serve", "a.invite", "--set", word]) == 2
        assert word.partition("=")[0] in capsys.readouterr().err
    assert main(["serve", "a.invite", "--out", "my runs/100%", "--systemd"]) == 0
    assert ' -m degan serve a.invite --out "my runs/100%%"\n' in capsys.readouterr().out


@pytest.mark.costly
def test_a_service_shows_ever_more_rarely_that_its_worker_runs(study, capsys):
    study.serve(*"ab")
    study.submit()
    capsys.readouterr()
    for _ in range(8):
        study.poll_once(after_s=60)
    lines = capsys.readouterr().out.splitlines()
    assert lines == [f"experiment 1: running for {time}" for time in ("60 s", "3 min", "7 min") for _ in "ab"]
