"""The personal model and the named models of a run.

`Level` has one weight, which each batch raises by the site's slope. With slopes 1 and 9, ten rounds give a joint model
of 50, and the first site alone reaches 1 to 10.
"""

import itertools
import json

import msgspec
import numpy as np
import pytest
import torch
from sklearn.metrics import accuracy_score

import degan
import degan.settings
from degan import user_code
from degan.cli import evaluate
from degan.cli import export as export_command
from degan.data.base import ImageSource
from degan.data.shard import Shard
from degan.datasets import load
from degan.features.cellular.mixture_files import Mixture
from degan.features.study import outgoing as study_outgoing
from degan.features.verdict import model_advice, personal
from degan.features.verdict import records as verdict
from degan.metrics import comparison
from degan.metrics.rows import Cases, PerCase, Rows, WholeSet
from degan.storage.artifacts.rebuilding import load_settings
from degan.storage.runs.metrics import custom_name
from degan.storage.runs.values import Comparison
from launch.hosts import export
from tests.degan.reports.reading import text_of
from tests.degan.test_evidence import FEDERATED, SGD, Level, cases, closeness, rising, squared
from tests.golden.__main__ import FOLDERS
from tests.support.pictures import save


@pytest.fixture(autouse=True)
def _nothing_stays(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    yield
    user_code.give({})


def of_root(root, part):
    """A root is `SLOPE:VALID:TEST`."""
    target = dict(zip(("train", "valid", "test"), root.split(":"), strict=True)).get(part)
    return cases([float(target)] * 12) if target else None


def study(out, first, steps=10, metrics=squared, resume=False, **run):
    settings = {
        "peers": 2,
        "data": {"root": [first, "9:46:45"], "split": {"kind": "own"}, "batch_size": 2},
        "optimiser": SGD,
        "mode": FEDERATED,
        "run": {"steps": steps, "evaluate_every": 0, "personal": True, **run},
    }
    parts = {"model": Level, "loss": rising, "metrics": metrics, "data": of_root}
    return degan.train(settings, **parts, out=out, processes=False, resume=resume)


def level(run, model, worker=0):
    return pytest.approx(float(run.network(worker, model=model).level.detach()), abs=1e-3)


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize(
    ("valid", "chosen", "metrics"),
    [(4, "alone", squared), (50, "joint", closeness), (50.5, "fine-tuned", squared), (30, "blend", closeness)],
)
def test_the_personal_model_is_the_candidate_that_fits_the_validation_data(valid, chosen, metrics, tmp_path):
    run = study(tmp_path / "run", f"1:{valid}:7", metrics=metrics)
    found, lone, sign = verdict.read(run.folder / "w0"), min(valid, 10), 1 if metrics is squared else -1

    assert (level(run, "alone"), level(run, "joint"), level(run, "personal")) == (lone, 50, valid)
    assert (found.personal.chosen, found.personal.cases) == (chosen, 12)
    # The test part, at 7, would always prefer the lone model.
    tested = found.personal.gain.alone, found.personal.joint, found.personal.gain.together
    assert tested == pytest.approx([sign * (one - 7) ** 2 for one in (lone, 50, valid)], rel=1e-4)
    assert (found.elsewhere.alone, found.elsewhere.together) == pytest.approx(
        (sign * (45 - lone) ** 2, sign * 25), 1e-4
    )
    assert found.personal.of_joint.together == found.personal.joint
    page = text_of(run.folder)
    assert f"personal ({chosen})" in page and "worker 0, other sites" in page


@pytest.mark.costly
def test_without_validation_data_the_training_patients_decide_and_not_the_test(tmp_path):
    run = study(tmp_path / "a", "1::50")
    found = verdict.read(run.folder / "w0").personal
    assert level(run, "personal") == 10 and (found.decision, found.cross_validated) == ("decided", 12)


@pytest.mark.parametrize(("low", "is_named"), [(0.1, True), (-0.1, False)])
def test_the_advice_names_a_joint_model_that_beats_the_chosen_lone_one(low, is_named):
    same, joint = Comparison(160, 0.3, 0.3, 0, 0), Comparison(160, 0.3, 0.6, low, 0.5)
    found = verdict.Verdict(
        step=6, overall=joint, personal=verdict.Personal("alone", gain=same, of_joint=joint, decision="decided")
    )
    assert ("test data of porto" in model_advice.advice_text({"porto": found})) == is_named


def test_the_advice_does_not_count_unseen_classes_as_other_sites():
    gain, loss = Comparison(160, 0.3, 0.6, 0.1, 0.5), Comparison(160, 0.6, 0.3, -0.5, -0.1)
    base = {"step": 6, "overall": gain, "personal": verdict.Personal("alone", decision="decided")}
    unseen = {name: verdict.Verdict(**base, unseen=gain) for name in ("lyon", "oslo")}
    assert "has not seen, use the joint model" in model_advice.advice_text(unseen)

    text = model_advice.advice_text(unseen | {"porto": verdict.Verdict(**base, elsewhere=loss)})
    assert "other sites" in text and "use the joint model" not in text


@pytest.mark.slow
def test_a_personal_model_is_never_that_of_an_earlier_end_and_stays_on_its_host(tmp_path, capsys):
    run = study(tmp_path / "run", "1:50:7")
    with pytest.raises(degan.UsageError, match="--worker"):
        run.network(model="personal")
    assert not [path for path in export.choose(run.folder) if {"personal", "alone"} & set(path.parts)]
    shared = json.loads(msgspec.json.encode(verdict.read(run.folder / "w0").as_shared()))
    assert {kind for kind, value in study_outgoing.classify_report({"verdict": shared}) if value} == {"verdict"}
    assert "validation" not in shared["personal"]

    study(run.folder, "1:50:7", steps=12, resume=True, personal=False, baseline=False)
    for model in ("personal", "alone"):
        with pytest.raises(degan.UsageError, match="trained on since"):
            run.network(0, model=model)
    assert evaluate.main([str(run.folder), "--baseline", "--set", "run.personal=true"]) == 0
    assert (level(run, "joint"), level(run, "alone"), level(run, "personal")) == (60, 12, 60)

    capsys.readouterr()
    assert evaluate.main([str(run.folder), "--model", "alone", "--json"]) == 0
    lines = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [line["value"] for line in lines if line["metric"] == "mse"] == pytest.approx([25, 0])


@pytest.mark.costly
def test_a_classifiers_figures_are_those_of_its_stored_models(tmp_path):
    settings = {
        "peers": 2,
        "data": {
            "name": "gaussian-ring",
            "split": {"kind": "classes", "groups": [[0, 1, 2], [3, 4, 5, 6, 7]]},
            "validation": 0.1,
        },
        "classifier": {"name": "mlp"},
        "optimiser": {"lr": 0.01},
        "mode": FEDERATED | {"local_steps": 5},
        "run": {"steps": 4, "evaluate_every": 0, "snapshot_every": 0, "personal": True},
    }
    run = degan.train(settings, out=tmp_path / "run", processes=False)
    test, found = load(load_settings(run.folder).data, 4, "test"), verdict.read(run.folder / "w0")

    def accuracy(model, is_own):
        numbers = np.flatnonzero((test.labels < 3) == is_own)
        return accuracy_score(test.labels[numbers], run.network(0, model=model)(test.take(numbers)).argmax(1))

    own = found.personal.gain.alone, found.personal.joint, found.personal.gain.together
    assert own == pytest.approx([accuracy(model, True) for model in ("alone", "joint", "personal")])
    assert (found.unseen.alone, found.unseen.together) == pytest.approx((0, accuracy("joint", False)))


# --- the rule -------------------------------------------------------------------------------------


def source_of(labels):
    return ImageSource(np.zeros((len(labels), 1, 1, 1), np.uint8), labels, ["a", "b", "c"])


def rows_of(values, name="accuracy", statistic=PerCase):
    return Rows(Cases(source_of([0] * len(values)), np.arange(len(values))), {name: statistic(np.array(values, float))})


def test_a_worker_of_a_dealt_dataset_is_judged_on_its_own_mix_of_classes():
    settings = degan.settings.load("smoke", ["data.split={kind: dirichlet, alpha: 0.3}"])
    shard = Shard(source_of(np.repeat([0, 1, 2], 100)), np.r_[0:80, 100:120], 0, 0, 4)
    own = personal.own_cases(settings, shard, Cases(source_of(np.tile([0, 1, 2], 20)), np.arange(60)))
    assert np.bincount(own.labels, minlength=3).tolist() == [20, 5, 0]


def test_a_blend_keeps_counts_and_infinite_masks():
    first = {"weight": torch.tensor([1.0]), "count": torch.tensor(3), "mask": torch.tensor([-torch.inf])}
    blend = personal.blend(first, first | {"weight": torch.tensor([4.0]), "count": torch.tensor(9)})
    assert [one.item() for one in blend.values()] == [2.5, 3, -np.inf]


def test_a_metric_of_whole_sets_is_pooled_as_the_mean_of_the_sites():
    def median(values):
        return WholeSet(float(np.median(values)), lambda places: float(np.median(values[places])))

    random, name = np.random.default_rng(0), custom_name("median", "higher", True)
    values = [random.normal(centre, 1, count) for centre, count in ((0, 30), (100, 60), (np.nan, 9))]
    found = comparison.compare_pooled([(rows_of(one, name, median), rows_of(one + 2, name, median)) for one in values])
    assert found.samples == 90 and found.alone == pytest.approx((np.median(values[0]) + 2 * np.median(values[1])) / 3)
    assert found.low < 2 < found.high and found.outcome == "gain"


# --- the names in stored runs ---------------------------------------------------------------------


def same(first, second):
    return all(map(torch.equal, first.state_dict().values(), second.state_dict().values(), strict=True))


@pytest.mark.slow
def test_the_joint_model_of_a_cellular_run_is_its_mixture(tmp_path):
    cellular, local = FOLDERS / "cellular", FOLDERS / "local"
    (member,) = degan.load(cellular, name="joint").members
    assert same(member, Mixture.load(cellular).networks[0])
    assert same(degan.load(local, name="alone"), degan.load(local))
    assert export_command.main([str(cellular), "--model", "joint", "--out", str(tmp_path / "mixture.safetensors")]) == 0


@pytest.mark.parametrize(
    ("run", "name", "word"),
    [("federated", "student", "one_shot"), ("federated", "personal", "GAN"), ("local", "final", "joint, best")],
)
def test_a_model_that_a_run_lacks_is_refused_with_the_reason(run, name, word):
    with pytest.raises(degan.UsageError, match=word):
        degan.load(FOLDERS / run, name=name)


@pytest.mark.costly
def test_a_finished_run_is_not_judged_on_data_that_it_has_not_trained_on(tmp_path):
    def add(numbers):
        for site, label, number in itertools.product("ab", (0, 1), numbers):
            pixels = np.random.default_rng([ord(site), label, number]).integers(0, 256, (8, 8), dtype=np.uint8)
            save(tmp_path / site / str(label) / f"{number}.png", pixels)

    def train(resume):
        data = {"name": "folder", "root": [str(tmp_path / site) for site in "ab"], "split": {"kind": "own"}}
        settings = {"peers": 2, "data": data, "classifier": {"name": "logistic", "image_size": 8}, "mode": FEDERATED}
        degan.train(settings | {"run": {"steps": 1}}, out=tmp_path / "run", processes=False, resume=resume)
        files = "verdict.json", "checkpoints/000001/manifest.json", "alone/000001/manifest.json"
        return [(tmp_path / "run/w0" / name).read_bytes() for name in files]

    add(range(10))
    before = train(resume=False)
    add(range(10, 20))
    assert train(resume=True) == before
    assert "nothing was left to train" in (tmp_path / "run/w0/log.txt").read_text()
