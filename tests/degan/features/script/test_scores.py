"""The rows of `degan.score` against scikit-learn, their way through a file, and its bad input."""

import numpy as np
import pytest
import torch
from sklearn import metrics as sklearn

from degan.errors import UsageError
from degan.features.script import score_statistics
from degan.features.script.score_statistics import compute_scores
from degan.metrics import difference_intervals
from degan.storage.runs import metrics as table

RANDOM = torch.Generator().manual_seed(0)
LABELS = torch.tensor([0] * 30 + [1] * 8 + [2] * 22)
LOGITS = torch.randn(60, 3, generator=RANDOM) + torch.eye(3)[LABELS]
PATIENTS = [f"p{number}" for number in torch.randint(25, (60,), generator=RANDOM).tolist()]


def f1(outputs, targets):
    return sklearn.f1_score(targets, outputs.argmax(1), average="macro")


def test_the_values_are_those_of_scikit_learn():
    chances = LOGITS.double().softmax(1)
    found = compute_scores(LOGITS, LABELS, ["auroc", "accuracy", "loss", f1], PATIENTS)
    assert found.values == pytest.approx(
        {
            "auroc": sklearn.roc_auc_score(LABELS, chances, multi_class="ovr"),
            "accuracy": sklearn.accuracy_score(LABELS, LOGITS.argmax(1)),
            "loss": sklearn.log_loss(LABELS, chances),
            "f1": f1(LOGITS, LABELS),
        }
    )
    assert found.cost == -found.values["auroc"]
    assert found.metrics(is_test=True)[0].details == {"cases": 60, "patients": len(set(PATIENTS))}


@pytest.mark.slow
def test_an_object_of_torchmetrics_states_its_direction_and_keeps_its_state():
    from torchmetrics.classification import MulticlassHammingDistance

    metric = MulticlassHammingDistance(3, average="micro")
    metric.update(LOGITS[:5], LABELS[:5])
    before = metric.compute()
    found = compute_scores(LOGITS.numpy(), LABELS.numpy(), {"wrong": metric})
    assert found.cost == pytest.approx(sklearn.zero_one_loss(LABELS, LOGITS.argmax(1))) and metric.compute() == before


def test_nan_leaves_a_case_out_and_validation_ranks_nothing():
    found = compute_scores({"dice": [torch.tensor(0.5), float("nan"), 1]})
    (test,), (valid,) = found.metrics(is_test=True), found.metrics(is_test=False)
    assert (test.name, test.value, test.details["left_out"]) == ("dice↑*", 0.75, 1)
    assert valid.name == "validation dice↑~"


def test_a_field_of_the_record_tells_a_validation_from_a_metric_that_is_named_like_one():
    found = compute_scores({"dice": [1.0], "validation gap": [0.5]}, better={"validation gap": "lower"})
    names = [one.name for is_test in (True, False) for one in found.metrics(is_test)]
    assert [table.name_from_record({"metric": table.plain(name), **table.as_fields(name)}) for name in names] == names
    assert list(map(table.is_validation, names)) == [False, False, True, True]
    assert table.name_from_record({"metric": "validation dice", "better": "higher", "ranks": False}) == names[2]


@pytest.mark.costly
def test_the_accuracy_by_class_is_the_recall_of_scikit_learn(tmp_path):
    logits = torch.cat([LOGITS, torch.full((60, 1), -9.0)], dim=1)
    score_statistics.write(tmp_path / "scores", compute_scores(logits, LABELS, {"f1": f1, "error": "loss"}, PATIENTS))
    cases, accuracies = zip(*score_statistics.read(tmp_path / "scores").by_class, strict=True)
    assert cases == (30, 8, 22, 0) and accuracies[3] is None
    assert accuracies[:3] == pytest.approx(sklearn.recall_score(LABELS, LOGITS.argmax(1), average=None))
    # Neither a function nor the AUROC of one column says which class is predicted.
    assert (
        compute_scores(LOGITS, LABELS, f1).by_class == compute_scores(LOGITS[:, 0], LABELS == 0, "auroc").by_class == ()
    )


def test_the_order_of_the_cases_changes_no_pair():
    order = torch.randperm(60, generator=RANDOM)
    ids, values = torch.arange(60), LOGITS[:, 0]
    first = compute_scores({"mae": values}, patients=ids)
    second = compute_scores({"mae": values[order]}, patients=ids[order].tolist())
    assert first.identity == second.identity != compute_scores({"mae": values}, patients=ids + 1).identity
    assert np.array_equal(*(next(iter(one.statistics.values())).values for one in (first, second)))
    assert (
        compute_scores(LOGITS, LABELS, "loss").identity != compute_scores(LOGITS[order], LABELS[order], "loss").identity
    )


@pytest.mark.costly
def test_an_interval_is_the_same_after_the_way_through_a_file(tmp_path):
    found = [compute_scores(logits, LABELS, "auroc", PATIENTS) for logits in (LOGITS, LOGITS + torch.eye(3)[LABELS])]
    score_statistics.write(tmp_path / "rows", found[0])
    stored, first, second = (
        next(iter(one.statistics.values())) for one in (score_statistics.read(tmp_path / "rows"), *found)
    )
    interval = difference_intervals.bootstrap_difference_interval(stored, second, found[0].patients)
    assert (
        interval == difference_intervals.bootstrap_difference_interval(first, second, found[0].patients)
        and interval.low > 0
    )


@pytest.mark.parametrize(
    ("arguments", "named", "word"),
    [
        ([{"dice": 0.8}], {}, "not their mean"),
        ([{"dice": []}], {}, "at least one"),
        ([{"dice": torch.ones(4, 2)}], {}, "(4, 2)"),
        ([{"dice": [torch.ones(2), torch.ones(2)]}], {}, "torch.cat"),
        ([{"dice": ["a"]}], {}, "numbers"),
        ([{"quality": [1, 2]}], {}, "better="),
        ([{"dice": [1, 2]}], {"better": {"iou": "higher"}}, "iou"),
        ([{"dice": [1, 2]}], {"better": "higher"}, "better="),
        ([{"dice": [1, 2]}], {"patients": ["a"]}, "patients="),
        ([{"dice": [1, 2]}], {"patients": "ab"}, "patients="),
        ([{"dice": [1, 2]}], {"patients": [1, float("nan")]}, "patients="),
        ([LOGITS], {}, "targets"),
        ([LOGITS, LABELS], {}, "metrics="),
        ([LOGITS, LABELS[1:], "accuracy"], {}, "(59,)"),
        ([list(LOGITS.split(30)), list(LABELS.split(30)), "accuracy"], {}, "torch.cat"),
        ([LOGITS, LABELS + 1, "accuracy"], {}, "0 to 2"),
        ([LOGITS[:, 0], LABELS, "accuracy"], {}, "logits"),
        ([LOGITS, LABELS, "dice"], {}, "built-in"),
        ([LOGITS, LABELS, sklearn.recall_score], {}, "targets first"),
        ([LOGITS, LABELS, lambda outputs, targets: 1.0], {}, "no name"),
        ([LOGITS, LABELS, [f1, f1]], {}, "two metrics"),
    ],
)
def test_bad_input_is_one_line(arguments, named, word):
    with pytest.raises(UsageError) as caught:
        compute_scores(*arguments, **named)
    assert word in str(caught.value) and "\n" not in str(caught.value)


@pytest.mark.parametrize("shape", [(60,), (60, 1)])
def test_a_single_logit_is_that_of_class_1(shape):
    logits, labels = LOGITS[:, 2], (LABELS == 2).float()
    found = compute_scores(logits.reshape(shape), labels.reshape(shape), ["auroc", "accuracy", "loss"]).values
    expected = sklearn.roc_auc_score(labels, logits), sklearn.accuracy_score(labels, logits > 0)
    assert list(found.values()) == pytest.approx([*expected, sklearn.log_loss(labels, logits.double().sigmoid())])


def test_outputs_that_are_nan_or_probabilities_are_named(caplog):
    assert compute_scores(LOGITS.index_fill(0, torch.arange(20), torch.nan), LABELS, "loss").values["loss"] == np.inf
    compute_scores(LOGITS.softmax(1), LABELS, "loss")
    assert "NaN" in caplog.text and "probabilities" in caplog.text
