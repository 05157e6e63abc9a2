"""A warm start matches classes by name: each class answers as it did, wherever it stands now."""

import pytest
import torch
from safetensors.torch import save_file
from torch import nn

import degan.settings
from degan import user_code
from degan.errors import UsageError
from degan.storage.runs.named_classes import as_metadata
from degan.training.build import build
from degan.training.init.class_weights import earlier_labels
from tests.support.learner_views import tensors_of
from tests.support.outputs import outputs_of

SHAPE, CPU = (1, 8, 8), torch.device("cpu")
BEFORE = ("normal", "ill", "effusion")
GAN = {"model": {"name": "mlp", "latent": 3, "hidden": 3, "image_size": 8}, "conditional": True}
OWN = {"classifier": {"name": "own"}}


@pytest.fixture(autouse=True)
def without_code():
    yield
    user_code.give({})


def learner_of(networks, names, shape=SHAPE, **more):
    plain = {"name": "warm", "peers": 1, "data": {"name": "digits"}, "mode": {"name": "local"}}
    return build(degan.settings.build(plain | networks | more), shape, len(names), 0, CPU, class_names=names)


def warm(folder, networks, names, shape=SHAPE, stored=BEFORE):
    """A learner with random weights for `BEFORE`, and one that starts from its file."""
    earlier, random = learner_of(networks, BEFORE, shape), torch.Generator().manual_seed(0)
    for network in earlier.modules.values():
        for tensor in network.state_dict().values():
            if tensor.is_floating_point():
                tensor.add_(torch.rand(tensor.shape, generator=random) / 10)
    save_file(tensors_of(earlier), folder / "earlier.safetensors", as_metadata(stored))
    return earlier, learner_of(networks, names, shape, seed=2, init_from=str(folder / "earlier.safetensors"))


def samples():
    return torch.randn(4, *SHAPE, generator=torch.Generator().manual_seed(1))


class HeadFirst(nn.Module):
    """The head is registered first, and a hidden layer has as many units as there are classes."""

    def __init__(self):
        super().__init__()
        self.head, self.body = nn.Linear(3, 3), nn.Linear(64, 3)

    def forward(self, images):
        return self.head(self.body(images.flatten(1)).tanh())


def normed():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 3), nn.Tanh(), nn.Linear(3, 3), nn.BatchNorm1d(3))


def cumulative():
    """Its outputs have no rows of their own."""
    network = nn.Sequential(nn.Flatten(), nn.Linear(64, 3))
    network.register_forward_hook(lambda _, inputs, outputs: outputs.cumsum(1))
    return network


@pytest.mark.parametrize("network", ["logistic", "mlp", "gn_lenet", HeadFirst, normed])
def test_reordered_classes_keep_their_logits(network, tmp_path):
    user_code.give({"classifier": network} if callable(network) else {})
    networks = OWN if callable(network) else {"classifier": {"name": network, "image_size": 8}}
    earlier, now = warm(tmp_path, networks, ("effusion", "Normal", "ill"))
    torch.testing.assert_close(outputs_of(now, samples()), outputs_of(earlier, samples())[:, [2, 0, 1]])


@pytest.mark.parametrize("names", [("ill", "new"), ("new", "other", "ill"), ("a", "b", "c", "ill")])
def test_a_new_class_starts_untrained(names, tmp_path):
    networks = {"classifier": {"name": "logistic", "image_size": 8}}
    earlier, now = warm(tmp_path, networks, names)
    expected = outputs_of(learner_of(networks, names, seed=2), samples())
    expected[:, names.index("ill")] = outputs_of(earlier, samples())[:, 1]
    torch.testing.assert_close(outputs_of(now, samples()), expected)


@pytest.mark.parametrize("model", ["dcgan", "resnet"])
def test_a_decoder_keeps_the_latents_of_each_class(model, tmp_path):
    networks = {"model": {"name": model, "latent": 3, "width": 2}, "regularisation": {"reconstruction": 1}}
    earlier, now = warm(tmp_path, GAN | networks, ("effusion", "normal"), (1, 32, 32))
    latents = samples().flatten(1)[:2, :3]
    expected = earlier.modules["ema"].eval()(latents, torch.tensor([2, 0]))
    torch.testing.assert_close(now.modules["ema"].eval()(latents, torch.tensor([0, 1])), expected)


def test_a_conditional_pair_keeps_each_class(tmp_path):
    earlier, now = warm(tmp_path, GAN | {"class_statistics": True}, ("effusion", "new", "normal", "ill"))
    before, labels = torch.tensor([0, 1, 2, 0]), torch.tensor([2, 3, 0, 2])
    latents = samples().flatten(1)[:, :3]
    for name, inputs in (("generator", latents), ("ema", latents), ("discriminator", samples())):
        torch.testing.assert_close(
            now.modules[name].eval()(inputs, labels), earlier.modules[name].eval()(inputs, before)
        )
    mixes = now.modules["ema"].class_mix, earlier.modules["ema"].class_mix
    assert torch.equal(mixes[0][labels][:, labels], mixes[1][before][:, before]) and not mixes[0][1].any()


@pytest.mark.parametrize("role", ["classifier", "model"])
def test_moved_classes_of_an_unknown_head_are_refused(role, tmp_path, caplog):
    user_code.give({role: cumulative, "loss": nn.CrossEntropyLoss()})
    networks, shape = (OWN, SHAPE) if role == "classifier" else ({"classifier": {"name": "task"}}, ())
    with pytest.raises(UsageError, match=r"^init_from: .*data.classes: \[normal, ill, effusion\]"):
        warm(tmp_path, networks, ("ill", "normal", "effusion"), shape)

    earlier, now = warm(tmp_path, networks, ("healthy", "ill", "effusion"), shape)
    assert (
        torch.equal(outputs_of(now, samples()), outputs_of(earlier, samples()))
        and "(healthy from normal)" in caplog.text
    )


@pytest.mark.parametrize("stored", [(), ("0", "1", "2")])
def test_weights_without_names_keep_their_order_with_a_warning(stored, tmp_path, caplog):
    earlier, now = warm(tmp_path, {"classifier": {"name": "logistic", "image_size": 8}}, BEFORE, stored=stored)
    assert torch.equal(outputs_of(now, samples()), outputs_of(earlier, samples())) and "init_from" in caplog.text


def test_case_counts_where_it_tells_classes_apart():
    assert earlier_labels(("a", "A", "b", "c"), ("A", "B", "c", "C")) == [1, 2, 3, None]
