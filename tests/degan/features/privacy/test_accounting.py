"""The account of an experiment: its figures, what it does not know, and the line of a start."""

import json
import math
import re
from itertools import count
from typing import get_args, get_type_hints

import pytest
import torch

import degan.settings
from degan.assemble import program_of
from degan.features.privacy.gaussian import delta_of, epsilon_of
from degan.features.privacy.gossip import start
from degan.features.privacy.gossip.accountant import account
from degan.features.privacy.gossip.exposure import TimeLimit
from degan.features.privacy.gossip.hook import GuaranteeHook
from degan.features.privacy.gossip.text import line
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import Resnet
from degan.training.build import build
from degan.worker.__main__ import main as worker
from tests.support.loops import Live
from tests.support.pretrained import RANDOM, random_resnet

GAUSSIAN = {"kind": "gaussian", "std": 0.5, "clip": 0.1}


def experiment(noise=GAUSSIAN, workers=6, steps=9, **more) -> Experiment:
    mode = {"name": "gossip", "graph": {"kind": "ring"}, "noise": noise} | more.pop("mode", {})
    given = {"classifier": {"name": "mlp"}} if "model" not in more else {}
    whole = {"name": "noisy", "peers": workers, "data": {"name": "digits"}, "mode": mode, "run": {"steps": steps}}
    return degan.settings.build(whole | given | more)


# --- figures ------------------------------------------------------------------------------------------


def test_all_others_together_see_one_gaussian_mechanism_a_step():
    """Two clipped updates are at most 2 clip apart, and nine steps have three times the signal of one."""
    found = account(experiment())
    assert found.epsilon == pytest.approx(epsilon_of(3 * 2 * 0.1 / 0.5, 1e-5))
    assert delta_of(3 * 2 * 0.1 / 0.5, found.epsilon) == pytest.approx(1e-5)
    once = account(experiment(optimiser={"algorithm": "sgd"}), every=9)
    assert once.epsilon == pytest.approx(epsilon_of(2 * 0.1 / 0.5, 1e-5))


@pytest.mark.parametrize("kind", ["gaussian", "muffliato", "anticorrelated", "zip"])
def test_the_named_std_gives_the_wanted_epsilon(kind):
    noise = GAUSSIAN | {"kind": kind} | ({"own_noise": True} if kind == "zip" else {})
    for epsilon, std in account(experiment(noise)).std_for.items():
        assert account(experiment(noise | {"std": std})).epsilon == pytest.approx(epsilon)


@pytest.mark.slow
@pytest.mark.costly(in_ci=3)
@pytest.mark.parametrize("graph", [{"kind": "ring"}, {"kind": "regular", "degree": 3}, {"kind": "complete"}], ids=str)
@pytest.mark.parametrize("kind", ["gaussian", "muffliato", "anticorrelated", "zip"])
def test_a_worker_sees_no_more_than_two_and_two_no_more_than_all(graph, kind):
    noise = GAUSSIAN | {"kind": kind} | ({"own_noise": True} if kind == "zip" else {})
    mode = {"graph": graph, "dropout": {"rate": 0.3}} | ({"averaging_rounds": 3} if kind == "muffliato" else {})
    found = account(experiment(noise, mode=mode), coalition=2)
    assert 0 < found.worst.epsilon <= found.coalition.epsilon * (1 + 1e-6)
    assert found.coalition.epsilon <= found.epsilon * (1 + 1e-6)
    assert found.worst.epsilon == found.epsilons.max()


def test_the_mean_by_distance():
    found = account(experiment(workers=5))
    assert list(found.by_distance) == [1, 2]
    near, far = found.epsilons[0, [1, 4]], found.epsilons[0, [2, 3]]
    assert found.by_distance[1] == pytest.approx((near.mean(), near.max()))
    assert found.by_distance[2] == pytest.approx((far.mean(), far.max()))
    assert far.max() < near.min()


# --- what is not known --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("noise", "more", "reason"),
    [
        (GAUSSIAN | {"clip": 0.0}, {}, "mode.noise.clip is 0"),
        (GAUSSIAN | {"seed": 1}, {}, "mode.noise.seed is set"),
        (GAUSSIAN, {"classifier": {"name": "resnet", "norm": "batch"}}, "BatchNorm"),
        (GAUSSIAN, {"model": {"name": "mlp"}, "regularisation": {"spectral_norm": True}}, "spectral norm"),
    ],
)
def test_what_takes_the_guarantee_away(noise, more, reason):
    found = account(experiment(noise, **more))
    assert math.isinf(found.epsilon) and found.std_for == {}
    assert line(found).startswith("the noise guarantees nothing: ") and reason in line(found)


def networks():
    """Every network for images that the settings know, with every kind of normalisation."""
    kinds = get_type_hints(Experiment)
    for block in ("model", "classifier"):
        for kind in set(get_args(kinds[block])) - {type(None)}:
            name = kind.__struct_config__.tag
            for norm in ({"norm": "group"}, {"norm": "batch"}) if kind is Resnet else ({},):
                # The last three are refused with noise.
                if name not in ("matrix_factorisation", "own", "task", "pretrained", "private", "script"):
                    yield block, {"name": name} | norm


@pytest.mark.slow
@pytest.mark.costly(in_ci=4)
@pytest.mark.parametrize(("block", "network"), sorted(networks(), key=str), ids=str)
def test_every_network_with_running_statistics_is_named(block, network, tmp_path, monkeypatch):
    if network["name"] == "projected":
        monkeypatch.setenv("DEGAN_CACHE", str(tmp_path))
        random_resnet(tmp_path)
        network = network | {"features": RANDOM}
    settings = experiment(**{block: network})
    size = settings.image_size
    has_statistics = build(settings, (1, size, size), 10, 0, torch.device("cpu")).statistics().size > 0
    assert ("BatchNorm" in line(account(settings))) == has_statistics


def test_local_tensors_carry_a_sample_into_later_steps():
    with pytest.raises(degan.settings.UsageError, match="keep_local"):
        account(experiment(optimiser={"algorithm": "sgd"}, keep_local=["classifier.head"]), every=3)


def test_own_networks_may_have_running_statistics():
    assert "own networks may have BatchNorm layers" in line(account(experiment(model={"name": "own"})))


@pytest.mark.parametrize(
    ("mode", "why"),
    [
        ({"graph": {"kind": "regular", "dynamic": True}}, "the graph changes"),
        ({"slack": 2}, "with slack"),
        ({"codec": "float16"}, "the codec float16"),
    ],
)
def test_the_guarantee_stays_where_the_figures_of_pairs_are_unknown(mode, why):
    found = account(experiment(mode=mode))
    assert found.epsilon == account(experiment()).epsilon
    assert found.pairs is None and why in found.why and why in line(found)


def test_zip_on_a_graph_that_changes_has_no_bound():
    """Its noises depend on the degrees of the round."""
    noise = GAUSSIAN | {"kind": "zip", "own_noise": True}
    found = account(experiment(noise, mode={"graph": {"kind": "erdos_renyi", "dynamic": True}}))
    assert math.isinf(found.epsilon) and found.pairs is None


# --- at the start of a run ----------------------------------------------------------------------------


def test_a_run_without_noise_logs_nothing():
    lines = []
    assert start.log_guarantee(experiment({"kind": "none"}), lines.append) is None
    assert start.log_guarantee(degan.settings.load("smoke"), lines.append) is None
    assert lines == []


def test_a_start_waits_for_the_guarantee_and_not_for_the_pairs(monkeypatch):
    """The clock of this test ticks once for each look."""
    monkeypatch.setattr(
        "degan.features.privacy.gossip.accountant.TimeLimit", lambda wait_s: TimeLimit(wait_s, count().__next__)
    )
    lines = []
    assert start.log_guarantee(experiment(), lines.append, wait_s=100)["worst"] is not None
    assert start.log_guarantee(experiment(), lines.append, wait_s=3)["pairs"] is None
    own = experiment(GAUSSIAN | {"kind": "zip", "own_noise": True})
    assert start.log_guarantee(own, lines.append, wait_s=3) is None
    found = [re.findall(r"worst single worker|that takes long|guarantee takes long", line) for line in lines]
    assert found == [["worst single worker"], ["that takes long"], ["guarantee takes long"]]


def test_a_dry_run_logs_the_account(tmp_path, capsys):
    file = tmp_path / "noisy.yaml"
    file.write_text(degan.settings.dump(experiment()))
    assert worker(["3", "--config", str(file), "--dry-run", "--out", str(tmp_path / "run")]) == 0
    assert line(account(experiment())) in capsys.readouterr().err
    assert not (tmp_path / "run").exists()


def keep_account(live: Live) -> dict:
    """Give a loop the hook as it is once its worker has logged the account; returns the account's record."""
    hook = GuaranteeHook(program_of)
    live.hooks, hook._record = (hook,), account(experiment()).as_record()
    return hook._record


def test_a_run_keeps_the_account_for_its_report(tmp_path, monkeypatch):
    live = Live(tmp_path, monkeypatch, steps=1)
    record = keep_account(live)
    live.run()
    assert json.loads((tmp_path / "privacy.json").read_text()) == json.loads(json.dumps(record))
    other = Live(tmp_path / "other", monkeypatch, steps=1)
    other.run()
    assert not (tmp_path / "other" / "privacy.json").exists()
