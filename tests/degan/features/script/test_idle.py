"""Training that does not reach the shared weights is noticed, and honest training is left alone."""

import copy
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from degan.errors import UsageError
from degan.features.script.averages import declare
from degan.features.script.idle import IdleWatch
from degan.features.script.tensors import ScriptTensors


class Trainer:
    """A GAN with an EMA and a local discriminator, whose optimiser writes through `data` and leaves no gradient."""

    def __init__(self):
        self.gan = nn.ModuleDict({"G": nn.Linear(3, 3), "D": nn.Linear(3, 3)})
        self.best = self.gan.G
        self.personal = nn.Linear(3, 3)
        self.ema = copy.deepcopy(self.gan.G).requires_grad_(False)

    def rebuild(self, *names):
        if names:
            self.gan = nn.ModuleDict(self.gan)
        for name in names:
            self.gan[name] = copy.deepcopy(self.gan[name])

    def train(self, names="GD", applies=True):
        for name in names:
            self.gan[name](torch.randn(2, 3)).square().sum().backward()
            for weight in self.gan[name].parameters() if applies else ():
                weight.data -= 0.01 * weight.grad
                weight.grad = None
        for weight in self.ema if isinstance(self.ema, list) else self.ema.parameters():
            weight.add_(0.01)


def warnings_of(step_of, total=200, is_short=True, is_visible=True, local=("D",), has_ema_list=False):
    trainer, warnings = Trainer(), []
    if has_ema_list:
        trainer.ema = list(trainer.ema.parameters())
    trainer.best_ema = trainer.ema
    tensors = ScriptTensors(declare(dict(trainer.gan), trainer.ema), local)
    # The second path to the networks is shorter, and is never rebound.
    variables = {"gan": trainer.gan, "trainer": trainer} if is_visible else {}
    call = SimpleNamespace(variables=lambda: variables, check_not_replaced=lambda is_idle: None)
    watch = IdleWatch(tensors, call, total, warnings.append, warnings.append)
    watch.are_short = watch.are_single_steps = is_short
    for step in range(1, total + 1):
        watch.begin_pass(step)
        step_of(trainer, step)
        watch.end_pass(step)
        # The exchange changes the weights too.
        tensors.now()["G.bias"].detach().add_(0.001)
    return warnings


def rebuilding(names, at):
    def step_of(trainer, step):
        trainer.rebuild(*(names if step == at else ""))
        trainer.train()

    return step_of


@pytest.mark.parametrize("names", ["G", "GD"])
@pytest.mark.parametrize(("total", "is_short"), [(60, True), (8, False)])
def test_a_rebuilt_network_is_refused_by_its_attribute(names, total, is_short):
    with pytest.raises(UsageError, match=r"trainer\.gan\.G is replaced in pass 5"):
        warnings_of(rebuilding(names, 5), total, is_short)


@pytest.mark.parametrize(("at", "total", "is_short"), [(47, 50, True), (1, 2, False), (2, 3, False)])
def test_one_that_is_rebuilt_just_before_the_last_pass_is_refused(at, total, is_short):
    def step_of(trainer, step):
        # As StyleGAN, which needs gradients only within a step.
        trainer.gan.requires_grad_(True)
        trainer.train()
        trainer.rebuild(*("G" if step == at else ""))
        trainer.gan.requires_grad_(False)

    with pytest.raises(UsageError, match=rf"trainer\.gan\.G is replaced in pass {at}"):
        warnings_of(step_of, total, is_short)


@pytest.mark.parametrize(("total", "is_short"), [(1, False), (3, False), (40, True)])
def test_one_that_is_rebuilt_in_the_last_pass_gets_a_warning(total, is_short):
    def step_of(trainer, step):
        trainer.train()
        if step == total:
            trainer.rebuild("G")
            trainer.optimiser = torch.optim.SGD(trainer.gan.G.parameters(), 0.1)
            trainer.train()

    (warning,) = warnings_of(step_of, total, is_short)
    assert f"trainer.gan.G is replaced in pass {total}" in warning


@pytest.mark.parametrize(("at", "total", "is_short"), [(5, 60, True), (2, 3, False)])
def test_a_hidden_replacement_is_named_while_another_shared_network_trains(at, total, is_short):
    (warning,) = warnings_of(rebuilding("G", at), total, is_short, is_visible=False, local=[])
    assert "the network 'G' is idle" in warning


@pytest.mark.costly(in_ci=3)
@pytest.mark.parametrize(("at", "total", "is_short"), [(5, 60, True), (58, 60, True), (2, 8, False), (1, 1, False)])
@pytest.mark.parametrize("is_list", [False, True])
def test_a_rebuilt_ema_gets_one_warning(at, total, is_short, is_list):
    def step_of(trainer, step):
        if step == at:
            trainer.ema = trainer.best_ema = copy.deepcopy(trainer.ema)
        trainer.train()

    (warning,) = warnings_of(step_of, total, is_short, local=[], has_ema_list=is_list)
    assert f"trainer.ema is replaced in pass {at}" in warning and "old EMA" in warning


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("names", "at", "total", "is_short"),
    [("GD", 5, 120, True), ("GD", 45, 60, True), ("G", 5, 90, True), ("GD", 3, 6, False)],
)
def test_a_replacement_that_cannot_be_found_gets_one_warning(names, at, total, is_short):
    (warning,) = warnings_of(rebuilding(names, at), total, is_short, is_visible=False)
    assert "contributes nothing" in warning


def at_rate_zero(trainer, step):
    trainer.train("GD" if step < 10 else "")
    for weight in trainer.gan.parameters():
        weight.detach().add_(0)


def with_best_copy(trainer, step):
    if step == 10:
        trainer.best = copy.deepcopy(trainer.gan.G)
    trainer.train("D" if 10 <= step < 90 else "GD")


def with_refreshed_copies(trainer, step):
    if step == 10:
        trainer.best, trainer.best_ema = copy.deepcopy((trainer.gan.G, trainer.ema))
    if step >= 10:
        trainer.best.load_state_dict(trainer.gan.G.state_dict())
    trainer.train("D" if 10 <= step < 90 or step > 150 else "GD")


def with_last_copies(trainer, step):
    if step == 200:
        trainer.best, trainer.best_ema = copy.deepcopy((trainer.gan.G, trainer.ema))
    trainer.train()


def with_a_personal_network(trainer, step):
    trainer.gan = nn.ModuleDict({"G": trainer.personal if 10 <= step < 70 else trainer.best, "D": trainer.gan.D})
    trainer.train()


def written_back(trainer, step):
    shared = trainer.best
    trainer.gan = nn.ModuleDict({"G": copy.deepcopy(shared), "D": trainer.gan.D})
    trainer.train()
    shared.load_state_dict(trainer.gan.G.state_dict())


def restored_in_place(trainer, step):
    if step == 10:
        trainer.gan.load_state_dict(Trainer().gan.state_dict())
    trainer.train()


HONEST = {
    "plain": lambda trainer, step: trainer.train(),
    "accumulation": lambda trainer, step: trainer.train(applies=step % 150 == 1),
    "many critic steps": lambda trainer, step: trainer.train("GD" if step % 25 == 1 else "D"),
    "a last phase for the local network": lambda trainer, step: trainer.train("GD" if step < 120 else "D"),
    "rate zero": at_rate_zero,
    "best copy in a frozen phase": with_best_copy,
    "best copies that are refreshed in frozen phases": with_refreshed_copies,
    "best copies in the last pass": with_last_copies,
    "a personal network in the same attribute": with_a_personal_network,
    "a working copy that is written back": written_back,
    "restored in place": restored_in_place,
}


@pytest.mark.parametrize("is_short", [True, False])
@pytest.mark.parametrize("name", HONEST)
def test_honest_training_is_left_alone(name, is_short):
    assert warnings_of(HONEST[name], is_short=is_short) == []
