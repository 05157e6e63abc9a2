"""The labels and the parts of a custom dataset: classes by name, the label's key, float labels, copies, warm starts."""

import dataclasses

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import Subset, TensorDataset

import degan
from degan import user_code
from degan.cli import export
from degan.data.custom import division
from degan.data.train_test import Past
from degan.datasets import dataset
from degan.errors import UsageError
from degan.settings.schema.data import Data
from degan.trained.saved import Saved
from tests.support import tasks

INPUTS = torch.randn(100, 4, generator=torch.Generator().manual_seed(0))
LABELS = torch.arange(100) % 2
OWN = {"name": "own", "batch_size": 8, "split": {"kind": "own"}}
BY_CLASS = {"name": "own", "batch_size": 8, "split": {"kind": "classes", "groups": [[0], [1]]}}


@pytest.fixture(autouse=True)
def nothing_stays():
    yield
    user_code.give({})


def listing(*classes, inputs=INPUTS):
    """A dataset whose first input is the length of its class's name."""
    labels = torch.arange(len(inputs)) % len(classes)
    lengths = torch.tensor([float(len(name)) for name in classes])[labels]
    found = TensorDataset(torch.cat([lengths[:, None], inputs[:, 1:]], dim=1), labels)
    found.classes = classes
    return found


def head():
    return nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 3))


def cross_entropy(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


def site(data, settings=None, loss=cross_entropy):
    return tasks.set_up({"peers": 2, "data": OWN} | (settings or {}), model=head, loss=loss, dataset=data)


def everything(source):
    return source.take(range(len(source)))


@pytest.mark.slow
def test_sites_that_list_other_classes_do_not_agree(caplog):
    first, second, third = (site(listing(*names)).facts for names in (("a", "bb"), ("bb", "ccc"), ("a", "bb")))
    assert first == third and first["data (classes)"] != second["data (classes)"]
    assert "data.classes: [bb, ccc]" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    "more",
    [{"settings": {"keep_local": ["last_layer"]}}, {"loss": lambda model, batch: model(batch[0]).square().mean()}],
    ids=["own head", "labels unread"],
)
def test_classes_that_no_shared_weight_depends_on_may_differ(more):
    assert site(listing("a", "bb"), **more).facts == site(listing("bb", "ccc"), **more).facts


@pytest.mark.slow
def test_declared_classes_give_the_loss_their_numbers():
    declared = {"data": OWN | {"classes": ["a", "bb", "ccc"], "label_map": {"xx": "bb"}}}
    first, second = site(listing("a", "bb"), declared), site(listing("ccc", "xx", "unknown"), declared)
    assert first.facts == second.facts and second.shard.source.class_names == ("a", "bb", "ccc")
    inputs, labels = everything(second.shard.source)
    assert torch.equal(labels, inputs[:, 0].long() - 1) and set(labels.tolist()) == {1, 2}
    assert sum(count for count, _ in second.found.left_out.values()) == 33


@pytest.mark.parametrize("role", ["model", "classifier"])
def test_a_test_part_that_lacks_a_class_keeps_the_numbers_of_the_training_part(role):
    user_code.give({role: head, "dataset": (listing("a", "bb", "ccc"), listing("bb", "ccc", inputs=-INPUTS))})
    test = dataset(Data(name="own")).read("test")
    inputs, labels = everything(test) if role == "model" else test.batch(range(100))
    assert torch.equal(labels, inputs[:, 0].long() - 1)

    user_code.give({role: head, "dataset": (listing("a", "bb"), listing("bb", "ccc"))})
    with pytest.raises(UsageError, match="different classes"):
        dataset(Data(name="own"))


def split_labels(columns, **data):
    settings = {"peers": 2, "data": BY_CLASS | data, "run": {"evaluate_every": 0}}
    setup = tasks.set_up(settings, loss=lambda model, batch: model(batch["x"]).mean(), dataset={"x": INPUTS, **columns})
    return setup.shard.next_batch().samples


@pytest.mark.parametrize("y", [INPUTS[:, 0], 1 - LABELS], ids=["float", "integer"])
def test_the_key_label_comes_before_other_usual_names(y, caplog):
    assert not split_labels({"y": y, "label": LABELS})["label"].any() and not caplog.text


def test_a_guessed_key_warns_and_the_setting_decides(caplog):
    assert not split_labels({"y": LABELS, "site": 1 - LABELS}, label_column="site")["site"].any() and not caplog.text
    assert not split_labels({"y": LABELS, "site": 1 - LABELS})["y"].any() and "data.label_column: y" in caplog.text
    with pytest.raises(UsageError, match="^data.label_column: .*x, y"):
        split_labels({"y": LABELS}, label_column="site")


def test_the_setting_chooses_the_label_of_a_classifier():
    user_code.give({"dataset": {"x": INPUTS, "fine_label": torch.arange(100) % 4, "coarse_label": LABELS}})
    with pytest.raises(UsageError, match="data.label_column: fine_label"):
        dataset(Data(name="own"))
    assert dataset(Data(name="own", label_column="coarse_label")).read("train").classes == ("0", "1")

    user_code.give({"dataset": (INPUTS, LABELS)})
    with pytest.raises(UsageError, match="^data.label_column"):
        dataset(Data(name="own", label_column="y"))


@pytest.mark.parametrize(
    ("loss", "labels", "outputs", "are_classes"),
    [
        (nn.CrossEntropyLoss(), LABELS.float(), 2, True),
        (cross_entropy, LABELS.double(), 2, True),
        (nn.CrossEntropyLoss(), F.one_hot(LABELS), 2, True),
        (nn.BCEWithLogitsLoss(), LABELS.float()[:, None], 1, False),
        (nn.MSELoss(), torch.arange(100.0)[:, None], 1, False),
    ],
)
def test_float_labels_are_classes_where_the_loss_needs_that(loss, labels, outputs, are_classes):
    user_code.give({"classifier": lambda: nn.Linear(4, outputs), "loss": loss, "dataset": (INPUTS, labels)})
    train = dataset(Data(name="own")).read("train")
    assert (train.sample_shape, train.classes) == (((4,), ("0", "1")) if are_classes else ((), ("all samples",)))


def test_a_dataset_without_a_root_is_refused(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    parts = {"train": (INPUTS[:70], LABELS[:70]), "test": (INPUTS[70:], LABELS[70:])}
    user_code.give({"dataset": lambda root, scale=1: parts[root]})
    with pytest.raises(UsageError, match=r"data\.root"):
        dataset(Data(name="own")).read("test")


@pytest.mark.slow
def test_tokens_reach_an_embedding_as_integers(tmp_path):
    def classifier():
        return nn.Sequential(nn.Embedding(5, 4), nn.Flatten(), nn.Linear(12, 5))

    tokens = torch.randint(0, 5, (200, 3), generator=torch.Generator().manual_seed(0))
    settings = {"peers": 1, "mode": {"name": "local"}, "optimiser": {"lr": 0.1}, "run": {"steps": 40}}
    run = degan.train(settings, classifier=classifier, data=(tokens, tokens[:, -1]), out=tmp_path, processes=False)
    assert torch.equal(run.network()(tokens).argmax(dim=1), tokens[:, -1])
    assert [line["value"] for line in run.metrics() if line["metric"] == "accuracy"][-1] == 1
    assert export.main([str(tmp_path), "--out", str(tmp_path / "model.pt2")]) == 0
    with pytest.raises(UsageError, match="int64"):
        run.network()(tokens / 2)


# --- the parts ------------------------------------------------------------------------------------


def rows_of(found, part):
    taken = everything(found.read(part))
    return {tuple(row) for row in (taken[0] if isinstance(taken, list) else taken).tolist()}


@pytest.mark.parametrize("role", ["model", "classifier"])
def test_copies_stay_in_one_part(role):
    user_code.give({role: head, "dataset": TensorDataset(INPUTS.repeat(3, 1), LABELS.repeat(3))})
    found = dataset(Data(name="own", validation=0.2))
    valid = dataclasses.replace(found, read=lambda _: found.valid)
    train, test, valid = rows_of(found, "train"), rows_of(found, "test"), rows_of(valid, "valid")
    assert (len(train), len(valid), len(test), len(train | valid | test)) == (72, 18, 10, 100)


@pytest.mark.parametrize("role", ["model", "classifier"])
def test_without_copies_the_tenth_is_the_released_one(role):
    user_code.give({role: head, "dataset": TensorDataset(INPUTS, LABELS)})
    tenth = INPUTS[np.random.default_rng(20251).permutation(100)[:10]]
    assert rows_of(dataset(Data(name="own")), "test") == set(map(tuple, tenth.tolist()))


def trained(role, data, out, steps=1, **more):
    """The data of a run, as a later command reads it."""
    settings = {"peers": 1, "mode": {"name": "local"}, "run": {"steps": steps, "evaluate_every": 0}} | more
    parts = {role: lambda: nn.Linear(4, 2), "loss": nn.CrossEntropyLoss()}
    degan.train(settings, **parts, data=data, out=out, resume=steps > 1, processes=False)
    user_code.give(parts | {"dataset": data})
    return dataset(Saved.load(out, None).settings.data)


@pytest.mark.costly
@pytest.mark.parametrize("role", ["model", "classifier"])
def test_a_warm_start_tests_on_nothing_that_was_trained_on(role, tmp_path):
    whole, start = TensorDataset(INPUTS, LABELS), {"init_from": str(tmp_path / "first")}
    seen = rows_of(trained(role, Subset(whole, range(80)), tmp_path / "first"), "train")
    for name, data in {
        "one": Subset(whole, range(99, 55, -1)),
        "two": (Subset(whole, range(50)), Subset(whole, range(50, 100))),
    }.items():
        test = rows_of(trained(role, data, tmp_path / name, **start), "test")
        assert len(test) >= 4 and not test & seen
        assert rows_of(trained(role, data, tmp_path / name, steps=2, **start), "test") == test


@pytest.mark.slow
@pytest.mark.parametrize("role", ["model", "classifier"])
def test_a_stored_run_with_copies_keeps_its_parts(role, tmp_path, monkeypatch):
    data = TensorDataset(INPUTS.repeat(2, 1), LABELS.repeat(2))
    with monkeypatch.context() as earlier:
        earlier.setattr(division, "past_of", lambda data: Past(None, None, [], is_unrecorded=True))
        before = trained(role, data, tmp_path)
    if role == "model":
        (tmp_path / "w0" / "samples.json").unlink()
    after = trained(role, data, tmp_path, steps=2)
    assert rows_of(before, "test") == rows_of(after, "test") and rows_of(after, "test") & rows_of(after, "train")
