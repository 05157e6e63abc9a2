"""Every setting of a classifier and of its training has its effect: the table is complete by construction."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn

import degan.settings
from degan.training.build import build
from degan.training.optim.optimisers import Adam, Descent
from degan.training.tasks.task_learner import TaskLearner
from tests.support.leaves import leaves, plain


def classifier_of(path: str, *value: Any, **more: Any) -> TaskLearner:
    settings = degan.settings.build(plain(path, *value, **more))
    side = settings.image_size
    return build(settings, (1, side, side) if side else (5, 6), 3, 0, torch.device("cpu"))


def network(learner: TaskLearner) -> nn.Module:
    return learner.modules["classifier"]


def norms(learner: TaskLearner) -> set[type]:
    kinds = (nn.BatchNorm2d, nn.GroupNorm)
    return {type(layer) for layer in network(learner).modules() if isinstance(layer, kinds)}


def optimiser_in(learner: TaskLearner) -> Descent:
    return learner._optimisers["classifier"]


TABLE: dict[str, tuple[Any, Callable[[TaskLearner], Any], Any]] = {
    "classifier[gn_lenet].image_size": (40, lambda c: network(c).head.in_features, 64 * 5 * 5),
    "classifier[cnn].image_size": (40, lambda c: network(c).body[7].in_features, 64 * 10 * 10),
    "classifier[resnet].depth": (14, lambda c: len(network(c).body), 6),
    "classifier[resnet].width": (24, lambda c: network(c).head.in_features, 96),
    "classifier[resnet].norm": ("batch", norms, {nn.BatchNorm2d}),
    "classifier[resnet].image_size": (9, lambda c: c.sample_shape, (1, 9, 9)),
    "classifier[logistic].image_size": (9, lambda c: network(c).head.in_features, 81),
    "classifier[matrix_factorisation].factors": (7, lambda c: network(c).film_factors.shape, (6, 7)),
    "classifier[mlp].hidden": (5, lambda c: network(c).body.out_features, 5),
    "classifier[mlp].image_size": (9, lambda c: network(c).body.in_features, 81),
    "optimiser.lr": (0.25, lambda c: optimiser_in(c).rate, 0.25),
}


@pytest.mark.parametrize("path", TABLE)
def test_each_setting_of_a_classifier_has_its_effect(path):
    value, found, expected = TABLE[path]
    assert found(classifier_of(path, value)) == expected


def test_every_setting_of_a_classifier_has_its_row():
    # An own classifier has samples of any size; see tests/degan/test_user_code.py.
    needed = {path for path in leaves() if path.startswith("classifier") or path == "optimiser.lr"}
    # No step trains this one; see tests/degan/features/privacy/test_private_runs.py.
    needed = {path for path in needed if "[private]" not in path}
    # This one needs pretrained weights, and has its own tests.
    needed = {path for path in needed if "[pretrained]" not in path}
    # See tests/degan/training/test_gan_contract.py.
    needed.remove("classifier[task].adversarial")
    assert needed - {"classifier[own].image_size", "classifier[task].image_size"} == TABLE.keys()


@pytest.mark.parametrize(("algorithm", "kind"), [("sgd", Descent), ("adam", Adam)])
def test_the_algorithm_and_its_betas_are_a_classifiers_too(algorithm, kind):
    optimiser = {"algorithm": algorithm, "betas": [0.25, 0.75]}
    learner = classifier_of("optimiser.lr", 0.5, optimiser=optimiser)
    for _ in range(2):
        assert type(optimiser_in(learner)) is kind and optimiser_in(learner).rate == 0.5
        assert algorithm == "sgd" or optimiser_in(learner).betas == (0.25, 0.75)
        # A reset keeps the rates.
        learner.reset_optimisers()
