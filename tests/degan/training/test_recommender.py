"""The recommender: its loss and gradient by hand."""

import numpy as np
import pytest
import torch

import degan.settings
from degan.data.base import Batch
from degan.training.build import build
from degan.training.tasks.task_learner import TaskLearner
from tests.support.outputs import outputs_of

CELLS = torch.tensor([[0.0, 1.0], [2.0, 1.0]])  # users 0 and 2 rate film 1


def new() -> TaskLearner:
    settings = {
        "name": "stars",
        "peers": 1,
        "data": {"name": "movielens"},
        "classifier": {"name": "matrix_factorisation", "factors": 2},
    }
    learner = build(degan.settings.build(settings), (3, 2), 10, 0, torch.device("cpu"))
    assert isinstance(learner, TaskLearner)
    return learner


def test_loss_and_gradient_by_hand():
    learner = new()
    (section,) = learner.sections("simultaneous")
    # The mean, biases of 3 users, their factors, biases of 2 films, their factors.
    values = np.float32([3, 0.5, 0, 0, *[1, 0, 0, 0, 0, 2], -0.5, 0, *[0, 0, 0.5, 0.25]])
    learner.load_parameters(section, values)
    # 3 + 0.5 + 1 x 0.5, and 3 + 2 x 0.25.
    assert outputs_of(learner, CELLS).tolist() == [4.0, 3.5]
    # Four and a half stars, and two: the errors are -0.5 and 1.5.
    gradient, losses = learner.gradients(section, Batch(CELLS, torch.tensor([8, 3])))
    assert losses == {"c_loss": pytest.approx(1.25), "rmse": pytest.approx(1.25**0.5)}
    # The slope of the loss in a prediction is the error. A user who is not in the batch has none.
    users = [-0.5, 0, 1.5, *[-0.25, -0.125, 0, 0, 0.75, 0.375]]
    films = [0, 1.0, *[0, 0, -0.5, 3.0]]
    np.testing.assert_allclose(gradient, [1.0, *users, *films], atol=1e-6)
