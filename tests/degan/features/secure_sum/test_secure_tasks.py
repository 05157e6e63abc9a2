"""The secure sum with a script, with the pretrained classifier, in the arena, and at a site's check."""

from pathlib import Path

import numpy as np
import pytest
import torch

import degan
from degan.features.arena.conditions import Conditions, Range
from degan.storage.runs.lines import read_object
from degan.training.learner.total import Total
from launch.__main__ import main
from tests.degan.features.arena import test_world as arena
from tests.degan.features.script.scripts import assert_equal
from tests.degan.features.script.test_workers import sites  # noqa: F401
from tests.degan.features.secure_sum.test_secure_rounds import secure
from tests.degan.features.study.test_join import make, started, study  # noqa: F401
from tests.degan.test_pretrained_classifier import cache, experiment, images  # noqa: F401
from tests.support.federations import Fleet, stream
from tests.support.federations import experiment as gan
from tests.support.fleets import memory_buses
from tests.support.learner_views import model_of
from tests.support.pretrained import random_resnet


@pytest.mark.costly
def test_scripts_get_the_weighted_mean_and_draw_secret_batches(sites):  # noqa: F811
    drawn = "if epoch == 0: print('drawn', torch.rand(1).item(), np.random.rand(), random.random(), flush=True)"
    run = sites(3, "privacy.secure_sum=3", "run.record=true", before="torch.manual_seed(0)", inside=drawn)
    assert run.train() == [0, 0, 0]

    for name in ("0.weight", "1.running_var"):
        mean = sum(share * run.saved("end0", worker)[name] for worker, share in enumerate((20, 2, 1))) / 23
        torch.testing.assert_close(run.saved("top1", 1)[name], mean)
    assert_equal(run.saved("final", 2), run.saved("final", 0))
    assert run.saved("final")["1.num_batches_tracked"] == 12
    assert len({one.text.partition("drawn ")[2].split()[0] for one in run.started}) == 3
    assert '"result"' not in (run.run / "w1/sent.jsonl").read_text()


def test_a_worker_that_ends_within_a_round_keeps_the_shared_model_in_its_networks():
    """A script's next incarnation would give them to all as its initial weights."""
    fleet = Fleet(secure(gan(3, local_steps=1)), memory_buses(3))
    first = model_of(fleet.pairs[1])

    def live(worker, steps):
        fleet.modes[worker].begin([], {}, None)
        fleet.modes[worker].step(1, fleet_batches[worker], False)
        assert worker == 0 or not np.array_equal(model_of(fleet.pairs[worker]), first)

    fleet_batches = [stream(worker) for worker in range(3)]
    np.testing.assert_array_equal(model_of(fleet.run(1, live)[1]), first)


@pytest.mark.costly
def test_the_pretrained_classifier_is_the_same_from_masked_sums(images, cache, tmp_path):  # noqa: F811
    random_resnet(cache, below="m")
    settings = experiment(images, peers=3, run={"personal": True, "record": True})
    settings["data"]["split"]["groups"] = [[0], [1], [2]]
    plain = degan.train(settings | {"run": {}}, out=tmp_path / "plain", processes=False)
    masked = degan.train(settings | {"privacy": {"secure_sum": 3}}, out=tmp_path / "masked", processes=False)

    expected, first, second = (Total.read(home) for home in (plain.folder / "w0", *masked.folder.glob("w[01]")))
    np.testing.assert_allclose(first.values, expected.values, rtol=1e-14, atol=1e-28)
    torch.testing.assert_close(masked.network().head.weight, plain.network().head.weight)
    assert len(set(expected.terms.values()) & set(first.terms.values())) == 1 and first.terms != second.terms
    record = (masked.folder / "w1/sent.jsonl").read_text()
    assert '"masked_sums"' in record and '"sums"' not in record
    assert "blend 0.1" in read_object(masked.folder / "w1/verdict.json")["personal"]["validation"]


@pytest.mark.slow
def test_the_arena_ends_with_the_plain_weights_and_pays_for_the_opening():
    settings = arena.experiment({"name": "federated", "fraction": 1.0, "local_steps": 1}, steps=2)
    delayed = Conditions(delay=Range(100, 100))
    plain, masked = (arena.simulated(one, delayed) for one in (settings, secure(settings)))
    weights = [world.learner.parameters((0, world.learner.size)) for world in (plain, masked)]
    np.testing.assert_allclose(*weights, atol=1e-5)
    assert masked.workers[0].time_s > plain.workers[0].time_s


@pytest.mark.slow
def test_a_check_says_what_is_hidden_and_makes_the_identity_at_the_site(study, started, capsys):  # noqa: F811
    study.file.write_text(study.file.read_text() + "privacy: {secure_sum: all}\n")
    invitation = study.invite("hamburg")
    capsys.readouterr()
    main(["join", str(invitation), "--check", "--out", "site"])
    out = capsys.readouterr().out
    assert "No cryptographer" in out and "This site's identity is" in out and "losses of each round" not in out
    assert Path("site/keys/hamburg/identity.key").read_text() not in invitation.read_text()
