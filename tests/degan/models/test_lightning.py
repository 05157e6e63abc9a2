"""A module in Lightning's manner trains by its own methods, and all that is left out is named."""

import functools

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.optim import Adam
from torch.optim import lr_scheduler as schedulers

import degan
import degan.settings
from degan import user_code
from degan.core.runtime.training import Training
from degan.data.base import Batch
from degan.errors import UsageError
from degan.storage.artifacts.checkpoints import Checkpoints
from degan.training import build
from tests.support import tasks

INPUTS = torch.linspace(-1, 2, 48).view(16, 3).sin()
TARGETS = INPUTS.sum(dim=1, keepdim=True)
DATA = INPUTS, TARGETS
LOCAL = {"name": "own", "peers": 1, "mode": {"name": "local"}}


@pytest.fixture(autouse=True)
def nothing_stays():
    yield
    user_code.give({})


class Regression(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(3, 2)
        nn.init.constant_(self.layer.weight, 0.1)
        nn.init.zeros_(self.layer.bias)

    def forward(self, inputs):
        return self.layer(inputs)

    def training_step(self, batch, batch_idx):
        loss = (self(batch[0]) - batch[1].view(-1, 1)).square().mean()
        self.log("train_loss", loss)
        return {"loss": loss}

    def configure_optimizers(self):
        return torch.optim.RMSprop(self.parameters(), 0.05)


def changed(**methods):
    return type("Changed", (Regression,), methods)


def stepped(module, role="model", **parts):
    """The weights after one step of a learner."""
    user_code.give({role: module, **parts})
    values = {"classifier": {"name": "task" if role == "model" else "own"}, "data": {"name": "own"}}
    shape = () if role == "model" else (3,)
    learner = build.build(degan.settings.build(LOCAL | values), shape, 2, 0, torch.device("cpu"))
    labels = torch.arange(16) % 2
    whole = 0, learner.size
    learner.apply(whole, learner.gradients(whole, Batch(INPUTS if shape else (INPUTS, labels), labels))[0])
    return torch.as_tensor(learner.parameters(whole)).clone()


@functools.cache
def by_hand():
    module = Regression()
    optimiser = module.configure_optimizers()
    (module(INPUTS) - (torch.arange(16) % 2).view(-1, 1)).square().mean().backward()
    optimiser.step()
    return nn.utils.parameters_to_vector(module.parameters()).detach()


@pytest.mark.parametrize("role", ["model", "classifier"])
def test_its_step_and_its_optimiser_are_used_without_a_warning(role, caplog):
    assert torch.equal(stepped(Regression, role), by_hand()) and not caplog.text


def scheduled(schedule, optimiser=Regression.configure_optimizers):
    return changed(configure_optimizers=lambda self: schedule(optimiser(self)))


def each(scheduler, **options):
    return {"optimizer": scheduler.optimizer, "lr_scheduler": {"scheduler": scheduler, **options}}


def warm_up_and_cosine(one):
    return schedulers.SequentialLR(one, [schedulers.LinearLR(one, 0.1), schedulers.CosineAnnealingLR(one, 6)], [3])


def set_up(module, settings=None):
    """A worker whose epochs have three steps."""
    return tasks.set_up(settings, model=module, loss=None, dataset=((INPUTS.repeat(2, 1)[:24], torch.ones(24)), DATA))


def by_plain_loop(setup, every, steps):
    module, shard = type(setup.learner.modules["classifier"])(), setup.shard.rewound()
    found = module.configure_optimizers()
    scheduler = found["lr_scheduler"]["scheduler"] if isinstance(found, dict) else found[1][0]
    for step in range(1, steps + 1):
        module.zero_grad()
        (module((batch := shard.next_batch().samples)[0]) - batch[1].view(-1, 1)).square().mean().backward()
        scheduler.optimizer.step()
        if step % every == 0:
            scheduler.step()
    return nn.utils.parameters_to_vector(module.parameters()).detach()


SCHEDULES = [
    (lambda one: ([one], [schedulers.StepLR(one, 1, 0.5)]), 3),
    (lambda one: each(schedulers.ExponentialLR(one, 0.5), frequency=2), 6),
    (lambda one: each(schedulers.LambdaLR(one, lambda step: step / 10), interval="step", frequency=2), 2),
    (lambda one: each(schedulers.OneCycleLR(one, 0.1, 10), interval="step"), 1),
    (lambda one: each(warm_up_and_cosine(one), interval="step"), 1),
]


@pytest.mark.slow
@pytest.mark.parametrize(("schedule", "every"), SCHEDULES)
def test_a_scheduler_runs_as_in_the_plain_loop_also_after_a_checkpoint_or_a_join(schedule, every, tmp_path, caplog):
    first, resumed, joined = (set_up(scheduled(schedule, lambda self: Adam(self.parameters()))) for _ in range(3))
    checkpoints = Checkpoints(tmp_path / "checkpoints", keep=1)
    checkpoints.save(tasks.train(first, 4).checkpoint(4, ({}, {})))
    resumed.restore(checkpoints.load(4))
    joined.learner.load(*first.learner.state())
    joined.shard.load_state(first.shard.state())
    for setup in (first, resumed, joined):
        assert torch.equal(tasks.weights(tasks.train(setup, 5)), by_plain_loop(first, every, 9))
    assert not caplog.text


def test_a_schedule_outlasts_a_reset_is_each_workers_own_and_is_scaled_by_the_settings():
    setup = set_up(scheduled(SCHEDULES[0][0]), {"optimiser": {"lr_scale": 0.1}})
    fresh = setup.learner.stash_state()
    setup.learner.reset_optimisers()
    tasks.train(setup, 4).learner.reset_optimisers()
    assert tasks.train(setup, 2).learner.rate == pytest.approx(0.1 * 0.05 / 4)
    fresh()
    setup.learner.reset_optimisers()
    assert setup.learner.rate == pytest.approx(0.1 * 0.05)


def test_a_cycle_that_ends_before_the_run_keeps_its_last_rate(caplog):
    setup = tasks.train(set_up(scheduled(SCHEDULES[3][0])), 14)
    assert setup.learner.rate == pytest.approx(0.1 / 25 / 1e4) and "has ended before the run" in caplog.text


def test_a_scheduler_that_needs_a_metric_is_refused():
    with pytest.raises(UsageError, match="ReduceLROnPlateau"):
        set_up(scheduled(lambda one: each(schedulers.ReduceLROnPlateau(one), monitor="val_loss")))


def test_a_hook_that_changes_the_step_is_refused():
    with pytest.raises(UsageError, match="optimizer_step"):
        set_up(changed(optimizer_step=lambda self: None))


def logs_more(self, batch):
    self.log_dict({"train_accuracy": 1.0})
    return Regression.training_step(self, batch, 0)


@pytest.mark.parametrize(
    ("methods", "parts", "named"),
    [
        ({"on_train_epoch_end": lambda self: None, "setup": lambda self, stage: None}, {}, "on_train_epoch_end, setup"),
        ({"weight": lambda self: self.current_epoch}, {}, "current_epoch"),
        ({"training_step": logs_more}, {}, "log train_accuracy in validation_step"),
        ({"training_step": lambda self, batch, i: Regression.training_step(self, batch, i)}, {}, "batch index"),
        ({}, {"optimiser": torch.optim.Adam}, "overrides your module's configure_optimizers"),
    ],
)
def test_what_is_left_out_is_named(methods, parts, named, caplog):
    stepped(changed(**methods), **parts)
    assert named in caplog.text


UNUSABLE = [
    ({"automatic_optimization": False}, "manually"),
    ({"configure_optimizers": lambda self: [torch.optim.SGD([one]) for one in self.parameters()]}, "2 optimisers"),
    (
        {"configure_optimizers": lambda self: each(schedulers.StepLR(Adam(self.parameters()), 1), interval="batch")},
        "interval",
    ),
]


@pytest.mark.parametrize(("methods", "line"), UNUSABLE)
def test_a_model_that_cannot_be_honoured_is_refused_with_its_line(methods, line):
    with pytest.raises(UsageError, match=line) as refusal:
        stepped(changed(**methods))
    assert "test_lightning.py" in str(refusal.value)


@pytest.mark.parametrize(("methods", "line"), UNUSABLE)
def test_such_a_classifier_is_refused_and_trains_without_them_in_a_stored_run(methods, line, caplog):
    def plain():
        return nn.Sequential(Regression().layer)

    assert torch.equal(stepped(changed(**methods), "classifier"), stepped(plain, "classifier"))
    stepped(changed(**methods), "classifier")
    with pytest.raises(UsageError, match=line):
        user_code.raise_objections(has_trained=False)
    user_code.raise_objections(has_trained=True)
    assert line in caplog.text


@pytest.mark.slow
def test_a_run_that_has_passed_over_the_methods_resumes_with_them(tmp_path, caplog, monkeypatch):
    def train(module, steps):
        settings = LOCAL | {"data": {"batch_size": 4}, "run": {"steps": steps}}
        data = torch.utils.data.TensorDataset(INPUTS, torch.arange(16) % 2)
        return degan.train(settings, classifier=module, data=data, out=tmp_path, resume=steps > 2, processes=False)

    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(user_code, "raise_objections", lambda has_trained: None)
        train(changed(automatic_optimization=False), 2)
    assert max(line["step"] for line in train(Regression, 4).metrics()) == 4
    assert "its optimiser begins again" in caplog.text


def test_the_step_of_a_classifier_gets_its_outputs_as_they_are():
    def step(self, batch):
        seen.append(self(batch[0]))
        return F.nll_loss(seen[-1].log(), batch[1])

    seen = []
    stepped(changed(forward=lambda self, inputs: self.layer(inputs).softmax(dim=1), training_step=step), "classifier")
    torch.testing.assert_close(seen[-1].sum(dim=1), torch.ones(16))


@pytest.mark.costly
@pytest.mark.filterwarnings("ignore")
def test_a_real_lightning_module_ends_with_the_weights_and_metrics_of_its_trainer(tmp_path):
    import lightning
    import torchmetrics

    class Module(Regression, lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.error = torchmetrics.MeanAbsoluteError()

        def configure_optimizers(self):
            return SCHEDULES[0][0](super().configure_optimizers())

        def validation_step(self, batch, batch_idx):
            outputs = self(batch[0].to(self.device))[:, :1]
            self.error(outputs, batch[1])
            self.log("val_mae", self.error, prog_bar=True)
            self.log_dict({"val_mse": F.mse_loss(outputs, batch[1])})

    settings = LOCAL | {"data": {"batch_size": 16}, "run": {"steps": 5, "evaluate_every": 5}}
    data = (INPUTS, TARGETS), (INPUTS[:9], TARGETS[:9])
    run = degan.train(settings, model=Module, data=data, out=tmp_path / "run", processes=False)

    theirs = Module()
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    trainer = lightning.Trainer(max_steps=5, accelerator="cpu", default_root_dir=tmp_path, **quiet)
    trainer.fit(theirs, *(torch.utils.data.DataLoader(torch.utils.data.TensorDataset(*part), 16) for part in data))
    torch.testing.assert_close(run.network().state_dict(), theirs.state_dict())
    last = {line["metric"]: line["value"] for line in run.metrics() if line["step"] == 5}
    for name in ("val_mae", "val_mse"):
        assert last[name] == pytest.approx(trainer.callback_metrics[name].item(), rel=1e-3)


def test_a_skipped_batch_is_no_step_and_no_loss():
    def step(self, batch):
        return Regression.training_step(self, batch, 0) if batch[1].any() else None

    def halving(one):
        return each(schedulers.ExponentialLR(one, 0.5), interval="step")

    module = type("Skipping", (scheduled(halving),), {"training_step": step})
    setup = set_up(module, {"run": {"evaluate_every": 0}})
    batches = [(INPUTS[:4], torch.full((4,), target)) for target in (1.0, 0.0, 2.0)]
    training = Training(setup.settings, setup.learner, pytest.fail, steps=3)
    training.begin(iter([Batch(batch, batch[1]) for batch in batches]).__next__)
    training.train()

    plain, losses = module(), []
    plain.log = lambda *_: None
    scheduler = plain.configure_optimizers()["lr_scheduler"]["scheduler"]
    for batch in batches:
        plain.zero_grad()
        if (result := plain.training_step(batch)) is not None:
            result["loss"].backward()
            losses.append(result["loss"].item())
        scheduler.optimizer.step()
        scheduler.step()
    assert torch.equal(tasks.weights(setup), nn.utils.parameters_to_vector(plain.parameters()))
    assert training.losses == {"train_loss": pytest.approx(sum(losses) / 2)}


def test_a_step_that_never_returns_a_loss_is_refused():
    with pytest.raises(UsageError, match="returns nothing for every batch"):
        set_up(changed(training_step=lambda self, batch: None))
