"""Streams and passes by the clock, from settings to checkpoints: equal to `diloco`, weighted by work, never waiting."""

import random
import shutil
import zlib

import numpy as np
import pytest
import yaml

import degan.settings
from degan.assemble_outgoing import outgoing_of
from degan.core.runtime.checkpoint_lag import checkpoint_lag, kept_checkpoints
from degan.core.runtime.partial_exchange.exchange_options import margin_warning
from degan.core.runtime.stand_in import StandIn
from degan.core.runtime.training import Training
from degan.errors import SettingsError
from degan.storage.runs.lines import read_lines
from peers.exchange.exchange import Exchange
from peers.exchange.options import Options
from peers.session.pass_clock import PassClock
from tests.degan.modes.test_all_reduce import CLASSIFIER, GAN, REDUCED, STEPS, assert_same, experiment, final
from tests.golden.runs import live

STREAM = {"name": "streaming_diloco", "local_steps": 2}
RUN = {"steps": STEPS, "evaluate_every": 0, "snapshot_every": 0, "evaluate_samples": 64}
ROUTES = pytest.mark.parametrize("route", [{}, REDUCED], ids=["direct", "all_reduce"])


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@ROUTES
@pytest.mark.parametrize("networks", [CLASSIFIER, GAN], ids=["classifier", "gan"])
def test_one_part_without_slack_equals_diloco(networks, route, tmp_path):
    common = {"local_steps": 2, "outer_lr": 0.6, "outer_momentum": 0.8, "codec": "raw"} | route
    live(experiment({"name": "diloco"} | common, networks, run=RUN), tmp_path / "rounds")
    live(experiment(STREAM | common | {"parts": 1, "slack": 0}, networks, run=RUN), tmp_path / "stream")
    for worker in range(3):
        rounds, stream = final(tmp_path / "rounds", worker), final(tmp_path / "stream", worker)
        assert rounds.keys() == stream.keys()
        for name in rounds:
            # Rounds average the running statistics each time, and a stream once: the same sum in another order.
            tolerance = 1e-5 if "running_" in name else 0
            np.testing.assert_allclose(stream[name], rounds[name], rtol=0, atol=tolerance, err_msg=name)


@pytest.mark.costly
@ROUTES
def test_all_workers_end_alike_and_a_resumed_run_too(route, tmp_path):
    settings = experiment(STREAM | route | {"parts": 2, "codec": "int8"}, GAN, run=RUN | {"checkpoint_every": 3})
    live(settings, tmp_path)
    end = final(tmp_path)
    for folder in tmp_path.glob(f"w*/checkpoints/{STEPS:06d}"):
        shutil.rmtree(folder)
    live(settings, tmp_path, resumes=True)
    for worker in range(3):
        assert_same(final(tmp_path, worker), end)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_a_stream_of_unequal_work_resumes_bitwise(seed, monkeypatch, tmp_path):
    choose = random.Random(seed).choice
    mode = {"name": "streaming_diloco", "local_time_s": 1.0, "outer_lr": 0.6, "outer_momentum": choose([0.0, 0.8])}
    mode |= {"parts": choose([2, 3]), "slack": seed // 2, "codec": choose(["raw", "int8"])}
    settings = experiment(mode | (REDUCED if seed % 2 else {}), peers=2, run=RUN | {"checkpoint_every": 3})

    def data_for(self, time_s):
        """The steps of a pass follow from the weights, so they vary, and a resumed run repeats them."""
        return self.data(1 + zlib.crc32(self.learner.parameters((0, self.size)).tobytes()) % 4)

    monkeypatch.setattr(Training, "_data_for", data_for)
    live(settings, tmp_path)
    end = final(tmp_path)
    for folder in tmp_path.glob(f"w*/checkpoints/{STEPS:06d}"):
        shutil.rmtree(folder)
    live(settings, tmp_path, resumes=True)
    for worker in range(2):
        assert_same(final(tmp_path, worker), end)


@pytest.fixture
def passes(monkeypatch):
    """By learner, the steps and the weights after its newest pass. A pass by the clock has 1, 3 or 5 steps."""
    found, steps_of = {}, {}
    train = Training.train

    def recording(self, *arguments):
        steps = train(self, *arguments)
        if steps and not isinstance(self.learner, StandIn):
            found[self.learner] = steps, self.learner.parameters((0, self.size)).copy()
        return steps

    left = [1, 3, 5]

    def data_for(self, time_s):
        if self not in steps_of:
            steps_of[self] = left.pop()
        return self.data(steps_of[self])

    monkeypatch.setattr(Training, "train", recording)
    monkeypatch.setattr(Training, "_data_for", data_for)
    return found


@pytest.mark.slow
@pytest.mark.costly(in_ci=3)
@pytest.mark.parametrize(
    "mode",
    [
        {"name": "partial_exchange", "parts": 1, "slack": 0},
        {"name": "partial_exchange", "parts": 1, "slack": 0} | REDUCED,
        {"name": "federated", "fraction": 1.0, "weighting": "work"},
        {"name": "federated", "fraction": 1.0, "weighting": "work"} | REDUCED,
        {"name": "fedprox", "fraction": 1.0, "weighting": "work"},
        {"name": "gossip", "graph": {"kind": "complete"}},
    ],
    ids=["stream", "reduced-stream", "rounds", "reduced-rounds", "library", "gossip"],
)
def test_in_a_pass_by_the_clock_a_worker_counts_by_its_work(mode, passes, tmp_path):
    live(experiment(mode | {"local_time_s": 1.0, "codec": "raw"}, run=RUN | {"steps": 2}), tmp_path)
    steps, trained = zip(*passes.values(), strict=True)
    assert sorted(steps) == [1, 3, 5]
    lines = [read_lines(tmp_path / f"w{worker}/stats.jsonl") for worker in range(3)]
    assert sorted(sum(line["local_steps"] for line in own) for own in lines) == [2, 6, 10]
    for line in (line for own in lines for line in own):
        assert {"training", "exchange"} <= line["spent_s"].keys() and "other" not in line["spent_s"]
    # The weights of gossip are those of its graph.
    expected = np.average(trained, axis=0, weights=None if mode["name"] == "gossip" else steps)
    for learner in passes:
        np.testing.assert_allclose(learner.parameters((0, learner.size)), expected, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(("patience", "barriers"), [(None, 1), (9, 3)])
def test_an_evaluation_is_a_barrier_only_for_early_stopping(patience, barriers, monkeypatch, tmp_path):
    completed, complete = [], Exchange.complete
    monkeypatch.setattr(Exchange, "complete", lambda self: (completed.append(self), complete(self)))
    run = {"steps": STEPS, "evaluate_every": 2, "snapshot_every": 0, "checkpoint_every": 0, "patience": patience}
    settings = experiment(STREAM, peers=2, run=run, data={"name": "digits", "batch_size": 4, "validation": 0.2})
    live(settings, tmp_path)
    assert len(completed) == 2 * barriers
    assert outgoing_of(settings).sends("validation") == bool(patience)
    assert {line["step"] for line in read_lines(tmp_path / "metrics.jsonl")} >= {2, 4, 6}


def test_workers_that_evaluate_apart_keep_a_common_checkpoint():
    run = {"steps": 99, "evaluate_every": 2, "snapshot_every": 0, "checkpoint_every": 2, "keep_checkpoints": 1}
    for data in ({}, {"validation": 0.2}):
        settings = experiment(STREAM | {"slack": 3}, run=run, data={"name": "digits"} | data)
        # While one worker saves pass 8, a peer has sent pass 5, and has saved pass 4.
        assert checkpoint_lag(settings) >= 4 and kept_checkpoints(settings) >= 3


@pytest.mark.parametrize(
    ("mode", "more", "named"),
    [
        ({"name": "partial_exchange", "local_time_s": 1, "exchange": "gradients"}, {}, "mode.exchange"),
        ({"name": "partial_exchange", "local_time_s": 1, "slack": None}, {}, "mode.slack"),
        ({"name": "partial_exchange", "local_time_s": 1, "parts": "auto"}, {}, "mode.parts"),
        (STREAM | {"exchange": "gradients"}, {}, "mode.exchange"),
        (STREAM | {"slack": None}, {}, "mode.slack"),
        (STREAM | {"codec": "rank2"}, {}, "mode.codec"),
        (STREAM, {"privacy": {"secure_sum": "all"}}, "mode.name"),
        ({"name": "diloco", "weighting": "work"}, {"privacy": {"secure_sum": "all"}}, "mode.weighting"),
    ],
)
def test_what_a_stream_or_weights_by_work_cannot_honour_is_refused(mode, more, named):
    with pytest.raises(SettingsError, match=named):
        experiment(mode, **more)


@pytest.mark.parametrize(
    ("mode", "is_sent"),
    [
        (STREAM, True),
        ({"name": "partial_exchange", "local_time_s": 1}, True),
        ({"name": "diloco", "weighting": "work"}, True),
        ({"name": "diloco", "local_time_s": 1}, False),
        ({"name": "gossip", "local_time_s": 1}, False),
    ],
)
def test_the_work_is_listed_where_it_leaves_a_site(mode, is_sent):
    assert outgoing_of(experiment(mode)).sends("work") == is_sent


@pytest.mark.parametrize("name", ["partial_exchange", "gossip", "choco"])
def test_the_time_of_a_pass_is_agreed_on_and_stored_only_if_it_is_set(name):
    without, timed = experiment({"name": name}), experiment({"name": name, "local_time_s": 2.5})
    assert degan.settings.agreed(timed) == degan.settings.agreed(without) | {"mode.local_time_s": 2.5}
    assert "mode.local_time_s" not in degan.settings.agreed(without)
    assert degan.settings.build(yaml.safe_load(degan.settings.dump(timed))).mode == timed.mode


def test_another_mode_does_not_take_over_the_time_of_a_round(tmp_path):
    (file := tmp_path / "rounds.yaml").write_text(
        degan.settings.dump(experiment({"name": "federated", "local_time_s": 9}))
    )
    assert (
        degan.settings.load(file, ["mode={name: federated, local_time_s: 9}", "mode.name=gossip"]).mode.local_time_s
        is None
    )


def test_a_custom_algorithm_may_have_the_name_of_the_mode(tmp_path):
    source = "from degan.algorithms import OnRounds\n\nclass StreamingDiloco(OnRounds):\n    beta: float = 0.5\n"
    (code := tmp_path / "mine.py").write_text(source)
    mode = degan.settings.load("smoke", ["mode={name: streaming_diloco, beta: 0.25}"], code=str(code)).mode
    assert mode.is_own and mode.beta == 0.25


@pytest.mark.parametrize(("line", "streams"), [("local_time_s: float = 2.0", False), ("local_time_s = 2.0", True)])
def test_a_custom_algorithm_that_declares_the_time_of_a_pass_stays_no_stream(line, streams, tmp_path):
    source = f"from degan.algorithms import OnAll\n\nclass Mine(OnAll):\n    {line}\n\n    def step(self):\n"
    (code := tmp_path / "mine.py").write_text(f"{source}        self.model = self.agree(self.model)\n")
    mode = degan.settings.load("smoke", ["mode={name: mine}"], code=str(code)).mode
    assert (mode.local_time_s, mode.traits.streams) == (2.0, streams)


def test_a_margin_below_the_lease_is_warned_of():
    assert "bus.lease_s" in margin_warning(Options(margin_s=5.0, slack=2, lease_s=30.0), 10)
    assert not margin_warning(Options(margin_s=5.2, slack=2, lease_s=30.0), 10) and not margin_warning(Options(), 10)


# --- the clock ------------------------------------------------------------------------------------


def test_overshoot_and_exchange_are_taken_from_the_next_pass_and_waiting_is_not():
    random, clock = np.random.default_rng(1), PassClock(10.0)
    now_s = waited_s = 0.0
    for step in range(1, 101):
        now_s += clock.begin(step, now_s, waited_s, []) + random.uniform(0, 4)
        clock.end(now_s)
        wait_s = random.uniform(0, 30) if step % 7 == 0 else 0.0
        now_s, waited_s = now_s + wait_s, waited_s + wait_s
    assert 1000 <= now_s - waited_s <= 1004


def test_a_pause_of_all_workers_shortens_two_passes_at_most():
    clock, now_s, lengths_s = PassClock(10.0), 0.0, []
    for step in range(1, 6):
        lengths_s.append(clock.begin(step, now_s, 0.0, [(step - 1, now_s + 0.1)] if step != 2 else [(1, 10.1)]))
        clock.end(now_s := now_s + lengths_s[-1])
        now_s += 500 if step == 1 else 0
    assert lengths_s == [10, 5, 5, 10, 10]


@pytest.mark.parametrize("late_s", [3.0, 27.0])
def test_a_worker_that_is_behind_catches_up_with_its_peer(late_s):
    clock, now_s, latency_s, step_s = PassClock(10.0), late_s, 0.25, 0.5
    for step in range(1, 7):
        newest = int((now_s - latency_s) // 10)
        # A second peer has died long ago.
        peers = [(newest, 10 * newest + latency_s), (-5, -50.0)]
        clock.end(now_s := now_s + max(step_s, clock.begin(step, now_s, 0.0, peers)))
    assert now_s == 60 + latency_s
