"""Custom metrics are those of the whole part, as scikit-learn and torchmetrics compute them, and change nothing."""

import copy
import math
import random

import numpy as np
import pytest
import torch
import torch.nn.functional as F
import torchmetrics
from sklearn.metrics import f1_score, r2_score, roc_auc_score
from torch import nn

from degan import user_code
from degan.errors import UsageError
from degan.metrics import whole_part
from degan.metrics.rows import BatchMean, PerCase, WholeSet
from degan.storage.runs.metrics import kind_of, plain
from tests.support.outputs import outputs_of
from tests.support.tasks import set_up


@pytest.fixture(autouse=True)
def no_code_afterwards():
    yield
    user_code.give({})


def table(count, seed=1, is_sorted=False):
    """One case in five is ill."""
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(count, 4, generator=generator)
    y = (x[:, :1] + torch.randn(count, 1, generator=generator) > 1.2).float()
    order = y[:, 0].argsort(stable=True) if is_sorted else torch.arange(count)
    return x[order], y[order]


def linear():
    layer = nn.Linear(4, 1)
    layer.weight.data, layer.bias.data = torch.tensor([[1.0, 0.3, 0.0, 0.0]]), torch.tensor([-0.8])
    return layer


def task(metrics, test, batch_size=8, model=linear, loss=F.binary_cross_entropy_with_logits, **settings):
    settings = {"data": {"name": "own", "batch_size": batch_size}, **settings}
    train = table(32, 0) if isinstance(test, tuple) else test[:1] * 4
    return set_up(settings, model=model, loss=loss, metrics=metrics, dataset={"train": train, "test": test})


def statistics(setup, for_interval=False):
    rows = setup.learner.measure(lambda network: setup.evaluator.rows(network, setup.evaluator.test, for_interval))
    return {plain(name): one for name, one in rows.statistics.items()}


def values(setup, for_interval=False):
    return {name: one.value for name, one in statistics(setup, for_interval).items()}


def of_outputs(outputs, targets):
    return {
        "f1": f1_score(targets, outputs > 0, zero_division=0),
        "auroc": roc_auc_score(targets, outputs) if 0 < targets.mean() < 1 else 0.5,
        "rmse": (outputs.sigmoid() - targets).square().mean().sqrt(),
        "errors": ((outputs > 0) != targets).sum(),
        "accuracy": ((outputs > 0) == targets).float().mean(),
    }


def of_batch(model, batch):
    return of_outputs(model(batch[0]), batch[1])


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize("batch_size", [1, 8])
@pytest.mark.parametrize("seed", range(6))
def test_a_rate_of_one_class_is_no_mean_over_a_part_whose_batches_have_one_class(seed, batch_size):
    def specificity(model, batch):
        is_healthy = batch[1] == 0
        return {"specificity": ((model(batch[0]) < 0) & is_healthy).sum() / is_healthy.sum().clamp(min=1)}

    x, y = torch.randn(64, 4, generator=torch.Generator().manual_seed(seed)), (torch.arange(64.0)[:, None] >= 56) * 1.0
    found = values(task(specificity, (x, y), batch_size))["specificity"]
    assert found == pytest.approx((linear()(x[:56]) < 0).float().mean().item())


@pytest.mark.slow
@pytest.mark.parametrize("for_interval", [False, True])
@pytest.mark.parametrize("metrics", [of_outputs, of_batch])
@pytest.mark.parametrize(("batch_size", "is_sorted"), [(1, True), (7, False), (7, True), (500, False)])
def test_a_metric_is_that_of_all_cases_whatever_the_batches_and_the_order(metrics, batch_size, is_sorted, for_interval):
    x, y = table(30)
    with torch.no_grad():
        expected = {name: float(value) for name, value in of_outputs(linear()(x), y).items()}
    setup = task(metrics, table(30, is_sorted=is_sorted), batch_size, run={"evaluate_every": 0})
    found = statistics(setup, for_interval)
    assert {name: found[name].value for name in expected} == pytest.approx(expected, rel=1e-5)
    if for_interval:
        assert [type(found[name]) for name in expected] == [WholeSet] * 4 + [PerCase]


@pytest.mark.slow
@pytest.mark.parametrize("metrics", [of_outputs, of_batch])
def test_the_model_sees_no_more_than_a_batch_also_when_the_cases_are_resampled(metrics):
    sizes = []

    class Counting(nn.Sequential):
        def forward(self, x):
            sizes.append(len(x))
            return super().forward(x)

    x, y = table(40)
    setup = task(metrics, (x, y), model=lambda: Counting(linear()), run={"evaluate_batch_size": 5, "evaluate_every": 0})
    sizes.clear()
    places = np.array([0, 0, 3, *range(10, 40)])
    auroc = setup.learner.measure(
        lambda network: setup.evaluator.rows(network, setup.evaluator.test, True).statistics["auroc↑"].on(places)
    )
    assert auroc == pytest.approx(roc_auc_score(y[places], linear()(x[places]).detach())) and max(sizes) == 5


def test_a_root_is_no_mean_over_cases_that_all_differ_in_size():
    def errors(outputs, targets):
        return {"mse": F.mse_loss(outputs, targets), "rmse": F.mse_loss(outputs, targets).sqrt()}

    found = statistics(task(errors, [table(size, seed=size) for size in range(3, 9)], batch_size=1))
    assert (type(found["mse"]), type(found["rmse"])) == (PerCase, BatchMean)


class Leaving(nn.Sequential):
    """Leaves a value behind in each pass, as the encoder of a VAE does."""

    def forward(self, x):
        self.penalty = x.square().mean()
        return super().forward(x)


def with_attribute(model, batch):
    return model(batch[0]).mean() + model.penalty.sqrt()


def with_hook(model, batch):
    seen = []
    with model[0].register_forward_hook(lambda layer, inputs, outputs: seen.append(inputs[0])):
        model(batch[0])
    return seen[0].std()


def with_copy(model, batch):
    pruned = copy.deepcopy(model)
    pruned[0].weight.data[0, 0] = 0
    return (model(batch[0]) - pruned(batch[0])).std()


def with_other_weights(model, batch):
    before = model(batch[0])
    model[0].weight.data *= 2
    after = model(batch[0])
    model[0].weight.data /= 2
    return (after - before).std()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "figure"),
    [(Leaving, with_attribute), *((nn.Sequential, one) for one in (with_hook, with_copy, with_other_weights))],
)
def test_kept_outputs_never_stand_for_a_pass_that_would_differ(kind, figure):
    test = table(300)
    setup = task(lambda model, batch: {"loss": figure(model, batch)}, test, 64, lambda: kind(linear()))
    with torch.no_grad():
        assert values(setup)["loss"] == pytest.approx(float(figure(kind(linear()), test)), rel=1e-5)


@pytest.mark.slow
def test_a_function_of_outputs_gets_all_rows_once():
    sizes = []
    setup = task(lambda outputs, targets: sizes.append(len(targets)) or {"r2": r2_score(targets, outputs)}, table(50))
    sizes.clear()
    values(setup)
    assert sizes == [50]


@pytest.mark.slow
def test_a_loss_with_class_weights_is_that_of_all_cases():
    x, y = table(30, is_sorted=True)
    loss, y = nn.CrossEntropyLoss(torch.tensor([1.0, 9.0])), y[:, 0].long()
    parts = {"model": lambda: nn.Linear(4, 2), "loss": loss, "dataset": {"train": (x, y), "test": (x, y)}}
    setup = set_up(**parts)
    assert values(setup)["loss"] == pytest.approx(float(loss(outputs_of(setup.learner, x), y)))


def stateful():
    metric = torchmetrics.AUROC("binary")

    def metrics(outputs, targets):
        metric.update(outputs, targets.long())
        return {"auroc": metric.compute()}

    return metrics


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        stateful,
        lambda: torchmetrics.AUROC("binary"),
        lambda: torchmetrics.MetricCollection({"auroc": torchmetrics.AUROC("binary")}),
        lambda: roc_auc_score,
    ],
)
def test_the_objects_of_other_libraries_work_as_they_are(make):
    x, y = table(60, is_sorted=True)
    setup = task(make(), (x, y))
    setup.learner.modules["classifier"].weight.data[0, 0] = 0.1
    first = setup.learner.measure(setup.evaluator.evaluate)[0]
    assert first.value == pytest.approx(roc_auc_score(y, outputs_of(setup.learner, x)))
    assert kind_of(first.name).better == "higher" and first.details == {"cases": 60, "patients": 60}


@pytest.mark.slow
def test_what_a_lightning_module_computes_at_the_end_of_its_epoch_is_of_all_cases():
    class Module(nn.Module):
        better = {"largest": "higher"}

        def __init__(self):
            super().__init__()
            self.layer, self.auroc = linear(), torchmetrics.AUROC("binary")

        def training_step(self, batch, index):
            return F.binary_cross_entropy_with_logits(self.layer(batch[0]), batch[1])

        def validation_step(self, batch, index):
            self.auroc.update(self.layer(batch[0]), batch[1].long())
            self.log("largest", batch[0].max(), reduce_fx="max")

        def on_validation_epoch_end(self):
            self.log("auroc", self.auroc.compute())

    x, y = table(60, is_sorted=True)
    found = values(task(None, (x, y), model=Module, loss=None))
    assert (found["auroc"], found["largest"]) == pytest.approx((roc_auc_score(y, linear()(x).detach()), float(x.max())))


def scans(sides, without_lesion=()):
    generator = torch.Generator().manual_seed(3)
    images = [torch.randn(1, side, side, generator=generator) for side in sides]
    return [(image, (image > 0.5).float() * (number not in without_lesion)) for number, image in enumerate(images)]


def threshold():
    layer = nn.Conv2d(1, 1, 1)
    layer.weight.data.fill_(1), layer.bias.data.fill_(0)
    return layer


def dices(outputs, masks):
    found, masks = (outputs > 0).flatten(1), masks.flatten(1)
    return torch.where(masks.sum(1) > 0, 2 * (found * masks).sum(1) / (found.sum(1) + masks.sum(1)), torch.nan)


@pytest.mark.slow
@pytest.mark.parametrize("sides", [[6] * 9, range(5, 14)], ids=["equal", "unequal"])
@pytest.mark.parametrize(
    "metrics",
    [
        lambda model, batch: {"dice": dices(model(batch[0]), batch[1])},
        lambda model, batch: {"dice": dices(model(batch[0]), batch[1])[:, None].numpy()},
        lambda model, batch: {"dice": dices(model(batch[0]), batch[1]).nanmean()},
        lambda outputs, masks: {"dice": dices(outputs, masks).tolist()},
    ],
)
def test_a_case_whose_value_is_nan_is_left_out_and_counted(metrics, sides):
    test = scans(sides, without_lesion=(2, 3))
    expected = [float(dices(image[None], mask[None])) for image, mask in test]
    setup = task(metrics, test, batch_size=4, model=threshold)
    dice = setup.learner.measure(setup.evaluator.evaluate)[0]
    assert dice.value == pytest.approx(np.nanmean(expected)) and dice.details["left_out"] == 2
    np.testing.assert_allclose(statistics(setup, for_interval=True)["dice"].values, expected, rtol=1e-6)


def pooled_dice(model, batch):
    found = model(batch[0]) > 0
    return {"dice": 2 * (found * batch[1]).sum() / (found.sum() + batch[1].sum())}


@pytest.mark.slow
def test_a_set_that_does_not_fit_gives_a_mean_of_batches_and_says_so(monkeypatch, caplog):
    equal, unequal = scans([6] * 9, without_lesion=(2,)), scans(range(5, 14), without_lesion=(2,))
    expected = pooled_dice(lambda images: images, [torch.stack(column) for column in zip(*equal, strict=True)])
    assert values(task(pooled_dice, equal, 2, threshold))["dice"] == pytest.approx(float(expected["dice"]))
    assert "mean of batches" not in caplog.text

    assert isinstance(statistics(task(pooled_dice, unequal, 2, threshold))["dice"], BatchMean)
    assert "mean of batches" in caplog.text and "one value for each case" in caplog.text
    monkeypatch.setattr(whole_part, "_MEMORY_FRACTION", 0)
    setup = task(pooled_dice, equal, 2, threshold)
    assert setup.learner.measure(setup.evaluator.evaluate)[0].details["mean_of_batches"]


@pytest.mark.slow
def test_outputs_of_one_size_are_joined_although_the_inputs_differ():
    test = [(image, torch.tensor([float(n % 2)])) for n, (image, _) in enumerate(scans(range(5, 17)))]
    setup = task(roc_auc_score, test, 4, lambda: nn.Sequential(threshold(), nn.AdaptiveAvgPool2d(1), nn.Flatten()))
    expected = roc_auc_score([float(target) for _, target in test], [float(image.mean()) for image, _ in test])
    assert values(setup)["roc_auc_score"] == pytest.approx(expected)


@pytest.mark.slow
def test_values_of_single_cases_are_not_kept_as_rows(monkeypatch):
    monkeypatch.setattr(whole_part, "SMALL_BYTES", 0)
    monkeypatch.setattr(whole_part, "_MEMORY_FRACTION", 0)
    test, sizes = scans([6] * 40), []

    def metrics(outputs, masks):
        sizes.append(len(masks))
        return {"dice": dices(outputs, masks).mean()}

    found = statistics(task(metrics, test, 4, threshold))["dice"]
    assert found.value == pytest.approx(np.mean([float(dices(image[None], mask[None])) for image, mask in test]))
    assert isinstance(found, PerCase) and max(sizes) == 4


@pytest.mark.slow
def test_the_error_of_a_metric_is_its_own():
    def metrics(model, batch):
        np.asarray(model(batch[0]))
        raise RuntimeError("no comparable pair")

    with pytest.raises(UsageError, match="no comparable pair"):
        task(metrics, table(20))


@pytest.mark.slow
def test_a_metric_that_fails_on_a_batch_gets_all_cases():
    def metrics(model, batch):
        return {"sensitivity": float((model(batch[0])[batch[1] > 0] > 0).sum()) / int(batch[1].sum())}

    x, y = table(300, is_sorted=True)
    expected = (linear()(x)[y > 0] > 0).float().mean()
    assert values(task(metrics, (x, y), 4), True)["sensitivity"] == pytest.approx(float(expected))


def test_a_model_with_metrics_needs_no_loss_on_test_data():
    def loss(model, batch):
        assert model.training
        return model(batch[0]).mean()

    assert values(task(lambda outputs, targets: {"mae": outputs.abs().mean()}, table(20), loss=loss)).keys() == {"mae"}


@pytest.mark.slow
def test_user_code_changes_no_weight_no_buffer_and_no_random_stream():
    own = np.random.default_rng(0)

    def metrics(model, batch):
        model.train()
        model(batch[0] + 100)
        model[1].weight.data += 1
        model[1].bias = nn.Parameter(torch.ones(1))
        model[0].running_var = torch.full((4,), 7.0)
        return {"loss": torch.rand(()) + np.random.rand() + random.random() + own.random()}

    setup = task(metrics, table(20), model=lambda: nn.Sequential(nn.BatchNorm1d(4), linear()))
    network = setup.learner.modules["classifier"]

    def state():
        streams = torch.get_rng_state().tolist(), np.random.get_state()[1].tolist(), random.getstate()
        tensors = {name: one.tolist() for name, one in network.state_dict().items()}
        return tensors, streams, copy.deepcopy(own.bit_generator.state), network.training

    before = state()
    first = values(setup)
    assert state() == before and values(setup) == first and math.isfinite(first["loss"])
    assert network[1].bias.data_ptr() == setup.learner.modules["classifier"][1].bias.data_ptr()


@pytest.mark.slow
@pytest.mark.parametrize(("name", "better"), [("val_loss", "lower"), ("f1_score", "higher"), ("C-index", "higher")])
def test_a_well_known_name_has_a_direction(name, better):
    setup = task(lambda outputs, targets: {name: 0.5}, table(20))
    assert kind_of(setup.learner.measure(setup.evaluator.evaluate)[0].name).better == better
