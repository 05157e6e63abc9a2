"""The loss of drawn pictures against the values of the released code, and the kept statistics by hand."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from degan.features.one_shot.losses import BatchNormDistance, disagreement, total_variation

IMAGES = torch.sin(torch.arange(96.0)).view(2, 3, 4, 4)
TEACHER = 5 * torch.cos(torch.arange(20.0)).view(2, 10)
STUDENT = 5 * torch.sin(torch.arange(20.0)).view(2, 10)


def sure(*logits: float) -> torch.Tensor:
    return torch.tensor([[*logits, *[0.0] * (10 - len(logits))]])


def test_the_variation_of_pictures():
    assert float(total_variation(IMAGES)) == pytest.approx(33.31835, abs=1e-4)
    flat = torch.ones(2, 3, 4, 4)
    assert float(total_variation(flat)) == 0


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        (torch.arange(20.0).view(2, 10) / 4, torch.arange(20.0).view(2, 10).flip(1) / 4, 0.0287867),
        (sure(6), sure(0, 6), 0.222039),
        (sure(9), sure(0, 9), 0.620151),
        (sure(12), sure(0, 12), 1),
        (sure(30), sure(0, 30), 1),
        (sure(30), sure(0), 0.513309),
        (TEACHER, TEACHER, 0),
    ],
)
def test_the_released_disagreement(one, other, expected):
    assert float(disagreement(one, other)) == pytest.approx(expected, abs=1e-4)


def test_the_true_disagreement_is_the_jensen_shannon_divergence():
    first, second = (F.softmax(logits.double() / 3, dim=1) for logits in (TEACHER, STUDENT))
    middle = (first + second) / 2
    expected = sum((p * (p / middle).log()).sum(dim=1).mean() for p in (first, second)) / 2
    assert float(disagreement(TEACHER, STUDENT, is_released=False)) == pytest.approx(float(expected), abs=1e-6)
    # The divergence of two certain answers is that of a fair coin.
    assert float(disagreement(sure(90), sure(0, 90), is_released=False)) == pytest.approx(0.693147, abs=1e-4)


@pytest.mark.parametrize(("first", "expected"), [(5, 11.603180), (0, 12.772373)])
def test_the_whole_loss_with_and_without_other_heads(first, expected):
    """The terms of two BatchNorm layers are 0.1 and 0.2."""
    teacher, student, labels = TEACHER[:, first:], STUDENT[:, first:], torch.tensor([5, 9]) - first
    loss = F.cross_entropy(teacher, labels) + 1e-3 * total_variation(IMAGES) + 3e-8 * torch.linalg.vector_norm(IMAGES)
    loss = loss + 10 * (0.1 + 0.2) + 10 * (1 - disagreement(teacher, student))
    assert float(loss) == pytest.approx(expected, abs=1e-4)


def test_the_kept_statistics_are_those_of_every_layer():
    torch.manual_seed(2)
    network = nn.Sequential(nn.BatchNorm2d(3), nn.Conv2d(3, 5, 3), nn.BatchNorm2d(5)).eval()
    for layer in (network[0], network[2]):
        layer.running_mean.normal_()
        layer.running_var.uniform_(0.5, 2)
    statistics = BatchNormDistance(network)
    images = torch.randn(4, 3, 6, 6, requires_grad=True)
    network(images)
    expected = 0.0
    for layer, seen in ((network[0], images), (network[2], network[1](network[0](images)))):
        expected += torch.norm(seen.mean(dim=(0, 2, 3)) - layer.running_mean)
        expected += torch.norm(seen.var(dim=(0, 2, 3), unbiased=False) - layer.running_var)
    # The passes above were watched as well.
    assert len(statistics.layers) == 2 and statistics.take().requires_grad
    network(images)
    assert float(statistics.take().detach()) == pytest.approx(float(expected.detach()), rel=1e-5)
    with torch.no_grad():
        network(images.detach())
    assert float(statistics.take()) == 0, "a pass without a gradient has none to follow"
