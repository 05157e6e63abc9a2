"""From `degan submit` to the workers that the sites' services start, with the relay in memory."""

import contextlib
import datetime
import functools
import importlib
import time
from pathlib import Path
from types import SimpleNamespace

import fakeredis
import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

import degan.settings
from degan.core.runtime import connect
from degan.features.study import invitation
from degan.features.study.organiser import commands as organiser
from degan.features.study.organiser import drafts, study_folder
from degan.features.study.organiser.queue_folder import QueueFolder
from degan.features.study.relay import relay_queue
from degan.features.study.service import loop, serve
from degan.features.study.service.folder import ServiceFolder
from degan.features.study.site import policy
from degan.features.study.stats import messages as statistics
from degan.features.study.submission import sign
from degan.settings.credentials import access_of
from degan.utils import service_terms
from degan.utils.logs import Log
from launch.__main__ import main
from tests.support.clinics import CLINICS
from tests.support.memory_bus import MemoryHub

FILE = "study.yaml"
# The site under test has neither the first seat nor the first name.
SITE = "oslo"
STUDY = f"""\
name: s
peers: {{relay: "rediss://localhost:1", seats: [paris, berlin, {SITE}, lyon]}}
data: {{name: folder, split: {{kind: own}}, classes: [normal, cyst, tumour], channels: 1, group_by: patient_id}}
classifier: {{name: mlp, image_size: 16}}
mode: {{name: federated}}
"""
DAY_S = 86400
OTHER_KEY = Ed25519PrivateKey.from_private_bytes(bytes(32))


class Starter:
    """Starts no process; a signal ends its worker."""

    def start(self, job, output):
        worker = SimpleNamespace(pid=1, returncode=None, job=job)
        worker.poll = lambda: worker.returncode
        worker.send_signal = lambda number: setattr(worker, "returncode", 0)
        return worker

    def close_if_idle(self, has_worker):
        pass

    def close(self):
        pass


class Study:
    """An organiser and one site's service. The other sites are online, and accept every experiment."""

    def __init__(self, stack, root):
        Path(FILE).write_text(STUDY)
        settings, folder = degan.settings.load(FILE), Path("study.study")
        study_folder.create_folder(settings, folder, datetime.datetime.now(datetime.UTC))
        study_folder.save(settings, folder, study_folder.read_passwords(folder, FILE), Log())
        assert main(["invite", FILE, "--site", SITE]) == 0
        self.queue = QueueFolder(folder)

        invited = invitation.read(Path(f"{SITE}.invite"))
        self.folder = ServiceFolder.of(invited, None)
        site = stack.enter_context(serve.open_site(invited, SITE, self.folder, str(root), []))
        service_id = self.folder.open(invited, SITE)
        serve.init_policy(site, False, Log())
        self.relay = relay_queue.RelayQueue(drafts.relay_of(site.settings), *access_of(site.settings, invited.worker))
        self.service = loop.Service(site, service_id, self.relay, Starter(), Log())

    def submit(self, *words):
        assert main(["submit", FILE, *words]) == 0

    def put(self, number=None, signed=None):
        """Replace an experiment at the relay, or the index."""
        self.relay._set(relay_queue.INDEX if number is None else f"{relay_queue.PREFIX}experiment:{number}", signed)

    def set_policy(self, **values):
        policy.write(self.folder.policy, msgspec.structs.replace(policy.read(self.folder.policy), **values))

    def poll(self, others="waiting"):
        """The site's state in each experiment, as the organiser reads it."""
        for seat in ("paris", "berlin", "lyon"):
            self.relay.announce(seat, seat)
            self.relay.put_states(seat, dict.fromkeys(range(1, 10), relay_queue.SiteState(others)))
        for _ in range(3):
            self.service.poll_once()
        return " ".join(one.state for _, one in sorted(self.relay.sites([SITE])[1].get(SITE, {}).items()))


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    return CLINICS[0].write(tmp_path_factory.mktemp("site"))


@pytest.fixture
def study(root, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    client = functools.partial(fakeredis.FakeRedis, server=fakeredis.FakeServer())
    monkeypatch.setattr(relay_queue, "make_client", lambda url, access: client())
    monkeypatch.setattr(relay_queue, "PRESENCE_TTL_S", 3600.0)
    monkeypatch.setattr(study_folder, "update_relay_users", lambda *given: None)
    monkeypatch.setattr(study_folder, "has_rules", lambda *given: True)
    monkeypatch.setattr(relay_queue.RelayQueue, "rules", lambda relay: "")
    monkeypatch.setattr(organiser, "SAVE_TIMEOUT_S", 0.0)
    with contextlib.ExitStack() as stack:
        yield Study(stack, root)


def test_an_older_or_forged_list_of_experiments_is_ignored(study):
    study.submit()
    before_the_stop = study.relay.index()
    organiser.stop(FILE, 1)
    assert study.poll() == "stopped"

    # The operator may run any experiment again, but the stop stands whatever the relay says.
    index = study.queue.index()
    unstopped = msgspec.structs.replace(index, serial=index.serial + 1, stopped=())
    of_another_study = sign(msgspec.structs.replace(unstopped, study="other"), study.queue.signing_key())
    for signed in (before_the_stop, sign(unstopped, OTHER_KEY), of_another_study):
        study.put(signed=signed)
        study.folder.retry(1).touch()
        assert study.poll("accepted") == "stopped" and study.service.run is None


def test_only_the_organisers_experiment_runs_under_its_number(study):
    study.submit("--grid", "seed=1..5")
    first, second, third, *_ = study.queue.submissions()
    study.put(1, sign(first, OTHER_KEY))
    study.put(2, sign(msgspec.structs.replace(second, study="other"), study.queue.signing_key()))
    study.put(3, study.queue.signed(5))
    study.put(4, study.queue.signed(4).replace(b"seed: 4", b"seed: 9"))
    assert study.poll("accepted") == "declined declined declined declined running"

    job = study.service.run.process.job
    assert job.arguments[0] == "2" and "seed: 5" in study.folder.settings(5).read_text()


def test_an_experiment_expires_after_its_days_unless_it_has_begun(study, monkeypatch):
    for days in (1, 2, 3):
        study.submit("--days", str(days))
    assert study.poll("accepted") == "running accepted accepted"

    now = time.time
    monkeypatch.setattr(time, "time", lambda: now() + 2.5 * DAY_S)
    assert study.poll("accepted") == "running expired accepted"


def test_code_runs_only_after_its_approval_and_only_as_it_was_signed(study):
    for text in ("def classifier(): ...\n", "def classifier(): ... # changed\n", "def classifier(): ... # third\n"):
        Path("net.py").write_text(text)
        study.submit("--code", "net.py")
    first, _, third = study.queue.submissions()
    study.relay._set(f"{relay_queue.PREFIX}file:{third.code}:0", study.queue.file(first.code).read_bytes())
    assert study.poll() == "waiting waiting declined"

    assert main(["approve", str(study.folder.path), "1"]) == 0
    assert study.poll() == "accepted waiting declined"


def test_the_policy_reaches_the_queue_and_the_running_worker(study):
    study.set_policy(min_patients=17)
    study.submit()
    study.submit("--set", "bus.keep_result_h=100")
    study.submit("--set", "run.share_verdict=true")
    assert study.poll("accepted") == "running declined waiting"
    assert study.service.run.process.job.environment[service_terms.MIN_PATIENTS] == "17"

    study.set_policy(secure_sum=3)
    assert study.poll("accepted") == "declined declined declined" and study.service.run is None


def test_the_operator_approves_or_declines_each_experiment(study):
    study.set_policy(approve_each=True)
    study.submit("--grid", "seed=1..3")
    assert study.poll() == "waiting waiting waiting"
    assert main(["approve", str(study.folder.path), "2"]) == 0
    assert main(["approve", str(study.folder.path), "3", "--decline"]) == 0
    assert study.poll() == "waiting accepted declined"


def test_a_site_takes_the_seat_that_the_experiment_gives_it(study):
    study.submit("--set", f"peers.seats=[lyon, {SITE}, paris]")
    assert study.poll("accepted") == "running" and study.service.run.process.job.arguments[0] == "1"


def test_a_private_worker_gets_the_budget_of_the_policy(study):
    study.set_policy(epsilon=3, budget=5, send=(*policy.read(study.folder.policy).send, "result"))
    Path(FILE).write_text(STUDY.replace("name: mlp", "name: private") + "privacy: {epsilon: 2}")
    study.submit()
    assert study.poll("accepted") == "running"
    words = study.service.run.process.job.arguments
    overrides = [word for flag, word in zip(words, words[1:], strict=False) if flag == "--set"]
    privacy = degan.settings.load(words[words.index("--config") + 1], overrides).privacy
    assert (privacy.epsilon, privacy.budget) == (2, 5)


@pytest.mark.parametrize("too_many", [0, 1])
def test_statistics_follow_the_min_count_and_min_patients_of_the_policy(study, monkeypatch, too_many):
    whole, hub = CLINICS[0].whole, MemoryHub()
    counts = [len(set(whole.patients[whole.labels == label])) for label in range(3)]
    min_count = sorted(counts)[1]
    shown = len(set(whole.patients[[counts[label] >= min_count for label in whole.labels]]))
    study.set_policy(min_count=min_count, min_patients=shown + too_many)
    organiser.submit(FILE, Log(), kind="stats")
    assert study.poll("accepted") == "running"

    job = study.service.run.process.job
    for name, value in job.environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(connect, "RedisBus", lambda worker, incarnation, **more: hub.bus(worker, (), incarnation))
    assert importlib.import_module(f"{job.module}.__main__").main(job.arguments) == 0
    summary = statistics.decode(hub.marks[2]).summary
    if too_many:
        assert summary is None
    else:
        assert [one.is_suppressed for one in summary.classes] == [count < min_count for count in counts]
        assert summary.patients == shown
