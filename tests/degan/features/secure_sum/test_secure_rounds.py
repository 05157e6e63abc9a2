"""Secure rounds of workers in threads: the models of plain rounds, and nothing of one site on the wire."""

import threading

import msgspec
import numpy as np
import pytest

import degan
import degan.settings
from degan.algorithms import OnRounds
from degan.assemble_outgoing import outgoing_of
from degan.cli import record, report
from degan.errors import UsageError
from degan.features.secure_sum.member import SecureMember
from degan.features.study.disclosure import disclosure
from degan.settings.schema.privacy import Privacy
from degan.storage.runs.lines import read_lines
from peers.chaos.attacks import Attack
from peers.membership.lease import LeaseKeeper
from peers.wire.header import decode_header
from tests.degan.library.teams import Team, settings_of
from tests.support.federations import Fleet, assert_same_model, experiment
from tests.support.fleets import HANG_S, memory_buses
from tests.support.learner_views import model_of

pytestmark = pytest.mark.slow

RUN = {"steps": 2, "log_every": 1, "evaluate_every": 0, "snapshot_every": 0, "record": True}


def secure(settings, least=3):
    return msgspec.structs.replace(settings, privacy=Privacy(secure_sum=least))


def plain(mode="federated", **more):
    values = {"name": "secure", "peers": 3, "data": {"name": "digits", "batch_size": 8}, "run": RUN}
    values |= {"classifier": {"name": "logistic", "image_size": 8}, "mode": {"name": mode, "local_steps": 1}}
    return values | {"privacy": {"secure_sum": "all"}} | more


@pytest.mark.parametrize("name", ["fedavg", "fedprox", "fednova", "fedadam", "diloco", "slowmo"])
def test_an_algorithm_ends_with_the_weights_of_plain_rounds(name):
    settings = settings_of(name, steps=3, local_steps=2, fraction=1.0)
    expected, found = Team(settings).run().weights, Team(secure(settings)).run().weights
    np.testing.assert_allclose(found, expected, atol=1e-6)


@pytest.mark.costly
def test_a_gan_with_local_discriminators_has_the_plain_generator_and_the_mean_of_the_counters():
    more = {"keep_local": ["discriminator"]}
    settings = experiment(3, "dcgan", {"algorithm": "sgd"}, more=more, local_steps=4, stragglers={"fraction": 0.34})
    expected, found = (Fleet(one, memory_buses(3)).run(2) for one in (settings, secure(settings)))
    assert_same_model(found)
    np.testing.assert_allclose(model_of(found[0]), model_of(expected[0]), atol=1e-5)

    def batches(pairs):
        return {count for pair in pairs for name, count in pair.state(["generator"])[1].items() if "batches" in name}

    # Two workers take four steps in a round, and one takes two.
    assert batches(found) == {6} and batches(expected) <= {4, 8}


def test_initial_weights_that_differ_in_their_last_bits_void_no_round():
    fleet = Fleet(secure(experiment(3, local_steps=1)), memory_buses(3))
    whole = 0, fleet.pairs[1].size
    fleet.pairs[1].load_parameters(whole, np.nextafter(fleet.pairs[1].parameters(whole), np.float32(9)))
    assert_same_model(fleet.run(1))
    assert fleet.stats[0]["void_rounds"] == 0


def test_a_site_out_of_range_declines_and_the_others_mask_again_without_training():
    settings = secure(experiment(4, local_steps=1))
    fleet = Fleet(settings, memory_buses(4), attacks={2: Attack("nan")})
    assert_same_model(fleet.run(2))
    assert fleet.stats[0]["answered"] == 3 and fleet.stats[0]["void_rounds"] == 0
    assert fleet.drawn == [[1, 1]] * 4 and "0: round 2: a new attempt without worker 2" in fleet.lines

    def kinds(worker):
        entries = fleet.buses[0]._hub.streams[worker, f"life-{worker}", 0].entries
        return [decode_header(header).k for _, header, _ in entries]

    assert kinds(2) == ["decline"] * 2 and kinds(1) == ["masked", "masked", "seed"] * 2


def test_a_site_that_declines_again_and_again_ends_with_the_cause():
    with pytest.raises(UsageError, match="not finite"):
        Fleet(
            secure(experiment(3, local_steps=1)), memory_buses(3), attacks=dict.fromkeys(range(3), Attack("nan"))
        ).run(3)


def test_without_its_lease_a_site_sends_no_seed_and_all_train_again(monkeypatch):
    fleet = Fleet(secure(experiment(3, local_steps=1)), memory_buses(3))
    lapsed, algorithm = fleet.modes[1].meeting.lease, fleet.modes[1].driver.algorithm
    monkeypatch.setattr(LeaseKeeper, "is_held", property(lambda lease: lease is not lapsed or algorithm.t > 1))
    assert_same_model(fleet.run(2))
    assert fleet.stats[0]["void_rounds"] == 1 and fleet.drawn == [[1, 1]] * 3
    assert "0: round 1: the seed of worker 1 is missing, so the sum stays closed" in fleet.lines


def test_a_sum_of_too_few_is_never_opened_and_their_updates_serve_the_next_round(monkeypatch):
    fleet = Fleet(secure(experiment(3, local_steps=1)), memory_buses(3))
    answer_attempts, masked = SecureMember._answer_attempts, SecureMember.masked
    has_masked = [threading.Event() for _ in range(3)]

    def noted(member, *arguments):
        has_masked[member._me].set()
        return masked(member, *arguments)

    def absent_at_first(member, start, cohort):
        if (member._me, start.round) != (2, 1):
            return answer_attempts(member, start, cohort)
        # The refusal voids the round at once, and a slower worker 1 would never take part in it.
        assert has_masked[1].wait(HANG_S)
        return False

    monkeypatch.setattr(SecureMember, "masked", noted)
    monkeypatch.setattr(SecureMember, "_answer_attempts", absent_at_first)
    assert_same_model(fleet.run(2))
    assert fleet.stats[0]["void_rounds"] == 1 and fleet.drawn == [[1, 0]] * 3
    sent = [decode_header(header) for _, header, _ in fleet.buses[0]._hub.streams[1, "life-1", 0].entries]
    assert [(one.k, one.r) for one in sent] == [("masked", 1), ("decline", 1), ("masked", 2), ("seed", 2)]


@pytest.mark.costly
def test_the_record_has_what_the_site_was_told_and_the_batches_are_secret(tmp_path, capsys):
    values = plain()
    runs = [degan.train(values, out=tmp_path / name, processes=False) for name in "ab"]
    assert len({(tmp_path / name / "w0/checkpoints/000002/model.safetensors").read_bytes() for name in "ab"}) == len(
        runs
    )
    lines = [line for path in tmp_path.glob("a/w*/sent.jsonl") for line in read_lines(path)]
    kinds = {line["kind"] for line in lines}
    assert kinds >= {"masked", "seed", "card"} and not kinds & {"result", "losses", "metrics", "histogram"}
    assert {f"  - {line['what']}" for line in lines} <= set(disclosure(outgoing_of(degan.settings.build(values))))

    assert record.main([str(tmp_path / "a")]) == report.main([str(tmp_path / "a")]) == 0
    for text in (capsys.readouterr().out, (tmp_path / "a/report.html").read_text(encoding="utf-8")):
        assert "No cryptographer" in text and "Here the identities of all 3 sites have the fingerprint" in text


class Median(OnRounds):
    def merge(self, shared, answers):
        return {"model": np.median([one["model"] for one in answers.values()], axis=0)}


class Picky(OnRounds):
    def choose(self, live):
        return live[:3]


class Swapping(OnRounds):
    swapped = "discriminator"


class HalfShared(OnRounds):
    def start(self):
        return {"generator": self.network("generator")}

    def answer(self, asked):
        self.load("generator", asked["generator"])
        self.train()
        return self.start()

    def merge(self, shared, answers):
        return {"generator": answers.mean("generator")}


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("algorithm", "named"), [(Median, "merge"), (Picky, "choose"), (Swapping, "swapped"), (HalfShared, "start")]
)
def test_an_algorithm_that_would_show_a_site_is_refused_before_the_workers_meet(algorithm, named, tmp_path):
    values = plain(classifier=None, model={"name": "mlp", "latent": 2, "hidden": 4, "image_size": 8})
    del values["mode"]
    with pytest.raises((UsageError, degan.RunError), match=rf"(?i){algorithm.__name__}\.{named} .*privacy\.secure_sum"):
        degan.train(values, algorithm=algorithm, out=tmp_path, processes=False)
    assert not list(tmp_path.glob("w*/sent.jsonl"))
