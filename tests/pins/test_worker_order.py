"""The order of a worker's first and last steps, as others can see it (`tests.pins.trace`)."""

import functools
import io
import textwrap
import threading

import pytest
from safetensors.torch import save_file

import degan.settings
from degan import user_code
from degan.core.job.process.origin import ProcessContext
from degan.core.job.process.signals import Signals, ThreadSignals
from degan.core.runtime import connect
from degan.settings.private_defaults import ROUNDS
from degan.storage.runs.lines import read_lines
from degan.worker import __main__ as program
from tests.pins.golden_text import assert_pinned
from tests.pins.trace import Trace
from tests.support import clinics
from tests.support.fleets import in_threads
from tests.support.memory_bus import MemoryBus, still_hub
from tests.support.pretrained import RANDOM, random_resnet
from tests.wiring import plain, test_script

pytestmark = pytest.mark.slow

SEATS = ("oslo", "berlin", "paris")
RELAY = "rediss://localhost:1"
FEDERATED = {"name": "federated", "local_steps": 1, "fraction": 1, "deadline": plain.DEADLINE}
RUN = {"steps": 2, "evaluate_every": 1, "checkpoint_every": 1, "baseline": False, "record": True}
SHARED = {"baseline": True, "share_verdict": True, "share_curves": True, "share_classes": True}
# Whether these are sent depends on the heartbeat, or on which worker is faster.
TIMED_KINDS = {"metrics", "progress", "curves", "class_metrics", "want", "goodbye"}


class Sites:
    """Workers as threads on a bus in memory, each with its own run folder."""

    def __init__(self, root, patch):
        self.root, self.trace = root, Trace(root, patch)
        self.signals = [Signals() for _ in SEATS]
        hub = still_hub()
        patch.setenv("DEGAN_LEDGER", str(root / "home/ledger"))
        patch.setattr(connect, "RedisBus", lambda worker, peers, incarnation, **_: hub.bus(worker, peers, incarnation))

        def latest_incarnation(bus, peer):
            """As at a Redis, the incarnation that has posted last, also after its lease."""
            return next((name for worker, name, _ in reversed(list(bus._hub.boards)) if worker == peer), "")

        patch.setattr(MemoryBus, "latest_incarnation", latest_incarnation)

    def settings(self, count=2, is_study=True, run=(), **blocks):
        values = {
            "name": "order",
            "device": "cpu",
            "peers": {"relay": RELAY, "seats": list(SEATS[:count]) if is_study else count},
            "security": {"study": "study-1"} if is_study else {},
            "connect_timeout_s": 100,
            "data": clinics.data_of(self.root / "data", clinics.CLINICS[:count]),
            "classifier": {"name": "logistic", "image_size": clinics.SIDE},
            "optimiser": {"algorithm": "sgd", "lr": 0.1},
            "mode": FEDERATED,
            "run": RUN | dict(run),
        }
        return degan.settings.build({key: value for key, value in (values | blocks).items() if value is not None})

    def work(self, settings, worker, *options):
        self.trace.begin(worker)
        origin = ProcessContext(signals=ThreadSignals(self.signals[worker]), stream=io.StringIO(), settings=settings)
        arguments = [str(worker), "--config", "unread.yaml", "--out", str(self.root / SEATS[worker]), *options]
        self.trace.note(f"exit {program.main(arguments, origin)}")
        # For the report of a failed test.
        print(origin.stream.getvalue())

    def run(self, settings, *options):
        in_threads([functools.partial(self.work, settings, worker, *options) for worker in range(settings.places)])

    def assert_pinned(self, name, workers=None):
        lines = []
        for worker in workers or sorted(self.trace.steps):
            (record,) = self.root.glob(f"*/w{worker}/sent.jsonl")
            kinds = sorted({line["kind"] for line in read_lines(record)} - TIMED_KINDS)
            steps = [step.replace(" ", "~") for step in [*self.trace.steps[worker], f"recorded {' '.join(kinds)}"]]
            wrapped = textwrap.wrap(", ".join(steps), 118, break_long_words=False, break_on_hyphens=False)
            lines += [f"worker {worker}", *(f"  {line.replace('~', ' ')}" for line in wrapped)]
        assert_pinned(f"order_{name}", lines)


@pytest.fixture
def sites(tmp_path, monkeypatch):
    user_code.give({})
    yield Sites(tmp_path, monkeypatch)
    user_code.give({})


def test_a_plain_run(sites):
    sites.run(sites.settings(is_study=False, mode={"name": "partial_exchange", "slack": 0}))
    sites.assert_pinned("plain")


def test_a_verdict(sites):
    sites.run(sites.settings(is_study=False, run={"baseline": True, "personal": True}))
    sites.assert_pinned("verdict")


def test_a_study_with_a_cross_test_and_a_test_site(sites):
    sites.run(sites.settings(3, run=SHARED | {"cross_test": True, "test_sites": ["paris"]}))
    sites.assert_pinned("study")


def test_a_finished_site_that_starts_again(sites):
    settings = sites.settings(bus={"begin_with": 2})
    sites.run(settings)
    sites.trace.steps.clear()
    in_threads([functools.partial(sites.work, settings, 1, "--resume", "latest")])
    sites.assert_pinned("again")


def test_a_site_that_evaluates_a_given_model(sites):
    save_file(plain.network().state_dict(), sites.root / "given.safetensors")
    user_code.give({"classifier": plain.network})
    model = {
        "classifier": {"name": "own", "image_size": clinics.SIDE},
        "init_from": str(sites.root / "given.safetensors"),
    }
    sites.run(sites.settings(run={"evaluate_only": True, "test_sites": ["oslo", "berlin"]}, **model))
    sites.assert_pinned("evaluating")


def test_a_private_run(sites, tmp_path_factory, monkeypatch):
    random_resnet(cache := tmp_path_factory.mktemp("cache"), below="layer4")
    monkeypatch.setenv("DEGAN_CACHE", str(cache))
    monkeypatch.setitem(ROUNDS, "classifier", 2)
    blocks = {
        "data": clinics.data_of(sites.root / "private", clinics.CLINICS[:2], ("train", "test")),
        "classifier": {"name": "private", "features": RANDOM, "image_size": clinics.SIDE},
        "privacy": {"epsilon": 7, "tick_s": 0},
    }
    sites.run(sites.settings(run={"evaluate_every": 0}, mode=None, optimiser=None, **blocks))
    sites.assert_pinned("private")


def test_a_secure_sum(sites):
    sites.run(sites.settings(3, privacy={"secure_sum": "all"}))
    sites.assert_pinned("secure_sum")


def test_a_script(sites, tmp_path_factory, monkeypatch):
    # Outside of the script's folder, which a run without peers copies here.
    monkeypatch.setenv("DEGAN_LEDGER", str(tmp_path_factory.mktemp("ledger")))
    overrides = [f"peers={{relay: '{RELAY}', seats: [oslo, berlin]}}", "security.study=study-1"]
    test_script.run_sites(sites.root, [*overrides, "run.share_verdict=true", "run.record=true"], sites.trace.begin)
    for worker, steps in sites.trace.steps.items():
        sites.trace.read_events(worker)
        # These sites share a run folder, whose files the faster one writes.
        steps[:] = [step for step in steps if step not in ("write shards.json", "write experiment.yaml")]
    sites.assert_pinned("script")


def test_a_stopped_site(sites):
    def on_step(step):
        if step == "write w1/checkpoints/000001":
            sites.signals[1].is_leaving = True
        if step.startswith("exit"):
            sites.signals[0].is_leaving = True

    sites.trace.on_step = on_step
    sites.run(sites.settings(run=SHARED | {"steps": 1000, "cross_test": True}))
    sites.assert_pinned("stopped", [1])


def test_a_failing_site(sites):
    broken = threading.local()

    def fail(module, inputs):
        if getattr(broken, "is_set", False):
            raise RuntimeError("broken")

    def classifier():
        network = plain.network()
        network.register_forward_pre_hook(fail)
        return network

    def on_step(step):
        if step == "write w1/checkpoints/000001":
            broken.is_set = True
        if step.startswith("exit"):
            sites.signals[0].is_leaving = True

    user_code.give({"classifier": classifier})
    sites.trace.on_step = on_step
    sites.run(sites.settings(run=SHARED | {"steps": 1000}, classifier={"name": "own", "image_size": clinics.SIDE}))
    sites.assert_pinned("failing", [1])
