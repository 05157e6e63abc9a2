"""Custom networks that end with an activation: corrected where that is exact, and else named in a warning."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from degan import user_code
from degan.errors import UsageError
from degan.models import custom
from degan.models.endings import remove_corrections
from degan.settings.schema.models import OwnModel
from tests.support.tasks import INPUTS, TARGETS, set_up
from tests.support.torchscript import needs_torchscript

SAMPLES = torch.randn(5, 3, generator=torch.Generator().manual_seed(1))


class Ends(nn.Module):
    """A linear layer, and a function or a layer after it."""

    def __init__(self, outputs, last):
        super().__init__()
        self.linear, self.last = nn.Linear(3, outputs), last

    def forward(self, samples):
        return self.last(self.linear(samples))


@pytest.fixture(autouse=True)
def nothing_stays():
    yield
    user_code.give({})


def built(role, network):
    user_code.give({"generator": lambda: nn.Linear(4, 3), role: lambda: network})
    return custom.build_classifier((3,), 4) if role == "classifier" else custom.build(OwnModel(latent=4), (3,))[1]


@pytest.mark.parametrize(
    "last",
    [
        nn.Sigmoid(),
        nn.LogSigmoid(),
        nn.Softmax(dim=1),
        nn.LogSoftmax(dim=1),
        nn.Sequential(nn.Sigmoid(), nn.Flatten(0)),
        torch.sigmoid,
        torch.special.expit,
        lambda logits: logits.sigmoid_().view(-1, 1).squeeze(1),
        lambda logits: 1 / (1 + torch.exp(-logits)),
    ],
)
def test_a_discriminator_trains_on_its_logits(last, caplog):
    network = built("discriminator", Ends(1, last))
    torch.testing.assert_close(network(SAMPLES), network.linear(SAMPLES)[:, 0])
    assert len(caplog.messages) == 1 and "your discriminator ends with" in caplog.text


@pytest.mark.parametrize(
    ("last", "warnings"),
    [
        (nn.Softmax(dim=1), 1),
        (nn.Softmax(dim=0), 1),
        (nn.LogSoftmax(dim=0), 1),
        (nn.Sigmoid(), 1),
        (lambda logits: F.softmax(logits, dim=-1), 1),
        (lambda logits: logits.log_softmax(1).exp(), 1),
        (nn.LogSoftmax(dim=1), 0),
        (nn.Identity(), 0),
    ],
)
def test_a_classifier_has_the_cross_entropy_of_its_logits(last, warnings, caplog):
    network, labels = built("classifier", Ends(4, last)), torch.arange(5) % 4
    logits = network.linear(SAMPLES)
    torch.testing.assert_close(F.cross_entropy(network(SAMPLES), labels), F.cross_entropy(logits, labels))
    assert len(caplog.messages) == warnings
    assert torch.equal(remove_corrections(network)(SAMPLES), last(logits))


@pytest.mark.parametrize(("role", "outputs"), [("discriminator", 1), ("classifier", 4)])
@pytest.mark.parametrize(
    ("last", "name"), [(nn.Tanh(), "tanh"), (nn.ReLU(inplace=True), "relu"), (F.softplus, "softp")]
)
def test_an_activation_without_an_inverse_is_named(role, outputs, last, name, caplog):
    network = built(role, Ends(outputs, last))
    assert torch.equal(network(SAMPLES).flatten(), last(network.linear(SAMPLES)).flatten())
    assert f"your {role} ends with {name}" in caplog.text


@pytest.mark.filterwarnings("ignore:.*torch.jit")
@needs_torchscript
def test_the_softmax_of_a_script_is_refused():
    built("classifier", torch.jit.script(nn.Sequential(nn.Linear(3, 4), nn.Softmax(dim=1))))
    with pytest.raises(UsageError, match="ends with softmax"):
        user_code.raise_objections(has_trained=False)


def test_a_sigmoid_that_is_also_a_hidden_activation_stays_there():
    sigmoid = nn.Sigmoid()
    network = nn.Sequential(nn.Linear(3, 3), sigmoid, nn.Linear(3, 1), sigmoid)
    expected = network[:3](SAMPLES)[:, 0]
    torch.testing.assert_close(built("discriminator", network)(SAMPLES), expected)


class ForInference(nn.Linear):
    def forward(self, samples):
        logits = super().forward(samples)
        return logits if self.training else logits.softmax(1)


@pytest.mark.parametrize(
    "network",
    [ForInference(3, 4), nn.Sequential(nn.Sigmoid(), nn.Linear(3, 4)), Ends(4, lambda x: x.sigmoid() * x)],
    ids=["inference", "hidden", "gate"],
)
def test_a_network_that_trains_on_logits_is_left_alone(network, caplog):
    expected = network(SAMPLES)
    assert torch.equal(built("classifier", network)(SAMPLES), expected) and not caplog.messages


@pytest.mark.parametrize(
    ("role", "last", "is_named"),
    [
        ("discriminator", lambda x: x.sigmoid().clamp(1e-6, 1 - 1e-6), True),
        ("discriminator", lambda x: 0.5 * (x.tanh() + 1), True),
        ("discriminator", lambda x: 1 - x.sigmoid(), True),
        ("discriminator", lambda x: x.sigmoid().log(), True),
        ("classifier", lambda x: x.softmax(1) + 1e-8, True),
        ("classifier", lambda x: x.exp() / x.exp().sum(1, keepdim=True), True),
        ("classifier", nn.Softmin(1), True),
        ("classifier", lambda x: 30 * (x / 30).tanh(), False),
        ("classifier", lambda x: x.tanh() + x, False),
        ("classifier", lambda x: (x.softmax(1) + 1e-8).log(), False),
        ("classifier", lambda x: x.clamp(-50, 50) / 2, False),
    ],
)
def test_probabilities_in_another_spelling_are_named(role, last, is_named, caplog):
    network = built(role, Ends(1 if role == "discriminator" else 4, last))
    assert torch.equal(network(SAMPLES).flatten(), last(network.linear(SAMPLES)).flatten())
    assert (f"your {role} ends with" in caplog.text) == is_named


@pytest.mark.slow
@pytest.mark.parametrize(
    ("last", "loss", "said"),
    [
        (nn.Softmax(1), nn.CrossEntropyLoss(), "softmax to cross entropy"),
        (nn.Softmax(1), F.nll_loss, "softmax to nll_loss"),
        (nn.Identity(), F.nll_loss, "linear layer to nll_loss"),
        (nn.Sigmoid(), lambda x, y: 2 * F.binary_cross_entropy_with_logits(x[:, 0], y.float()), "sigmoid to binary"),
        (nn.Sigmoid(), lambda x, y: F.binary_cross_entropy(x[:, 0], y.float()), ""),
        (nn.LogSoftmax(1), F.nll_loss, ""),
        (nn.LogSoftmax(1), F.cross_entropy, ""),
        (nn.Identity(), F.cross_entropy, ""),
    ],
)
def test_a_custom_loss_with_the_wrong_kind_of_input_is_named(last, loss, said, caplog):
    set_up(
        model=lambda: nn.Sequential(nn.Linear(4, 2), last),
        dataset=(INPUTS, (TARGETS > 0).long().flatten()),
        loss=lambda model, batch: loss(model(batch[0]), batch[1]),
    )
    warnings = [one for one in caplog.messages if "your loss" in one]
    assert [said in one for one in warnings] == ([True] if said else [])
