"""Custom code that would train wrongly is refused before the training, and a stored run keeps what it began with."""

import json
from functools import partial

import pytest
import torch
from torch import nn

import degan.settings
from degan import user_code
from degan.assemble import build_setup
from degan.errors import UsageError
from degan.storage.runs.metrics import as_fields, displayed_names, kind_of, name_from_record, plain
from tests.support import tasks
from tests.support.tasks import set_up

pytestmark = pytest.mark.slow
ROUNDS = {"peers": 2, "mode": {"name": "federated", "local_steps": 2}}


@pytest.fixture(autouse=True)
def no_code_afterwards():
    yield
    user_code.give({})


def resume(run, **parts):
    (run / "w0/checkpoints/000004").mkdir(parents=True)
    user_code.give({"model": tasks.model, "loss": tasks.loss, "dataset": tasks.DATA} | parts)
    return build_setup(tasks.settings_of().of_run(run / "w0"), 0)


def names_of(setup):
    return [metric.name for metric in setup.learner.measure(setup.evaluator.evaluate)]


def gap(model, batch):
    return {"gap": tasks.loss(model, batch)}


def test_an_unknown_main_metric_needs_a_direction():
    with pytest.raises(UsageError, match=r'metrics.better = {"gap"'):
        set_up(metrics=gap)


def test_another_metric_needs_none_and_is_recorded_without_one():
    name = names_of(set_up(metrics=lambda model, batch: {"mse": 1.0, "gap": 2.0}))[1]
    assert not kind_of(name).has_direction and "better" not in as_fields(name)
    assert displayed_names([name_from_record({"metric": plain(name), **as_fields(name)})]) == [name]


@pytest.mark.parametrize("better", ["lower", "higher"])
def test_a_stored_run_keeps_its_direction(tmp_path, better):
    (tmp_path / "metrics.jsonl").write_text(json.dumps({"metric": "gap", "better": better, "ranks": True}) + "\n")
    assert kind_of(names_of(resume(tmp_path, metrics=gap))[0]).better == better


class Weighted(nn.Module):
    def __init__(self):
        super().__init__()
        self.log_variance = nn.Parameter(torch.zeros(()))

    def forward(self, outputs, targets):
        return (outputs - targets).square().mean() / self.log_variance.exp() + self.log_variance


def calling(criterion):
    return lambda outputs, targets: criterion(outputs, targets)


def scheduled(parameters):
    optimiser = torch.optim.SGD(parameters, lr=0.1)
    torch.optim.lr_scheduler.StepLR(optimiser, 10)
    return optimiser


@pytest.mark.parametrize(
    ("parts", "fix"),
    [
        ({"loss": Weighted()}, "requires_grad_"),
        ({"loss": calling(Weighted())}, "requires_grad_"),
        ({"optimiser": scheduled}, "optimiser.schedule"),
    ],
)
def test_what_would_never_train_or_step_is_refused_except_in_a_stored_run(tmp_path, parts, fix):
    with pytest.raises(UsageError, match=fix):
        set_up(**parts)
    resume(tmp_path, **parts)


@pytest.mark.parametrize("criterion", [Weighted().eval(), Weighted().requires_grad_(False)])
def test_a_fixed_module_in_the_loss_is_accepted(criterion):
    set_up(loss=calling(criterion))


class Rule(torch.optim.Optimizer):
    def __init__(self, parameters, rule):
        super().__init__(parameters, {})
        self.rule = rule

    def step(self):
        for one in self.param_groups[0]["params"]:
            state = self.state[one]
            state["steps"] = state.get("steps", 0) + 1
            self.rule(one.data, one.grad, state)


def madgrad(weight, gradient, state):
    start, total = state.setdefault("start", weight.clone()), state.setdefault("sum", torch.zeros_like(weight))
    weight.lerp_(start - 0.01 * total.add_(gradient), 0.1)


def lookahead(weight, gradient, state):
    slow = state.setdefault("slow", weight.clone())
    weight -= 0.01 * gradient
    if state["steps"] % 6 == 0:
        weight.copy_(slow.lerp_(weight, 0.5))


def clipped_lion(weight, gradient, state):
    state.setdefault("unread", weight.clone())
    weight.mul_(0.99).sub_(0.01 * gradient.sign()).clamp_(-0.5, 0.5)


@pytest.mark.parametrize("rule", [madgrad, lookahead])
def test_an_optimiser_that_undoes_the_means_is_refused_unless_its_state_is_averaged(rule):
    with pytest.raises(UsageError, match="optimiser_state: average"):
        set_up(ROUNDS, optimiser=partial(Rule, rule=rule))
    set_up(ROUNDS | {"mode": ROUNDS["mode"] | {"optimiser_state": "average"}}, optimiser=partial(Rule, rule=rule))


def test_such_an_optimiser_is_refused_in_partial_exchange():
    with pytest.raises(UsageError, match="copy of the weights"):
        set_up({"peers": 2, "mode": {"name": "partial_exchange"}}, optimiser=partial(Rule, rule=madgrad))


def test_the_trial_of_another_optimiser_leaves_no_trace():
    tried, alone = (set_up(more, optimiser=partial(Rule, rule=clipped_lion)) for more in (ROUNDS, {}))
    assert torch.equal(tasks.weights(tried), tasks.weights(alone))


@pytest.mark.parametrize(
    ("blocks", "beta"),
    [
        ("classifier: {name: mlp}", 0.9),
        ("classifier: {name: mlp}\noptimiser: {betas: [0.7, 0.999]}", 0.7),
        ("model: {name: mlp}", 0.5),
    ],
)
def test_only_a_new_classifier_gets_adams_usual_betas(tmp_path, blocks, beta):
    file, run = tmp_path / "a.yaml", tmp_path / "run"
    file.write_text(f"name: a\ndata: {{name: digits}}\n{blocks}\n")
    assert degan.settings.load(file).optimiser.betas == (beta, 0.999)

    stored = degan.settings.load(file, ["optimiser.betas=[0.5, 0.999]"] if beta == 0.9 else [])
    run.mkdir()
    (run / "experiment.yaml").write_text(degan.settings.dump(stored))
    assert degan.settings.load(file, resumed=lambda name: run).optimiser == stored.optimiser
