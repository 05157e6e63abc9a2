"""A custom task on one worker: its steps against plain torch, its checkpoints, and its bad input."""

import collections
import copy
import functools

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from degan import user_code
from degan.errors import UsageError
from degan.metrics.metric import score
from degan.storage.artifacts.checkpoints import Checkpoints
from degan.storage.runs.metrics import kind_of, plain
from tests.support import tasks
from tests.support.outputs import outputs_of
from tests.support.tasks import DATA, INPUTS, TARGETS, set_up, train, weights

OPTIMISERS = {
    name: functools.partial(kind, lr=0.01)
    for name, kind in vars(torch.optim).items()
    if isinstance(kind, type) and name not in ("Optimizer", "SparseAdam", "Muon")
}
OPTIMISERS["LBFGS"] = functools.partial(torch.optim.LBFGS, lr=0.1, max_iter=3)


@pytest.fixture(autouse=True)
def no_code_afterwards():
    yield
    user_code.give({})


def plain_loop(setup, make, steps, loss=tasks.loss):
    network, shard = copy.deepcopy(setup.learner.modules["classifier"]), setup.shard.rewound()
    for parameter in network.parameters():
        parameter.data, parameter.grad = parameter.data.clone(), None
    optimiser = make(network.parameters())

    def closure(batch):
        optimiser.zero_grad()
        value = loss(network, batch)
        value.backward()
        return value.detach()

    for _ in range(steps):
        optimiser.step(functools.partial(closure, shard.next_batch().samples))
    return nn.utils.parameters_to_vector(network.parameters()).detach()


def saved_and_read(setup, folder, step=3):
    checkpoints = Checkpoints(folder / "checkpoints", keep=1)
    checkpoints.save(setup.checkpoint(step, ({}, {})))
    return checkpoints.load(step)


def measured(setup):
    return {plain(one.name): one.value for one in setup.learner.measure(setup.evaluator.evaluate)}


# --- optimisers -------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.costly(in_ci=3)
@pytest.mark.parametrize("name", OPTIMISERS)
def test_any_optimiser_gives_the_weights_of_the_plain_loop_also_across_a_checkpoint(name, tmp_path):
    first, resumed = (set_up(optimiser=OPTIMISERS[name]) for _ in range(2))
    expected = plain_loop(first, OPTIMISERS[name], 7)
    resumed.restore(saved_and_read(train(first, 3), tmp_path))
    assert torch.equal(weights(train(resumed, 4)), expected)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["AdamW", "Adagrad", "Rprop", "NAdam"])
def test_a_worker_that_joins_gets_the_state_of_the_optimiser(name):
    giver, taker = train(set_up(optimiser=OPTIMISERS[name]), 3), set_up(optimiser=OPTIMISERS[name])
    fresh = taker.learner.state()
    taker.learner.load(*giver.learner.state())
    taker.shard.load_state(giver.shard.state())
    assert torch.equal(weights(train(taker, 2)), weights(train(giver, 2)))

    taker.learner.load(*fresh)
    taker.shard = taker.shard.rewound()
    assert torch.equal(weights(train(taker, 5)), weights(giver))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("block", "make"),
    [
        ({"algorithm": "adamw"}, lambda p: torch.optim.AdamW(p, 0.01, (0.5, 0.999))),
        ({"algorithm": "adamw", "weight_decay": 0.5}, lambda p: torch.optim.AdamW(p, 0.01, (0.5, 0.999), 1e-8, 0.5)),
        ({"weight_decay": 0.5}, lambda p: torch.optim.Adam(p, 0.01, (0.5, 0.999), 1e-8, 0.5)),
        ({"algorithm": "sgd", "momentum": 0.9, "weight_decay": 0.1}, lambda p: torch.optim.SGD(p, 0.01, 0.9, 0, 0.1)),
        ({"algorithm": "sgd", "lr_scale": 0.5}, lambda p: torch.optim.SGD(p, 0.005)),
    ],
)
def test_the_optimisers_of_the_settings_are_those_of_torch(block, make, tmp_path):
    first, resumed = (set_up({"optimiser": {"lr": 0.01} | block}) for _ in range(2))
    expected = plain_loop(first, make, 7)
    resumed.restore(saved_and_read(train(first, 3), tmp_path))
    torch.testing.assert_close(weights(train(resumed, 4)), expected, rtol=1e-6, atol=1e-7)


@pytest.mark.slow
def test_a_schedule_scales_the_rate_of_each_group():
    def optimiser(model, share=1.0):
        groups = [{"params": model[0].parameters(), "lr": 0.02 * share}, {"params": model[2].parameters()}]
        return torch.optim.SGD(groups, lr=0.01 * share)

    scaled = set_up({"optimiser": {"lr_scale": 0.5}}, optimiser=optimiser)
    scaled.learner.scale_rates(0.5)
    expected = train(set_up(optimiser=functools.partial(optimiser, share=0.25)), 3)
    assert torch.equal(weights(train(scaled, 3)), weights(expected))


@pytest.mark.slow
def test_local_tensors_learn_by_the_custom_optimiser_and_their_state_is_not_sent():
    whole = set_up(optimiser=OPTIMISERS["AdamW"])
    local = set_up({"keep_local": ["model.2"]}, optimiser=OPTIMISERS["AdamW"])
    assert torch.equal(weights(train(local, 3)), weights(train(whole, 3)))
    assert local.learner.sizes["classifier.optimiser_state"] == 1 + 2 * (4 * 8 + 8) + 2


@pytest.mark.slow
def test_workers_that_share_a_learner_keep_their_own_optimiser_state():
    setup, expected = (train(set_up(optimiser=OPTIMISERS["RMSprop"]), 2) for _ in range(2))
    bring_back, position = setup.learner.stash_state(), setup.shard.state()
    setup.learner.reset_optimisers()
    train(setup, 2)
    bring_back()
    setup.shard.load_state(position)
    assert torch.equal(weights(train(setup, 2)), weights(train(expected, 2)))


@pytest.mark.slow
def test_sparse_adam_changes_only_the_rows_of_the_batch():
    setup = set_up(
        model=lambda: nn.Embedding(10, 2, sparse=True),
        loss=lambda model, batch: model(batch).square().sum(),
        optimiser=torch.optim.SparseAdam,
        dataset=torch.arange(40) % 3,
    )
    before = weights(setup)
    assert (weights(train(setup, 3)) != before).tolist() == [True] * 6 + [False] * 14


@pytest.mark.slow
def test_a_checkpoint_of_another_optimiser_is_refused(tmp_path):
    checkpoint = saved_and_read(train(set_up(optimiser=OPTIMISERS["AdamW"]), 3), tmp_path)
    for other in (OPTIMISERS["SGD"], None):
        with pytest.raises(UsageError, match="optimiser"):
            set_up(optimiser=other).restore(checkpoint)


# --- batches ----------------------------------------------------------------------------------------

Pair = collections.namedtuple("Pair", "x y")
ITEMS = [
    {"ids": torch.arange(3) + n, "mask": np.full((2, 2), n, np.uint8), "weight": n / 2, "name": f"n{n}"}
    for n in range(20)
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "dataset"),
    [
        (ITEMS, ITEMS),
        ((INPUTS, INPUTS[:, :2] > 0), TensorDataset(INPUTS, INPUTS[:, :2] > 0)),
        ((INPUTS.numpy(), INPUTS.numpy()), TensorDataset(INPUTS, INPUTS)),
        ({"x": INPUTS, "strain": TARGETS}, [{"x": x, "strain": y} for x, y in zip(INPUTS, TARGETS, strict=True)]),
        (INPUTS, INPUTS),
        (dict(enumerate(ITEMS)), ITEMS),
        (Pair(INPUTS, TARGETS), list(map(Pair, INPUTS, TARGETS, strict=True))),
    ],
)
def test_a_batch_is_what_a_data_loader_gives(data, dataset):
    seen = []
    setup = set_up(
        loss=lambda model, batch: seen.append(batch) or model[0].bias.sum(), dataset={"train": data, "test": data}
    )
    setup.learner.gradients((0, setup.learner.size), setup.shard.take(np.arange(8)))
    found, expected = seen[-1], next(iter(DataLoader(dataset, 8)))
    if isinstance(expected, dict):
        assert found.pop("name", None) == expected.pop("name", None)
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    assert type(found) is type(expected)


@pytest.mark.parametrize(
    ("data", "keys", "samples"),
    [
        ({"strain": INPUTS, "value": TARGETS}, {"strain", "value"}, 108),
        ({"x_train": INPUTS, "y_train": TARGETS, "x_val": INPUTS, "y_val": TARGETS}, {"x", "y"}, 120),
    ],
)
def test_only_a_whole_word_in_a_key_names_a_part(data, keys, samples):
    shard = set_up(dataset=data, loss=lambda model, batch: model[0].bias.sum()).shard
    assert (set(shard.next_batch().samples), len(shard)) == (keys, samples)


def test_collate_fn_makes_the_batches_of_training_and_evaluation():
    setup = set_up(
        loss=lambda model, batch: model[0].bias.sum() * 0 + batch.shape[1],
        collate_fn=lambda items: nn.utils.rnn.pad_sequence(items, batch_first=True),
        dataset=([torch.ones(n) for n in range(1, 9)], [torch.ones(n) for n in (1, 2, 5)]),
    )
    assert setup.learner.gradients((0, setup.learner.size), setup.shard.next_batch())[1] == {"train_loss": 8}
    assert measured(setup) == {"loss": 5}


@pytest.mark.slow
@pytest.mark.parametrize(
    "loss", [F.cross_entropy, nn.CrossEntropyLoss(), lambda m, batch: F.cross_entropy(m(batch[0]), batch[1])]
)
def test_cross_entropy_as_a_custom_loss_is_the_built_in_classifier(loss):
    images = torch.randint(256, (40, 1, 4, 4), dtype=torch.uint8, generator=torch.Generator().manual_seed(1))
    parts = {"model": None, "classifier": lambda: nn.Sequential(nn.Flatten(), nn.Linear(16, 3))}
    parts["dataset"] = TensorDataset(images, torch.arange(40)[:, None] % 3)
    built_in = train(set_up({"classifier": {"name": "own"}}, **parts, loss=None), 4)
    expected = measured(built_in)
    custom = train(set_up({"classifier": {"name": "own"}}, **parts, loss=loss), 4)
    assert torch.equal(weights(custom), weights(built_in))
    assert measured(custom)["accuracy"] == expected["accuracy"]
    assert measured(custom)["loss"] == pytest.approx(expected["loss"])


@pytest.mark.slow
def test_the_short_form_takes_any_targets_beside_model_and_classifier():
    expected = weights(train(set_up(), 3))
    beside_classifier = set_up(
        {"classifier": {"name": "own"}}, model=None, classifier=tasks.model, loss=lambda a, b: F.mse_loss(a, b)
    )
    torch.testing.assert_close(weights(train(beside_classifier, 3)), expected)
    torch.testing.assert_close(weights(train(set_up(loss=nn.MSELoss()), 3)), expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loss", "warning"),
    [
        (lambda p, t: F.mse_loss(p, t), ""),
        (lambda recon, x: F.mse_loss(recon, x), ""),
        (lambda m, b: collections.namedtuple("Output", "loss")(tasks.loss(m, b)), ""),
        (lambda m, b: {"loss": tasks.loss(m, b), "logits": INPUTS, "kl": torch.ones(())}, "compute kl as metrics"),
    ],
)
def test_other_spellings_of_a_loss_train_alike_and_name_what_is_left_out(loss, warning, caplog):
    torch.testing.assert_close(weights(train(set_up(loss=loss), 3)), weights(train(set_up(), 3)))
    assert warning in caplog.text and bool(warning) == bool(caplog.text)


@pytest.mark.slow
def test_a_custom_loss_gets_the_outputs_of_a_classifier_as_they_are():
    seen = []
    parts = {"model": None, "dataset": (INPUTS, (TARGETS > 0).long())}
    parts["classifier"] = lambda: nn.Sequential(nn.Linear(4, 2), nn.Softmax(1))
    set_up({"classifier": {"name": "own"}}, **parts, loss=lambda outputs, _: seen.append(outputs) or outputs[0, 0])
    torch.testing.assert_close(seen[0].sum(1), torch.ones(8))
    with pytest.raises(UsageError, match="collate_fn"):
        set_up({"classifier": {"name": "own"}}, **parts, loss=None, collate_fn=list)


def test_a_split_by_classes_reads_the_labels_of_the_items():
    split = {"peers": 2, "data": {"name": "own", "batch_size": 8, "split": {"kind": "classes", "groups": [[1], [0]]}}}
    setup = set_up(
        split,
        dataset=[{"x": x, "label": n % 2} for n, x in enumerate(INPUTS)],
        loss=lambda model, batch: model(batch["x"]).sum(),
    )
    assert setup.shard.next_batch().samples["label"].tolist() == [1] * 8
    with pytest.raises(UsageError, match="data.split.kind: classes needs class labels"):
        set_up(split)


# --- metrics ----------------------------------------------------------------------------------------


@pytest.mark.slow
def test_metrics_are_means_over_the_test_samples_in_evaluation_mode():
    def model():
        return nn.Sequential(nn.Dropout(0.5), tasks.model())

    setup = set_up(model=model, metrics=tasks.metrics, dataset=(DATA[0], TensorDataset(INPUTS[:19], TARGETS[:19])))
    found = measured(setup)
    errors = (outputs_of(setup.learner, INPUTS[:19]) - TARGETS[:19]).double()
    assert found == pytest.approx({"mae": float(errors.abs().mean()), "loss": float(errors.square().mean())})


@pytest.mark.slow
def test_a_metric_that_is_nan_for_some_cases_is_named(caplog):
    set_up(metrics=lambda model, batch: {"dice": torch.where(batch[1] == TARGETS[96], torch.nan, 1.0)})
    assert "dice is NaN for some cases" in caplog.text


@pytest.mark.slow
def test_a_loss_that_draws_noise_or_differentiates_is_measured_alike_each_time():
    def loss(model, batch):
        points = torch.randn(8, 4, requires_grad=True)
        return torch.autograd.grad(model(points).sum(), points, create_graph=True)[0].square().mean()

    setup = set_up(loss=loss)
    assert measured(setup) == measured(setup)


@pytest.mark.slow
@pytest.mark.costly(in_ci=3)
@pytest.mark.parametrize(
    ("name", "stated", "better"),
    [
        *((name, {}, "higher") for name in ("dice", "mIoU", "f1_score", "r2")),
        *((name, {}, "lower") for name in ("MAE", "mean_squared_error", "perplexity", "hd95")),
        ("accuracy", {"accuracy": "lower"}, "lower"),
        ("fid5_x", {"fid5_x": "higher"}, "higher"),
    ],
)
def test_the_first_metric_ranks_in_its_direction(name, stated, better):
    def metrics(model, batch):
        return {name: 0.25, "acc": 0.5}

    metrics.better = stated
    setup = set_up(metrics=metrics)
    found = setup.learner.measure(setup.evaluator.evaluate)
    assert (kind_of(found[0].name).word, kind_of(found[0].name).better) == (name, better)
    assert score(found) == (0.25 if better == "lower" else 0.75)


# --- frozen and tied tensors ------------------------------------------------------------------------


class Adapted(nn.Module):
    """A frozen base and a trained adapter, each with tied weights."""

    def __init__(self):
        super().__init__()
        self.base, self.base_again = (nn.Linear(4, 2000, bias=False).requires_grad_(False) for _ in range(2))
        self.adapter, self.adapter_again = nn.Linear(4, 1, bias=False), nn.Linear(4, 1, bias=False)
        self.base_again.weight, self.adapter_again.weight = self.base.weight, self.adapter.weight

    def forward(self, inputs):
        return self.base(inputs).mean(1) + (self.adapter(inputs) + self.adapter_again(inputs))[:, 0]


def other_base():
    network = Adapted()
    network.base.weight[-1, -1] += 1
    return network


@pytest.mark.slow
def test_frozen_parameters_are_in_no_vector_and_no_checkpoint(tmp_path):
    first, resumed = set_up(model=Adapted), set_up(model=Adapted)
    checkpoint = saved_and_read(train(first, 3), tmp_path)
    assert first.learner.size == 4 and [path.name for path in tmp_path.iterdir()] == ["checkpoints"]
    assert set(checkpoint.model) == {"classifier.adapter.weight", "classifier.adapter_again.weight"}
    resumed.restore(checkpoint)
    assert torch.equal(weights(train(resumed, 2)), weights(train(first, 2)))

    other = set_up(model=other_base)
    assert first.facts == resumed.facts != other.facts
    with pytest.raises(UsageError, match="other frozen parameters"):
        other.restore(checkpoint)


@pytest.mark.slow
def test_the_base_of_a_module_object_is_saved_once(tmp_path):
    first = train(set_up(model=Adapted()), 3)
    checkpoint, other = saved_and_read(first, tmp_path), set_up(model=other_base)
    other.restore(checkpoint)
    assert "classifier.base.weight" not in checkpoint.model and torch.equal(weights(other), weights(first))


@pytest.mark.slow
def test_a_frozen_parameter_that_the_loss_changes_is_in_the_checkpoint(tmp_path):
    def loss(model, batch):
        model.base.weight.data.mul_(0.9)
        return tasks.loss(model, batch)

    first, resumed = (set_up(model=Adapted, loss=loss) for _ in range(2))
    resumed.restore(saved_and_read(train(first, 3), tmp_path))
    assert torch.equal(weights(resumed), weights(first))


# --- bad input --------------------------------------------------------------------------------------

OTHER = tasks.model()
RAGGED = [(torch.ones(1 + number % 3), 0.0) for number in range(40)]


def changing_keys(model, batch):
    return {f"mae{len(batch[0])}": 1.0}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("parts", "words"),
    [
        ({"loss": lambda model, batch: model(batch[0])}, "loss .test_task.py, line .* 8 values, not a scalar"),
        ({"loss": lambda model, batch: 1.0}, "loss .test_task.py, line .* returns a float"),
        ({"loss": lambda model, batch: None}, "loss .test_task.py, line .* returns nothing"),
        ({"loss": lambda model, batch: batch[1].sum()}, "loss .test_task.py, line .* no gradient"),
        ({"loss": lambda model, batch: OTHER(batch[0]).sum()}, "loss .test_task.py, line .* no gradient"),
        ({"loss": lambda model, batch: model(batch[0]).sum() * torch.nan}, "loss .test_task.py, line .* NaN"),
        ({"loss": lambda batch: 0}, r"loss .test_task.py, line .* write loss\(model, batch\)"),
        ({"loss": lambda y_true, y_pred: 0}, "loss .test_task.py, line .* wrong order"),
        ({"loss": lambda batch, model: 0}, "loss .test_task.py, line .* wrong order"),
        ({"loss": lambda model, batch: {"logits": 0}}, "loss .test_task.py, line .* the loss alone"),
        ({"loss": None}, "model has no loss"),
        ({"loss": nn.MSELoss}, "loss is the class MSELoss"),
        ({"metrics": changing_keys, "dataset": (DATA[0], (INPUTS[:9], TARGETS[:9]))}, "line .*: return .* same keys"),
        ({"metrics": lambda model, batch: 0.5}, "metrics .test_task.py, line .* by name"),
        ({"metrics": lambda model, batch: {"a": batch[0]}}, "metrics .test_task.py, line .* 8 x 4 values"),
        ({"metrics": lambda model, batch: {"a\x1b[2J": 1}}, "printable"),
        (
            {"optimiser": lambda _: torch.optim.SGD(OTHER.parameters())},
            "optimiser .test_task.py, .* trainable parameters",
        ),
        ({"optimiser": torch.optim.SGD(OTHER.parameters())}, "optimiser .* instance"),
        ({"optimiser": lambda parameters: None}, "optimiser .test_task.py, line .* returns nothing"),
        ({"model": lambda: nn.LazyLinear(1)}, "weight has no shape yet"),
        ({"dataset": RAGGED}, "cannot be collated.*collate_fn"),
        ({"dataset": DataLoader(RAGGED)}, "is a DataLoader"),
        ({"dataset": (INPUTS, TARGETS[:-1])}, "lengths"),
    ],
)
def test_a_mistake_is_one_line_before_the_first_step(parts, words):
    with pytest.raises(UsageError, match=words) as caught:
        set_up(**parts)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("settings", "key"),
    [
        ({"mode": {"name": "one_shot"}}, "mode.name"),
        ({"mode": {"name": "multi_discriminator"}}, "mode.name"),
        ({"mode": {"name": "partial_exchange"}}, "mode.name"),
        ({"mode": {"name": "federated", "optimiser_state": "average"}}, "mode.optimiser_state"),
        ({"mode": {"name": "federated", "weighting": "kl", "share_histograms": True}}, "mode.weighting"),
        ({"optimiser": {"momentum": 0.9}}, "optimiser.momentum"),
    ],
)
def test_settings_that_cannot_work_are_named(settings, key):
    with pytest.raises(UsageError, match=key):
        set_up({"peers": 2} | settings, optimiser=OPTIMISERS["LBFGS"])


@pytest.mark.slow
def test_the_trial_leaves_no_trace():
    setup = set_up(model=lambda: nn.Sequential(nn.BatchNorm1d(4), tasks.model()), optimiser=OPTIMISERS["AdamW"])
    norm = setup.learner.modules["classifier"][0]
    assert setup.shard.drawn == 0 and norm.num_batches_tracked == 0 and not norm.running_mean.any()
    assert torch.equal(norm.weight, torch.ones(4)) and norm.training
