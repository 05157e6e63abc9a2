"""Test sites, the evaluation of a given model, and the matrix of lone models, with workers as threads."""

import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from sklearn.metrics import accuracy_score, roc_auc_score
from torch import nn

import degan
import degan.settings
from degan import user_code
from degan.assemble_outgoing import outgoing_of
from degan.core.job import setup
from degan.data import history
from degan.datasets import dataset
from degan.errors import DataError, RunError, SettingsError, UsageError
from degan.features.verdict import model_tests
from degan.storage.runs import folds
from degan.storage.runs.lines import read_lines

FEDERATED = {"name": "federated", "local_steps": 2, "fraction": 1}
RELAY = {"relay": "rediss://relay.example.org:6379", "seats": ["a", "b", "c", "d"]}


@pytest.fixture(autouse=True)
def no_code_afterwards():
    yield
    user_code.give({})


class Site(torch.utils.data.TensorDataset):
    """The root `SEED:COUNT` has the first samples of a seed's; a patient has two."""

    def __init__(self, root):
        seed, count = map(int, root.split(":"))
        inputs = np.random.default_rng(seed).normal(size=(count, 3))
        super().__init__(torch.tensor(inputs[:, :2]).float(), torch.tensor(inputs.sum(axis=1) > 0).long())
        self.who = np.arange(count) // 2


def classifier():
    return nn.Linear(2, 2)


def plain(roots, data=(), **blocks):
    own = {
        "name": "own",
        "root": roots,
        "split": {"kind": "own"},
        "batch_size": 4,
        "group_by": "who",
        "classes": [0, 1],
    }
    run = {"steps": 4, "evaluate_every": 1, "baseline": False, **blocks.pop("run", {})}
    more = {"peers": len(roots), "mode": FEDERATED, "optimiser": {"lr": 0.2}, "classifier": {"name": "own"}}
    return {"name": "across", "device": "cpu", "data": own | dict(data), "run": run, **more, **blocks}


def train(out, roots, resume=False, **blocks):
    parts = {"classifier": classifier, "data": lambda root: Site(root)}
    return degan.train(plain(roots, **blocks), **parts, out=out, resume=resume, processes=False).folder


def weights_in(folder):
    return sorted(folder.glob("[0-9]*/model.safetensors"))[-1]


def expected(file, inputs, labels):
    tensors = load_file(file)
    logits = inputs @ tensors["classifier.weight"].T + tensors["classifier.bias"]
    scores = {"accuracy": accuracy_score(labels, logits.argmax(1))}
    return pytest.approx(scores | {"auroc": roc_auc_score(labels, logits[:, 1] - logits[:, 0])})


def values_of(test):
    return {name: test.metrics[name].value for name in ("accuracy", "auroc")}


def samples_at(home, root, is_chosen):
    """A site's samples, chosen by the history of a worker and the sample's digest."""
    inputs, labels = Site(root).tensors
    record = history.load_for_worker(home)
    chosen = [is_chosen(record, history.short_hash(one.numpy().tobytes())) for one in inputs]
    return inputs[chosen], labels[chosen]


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    run = {"test_sites": [2], "cross_test": True, "record": True}
    return train(tmp_path_factory.mktemp("runs") / "study", ["1:80", "2:80", "3:30"], data={"validation": 0.2}, run=run)


@pytest.mark.costly
def test_a_test_site_changes_nothing_and_tests_the_final_model_on_all_its_data(study, tmp_path):
    without = train(tmp_path / "without", ["1:80", "2:80"], data={"validation": 0.2})
    final = weights_in(without / "w0/checkpoints")
    assert [weights_in(study / f"w{n}/checkpoints").read_bytes() for n in range(3)] == [final.read_bytes()] * 3
    assert (study / "w0/validation.json").read_text() == (without / "w0/validation.json").read_text()

    joint = model_tests.read(study / "w2")[0]
    assert (joint.model, joint.step, joint.cases, joint.patients, joint.seen) == ("joint", 4, 30, 15, 0)
    assert values_of(joint) == expected(final, *Site("3:30").tensors)
    assert {line["kind"] for line in read_lines(study / "w2/sent.jsonl")} == {"hello", "lease", "finished"}


@pytest.mark.slow
def test_each_lone_model_is_tested_at_every_site(study):
    found = model_tests.build_matrix({str(n): model_tests.read(study / f"w{n}") for n in range(3)})
    assert (found.owners, found.sites, found.conflicts, len(found.cells)) == (["0", "1"], ["0", "1", "2"], [], 6)
    for (owner, site), test in found.cells.items():
        root = ["1:80", "2:80", "3:30"][int(site)]
        cases = samples_at(study / f"w{site}", root, lambda record, digest: digest not in record.used)
        assert values_of(test) == expected(weights_in(study / f"w{owner}/alone"), *cases)
    assert "lone_model" in {line["kind"] for line in read_lines(study / "w0/sent.jsonl")}


@pytest.mark.costly
def test_a_lone_model_stays_without_consent_and_copies_of_training_data_are_not_tested(tmp_path):
    settings = {"test_sites": [2], "cross_test": True, "share_lone_model": False, "record": True}
    mode = {"name": "gossip", "graph": {"kind": "ring"}}
    run = train(tmp_path / "run", ["1:40", "2:40", "1:60"], run=settings, mode=mode)
    assert [[one.owner for one in model_tests.read(run / f"w{n}")] for n in range(3)] == [["", "0"], ["", "1"], [""]]
    assert "lone_model" not in {line["kind"] for line in read_lines(run / "w0/sent.jsonl")}
    assert [(one.cases, one.seen) for one in model_tests.read(run / "w2")] == [(24, 36)]


@pytest.mark.slow
def test_a_given_model_is_tested_on_the_patients_that_it_has_not_seen(study, tmp_path):
    # A bare file in an export's form; the first site has 20 new samples.
    tensors = load_file(final := weights_in(study / "w0/checkpoints"))
    save_file(
        {name.removeprefix("classifier."): one for name, one in tensors.items()}, file := tmp_path / "m.safetensors"
    )
    only = {"evaluate_only": True, "test_sites": [1]}
    run = train(study.parent / "given", ["1:100", "4:10"], init_from=str(file), run=only)
    (first,), (second,) = (model_tests.read(run / f"w{n}") for n in range(2))
    assert (first.model, first.cases, first.seen, second.cases, second.seen) == ("given", 28, 72, 10, 0)
    assert first.weights == model_tests.read(study / "w2")[0].weights
    cases = samples_at(study / "w0", "1:100", lambda record, digest: digest not in record.used)
    assert values_of(first) == expected(final, *cases)


def read_for(init_from, out, root="1:80", site=Site, run=(), **data):
    user_code.give({"classifier": classifier, "dataset": lambda root: site(root)})
    settings = degan.settings.build(
        plain([root], data, init_from=str(init_from), run=dict(run or {"evaluate_only": True}))
    )
    return dataset(settings.of_run(Path(out)).at_site(0).data)


@pytest.mark.slow
def test_a_site_without_a_record_of_the_model_refuses(study, tmp_path):
    file = shutil.copy(weights_in(study / "w0/checkpoints"), tmp_path)
    with pytest.raises(DataError, match=r"init_from: .*data\.earlier_runs.*run\.test_sites"):
        read_for(file, tmp_path / "run")
    assert len(read_for(file, tmp_path / "run", earlier_runs=[str(study)]).read("test")) == 8

    # Any listed run may have contributed to a model that none of them has.
    save_file({"weight": torch.ones(2, 2), "bias": torch.ones(2)}, file)
    assert len(read_for(file, tmp_path / "run", earlier_runs=[str(study)]).read("test")) == 8
    outside = {"evaluate_only": True, "test_sites": [0]}
    assert len(read_for(file, tmp_path / "run", run=outside, earlier_runs=[str(study)]).read("test")) == 80


@pytest.mark.slow
def test_samples_that_cannot_be_recognised_are_not_taken_for_new_ones(study, tmp_path):
    class Scaled(Site):
        def __getitem__(self, index):
            return 2 * self.tensors[0][index], self.tensors[1][index]

    class Flipped(Site):
        def __getitem__(self, index):
            return self.tensors[0][index] * (-1 if torch.rand(()) < 0.07 else 1), self.tensors[1][index]

    for site in (Scaled, Flipped):
        with pytest.raises(DataError, match=r"run\.test_sites"):
            read_for(study, tmp_path / "run", site=site)


@pytest.mark.slow
def test_a_new_sample_of_a_trained_patient_is_left_out(study, tmp_path):
    def one_patient_more(root):
        site = Site(root)
        site.who[80:90] = np.arange(10)
        return site

    used = history.load_for_worker(study / "w0").used
    is_used = [history.short_hash(one.numpy().tobytes()) in used for one in Site("1:20").tensors[0][::2]]
    assert len(read_for(study, tmp_path / "run", "1:90", one_patient_more).read("test")) == 8 + is_used.count(False)


@pytest.mark.slow
def test_the_folds_of_a_warm_start_leave_out_what_it_was_trained_on(study, tmp_path):
    whole = [read_for(study, tmp_path / "run", "1:100", run={"steps": 1}, folds=2, fold=fold) for fold in range(2)]
    assert [len(one.read("test")) for one in whole] == [14, 14] and whole[0].in_folds == 28


@pytest.mark.slow
def test_a_model_that_does_not_fit_exactly_is_refused(study, tmp_path):
    only = {"evaluate_only": True, "test_sites": [0]}
    save_file({"weight": torch.ones(2, 2)}, file := tmp_path / "partial.safetensors")
    for named, blocks in (
        ("init_from: .*bias", {"init_from": str(file)}),
        (r"data\.classes", {"data": {"classes": [1, 0]}}),
    ):
        with pytest.raises((RunError, UsageError), match=named):
            train(tmp_path / "run", ["5:20"], **{"init_from": str(study), "run": only, **blocks})


@pytest.mark.slow
def test_a_bare_file_is_checked_against_the_settings_of_its_run(study, tmp_path):
    file = shutil.copy(weights_in(study / "w0/checkpoints"), tmp_path)
    with pytest.raises((RunError, UsageError), match=r"data\.window"):
        data = {"window": [-5, 5], "earlier_runs": [str(study)]}
        train(tmp_path / "run", ["1:80"], data=data, init_from=file, run={"evaluate_only": True})


@pytest.mark.costly
def test_a_grid_over_folds_gives_the_accuracy_of_the_pooled_predictions(tmp_path):
    runs, right = [], 0
    for fold in range(2):
        run = train(tmp_path / str(fold), ["1:42"], data={"folds": 2, "fold": fold}, mode={"name": "local"})
        cases = samples_at(run / "w0", "1:42", lambda record, digest: digest not in record.used)
        right += len(cases[1]) * expected(weights_in(run / "w0/checkpoints"), *cases).expected["accuracy"]
        lines = {line["metric"]: line for line in read_lines(run / "metrics.jsonl")}
        runs.append(folds.FoldRun(degan.settings.load(run, is_start=False), {"0": lines}))
    row = next(one for one in folds.combine(runs).rows if one.metric == "accuracy")
    assert (row.cases, row.is_complete, row.mean) == (42, True, pytest.approx(right / 42))

    # More data would change the folds, but a resumed run keeps the part of each sample.
    before = history.load_for_worker(run / "w0")
    train(run, ["1:61"], resume=True, data={"folds": 2, "fold": 1}, mode={"name": "local"}, run={"steps": 5})
    assert set(before.entries) < set(history.load_for_worker(run / "w0").entries)


def of_study(run, **blocks):
    return degan.settings.build(plain("there", peers=RELAY, security={"study": "s"}, run=run, **blocks))


def test_named_test_sites_come_last_and_send_no_weights():
    settings = of_study({"test_sites": ["b"], "cross_test": True})
    assert (settings.seats, settings.workers, settings.places) == (["a", "c", "d", "b"], 3, 4)
    assert degan.settings.changed(settings, peers=4).test_workers == [3]
    sent = [{kind.names[0] for kind in outgoing_of(settings.at_site(worker)).kinds} for worker in (0, 3)]
    assert {"result", "validation", "lone_model"} <= sent[0] - sent[1] and {"tests", "report"} <= sent[1]
    secure = of_study({"test_sites": ["b"]}, privacy={"secure_sum": 3})
    assert not any(outgoing_of(secure.at_site(3)).sends(kind) for kind in ("tests", "metrics", "masked"))


def test_the_settings_for_the_sites_name_no_model_but_a_worker_needs_one():
    given = of_study({"evaluate_only": True}, init_from="model.safetensors")
    for_sites = degan.settings.changed(given, init_from=None)
    with pytest.raises(SettingsError, match=r"^run\.evaluate_only: .*init_from"):
        setup.read(dataset, for_sites.at_site(0))


@pytest.mark.parametrize(
    ("run", "blocks", "named"),
    [
        ({"test_sites": ["e"]}, {}, "'e'"),
        ({"test_sites": ["d", 3]}, {}, "twice"),
        ({"test_sites": [1]}, {}, r"\[3\]"),
        ({"test_sites": ["a", "b", "c", "d"]}, {}, "run.evaluate_only"),
        ({"test_sites": ["d"]}, {"data": {"split": {"kind": "iid"}}}, "data.split"),
        ({"test_sites": ["d"]}, {"mode": {"name": "local"}}, "Local"),
        ({"test_sites": ["d"]}, {"keep_local": ["last_layer"]}, "keep_local"),
        ({"test_sites": ["d"]}, {"classifier": None, "model": {"name": "mlp"}}, "GAN"),
        ({"evaluate_only": True}, {"init_from": "m", "privacy": {"secure_sum": 3}}, "privacy.secure_sum"),
        ({"cross_test": True}, {"privacy": {"secure_sum": 3}}, "privacy.secure_sum"),
        ({"cross_test": True}, {"mode": {"name": "gossip", "noise": {"kind": "gaussian", "std": 1}}}, "mode.noise"),
        ({"cross_test": True}, {"bus": {"keep_result_h": 0}}, "bus.keep_result_h"),
    ],
)
def test_settings_that_would_mislead_or_leak_are_refused(run, blocks, named):
    with pytest.raises(SettingsError, match=rf"^run\.{next(iter(run))}: .*{named}"):
        of_study(run, **blocks)
