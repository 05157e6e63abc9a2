"""A `.pt2` file runs in PyTorch alone for any batch size, degan runs none of it, and it has nothing of the site."""

import zipfile
from pathlib import Path

import pytest
import torch
from torch import nn

import degan
from degan.cli import export
from degan.errors import UsageError
from degan.storage.artifacts import model_file
from degan.trained import export_formats
from degan.trained.as_called import TracedCall
from degan.trained.saved import Saved
from tests.golden.__main__ import FOLDERS

pytestmark = pytest.mark.slow


class Function(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, samples):
        return self.function(samples)


@pytest.fixture(scope="module")
def generator(tmp_path_factory) -> Path:
    """Converted from the TorchScript of version 0.7.0."""
    file = tmp_path_factory.mktemp("program") / "generator.pt2"
    assert export.main([str(FOLDERS.parent / "local.pt"), "--out", str(file)]) == 0
    return file


def test_the_call_on_the_card_takes_any_batch_size(generator):
    network = degan.load(FOLDERS / "local")
    card = Path(f"{generator}.md").read_text()
    assert "`torch.export.load(FILE).module()(latents)`" in card and "can run any code" in card
    program = torch.export.load(generator).module()
    for count in (1, 2, 300):
        latents = torch.randn(count, *network.description["inputs"][0]["shape"])
        torch.testing.assert_close(program(latents), network(latents))


def test_degan_unpickles_nothing_of_the_file(generator, tmp_path):
    class Bomb:
        def __reduce__(self):
            return (tmp_path / "unpickled").mkdir, ()

    torch.save(Bomb(), tmp_path / "bomb")
    with zipfile.ZipFile(generator) as source, zipfile.ZipFile(tmp_path / "changed.pt2", "w") as changed:
        assert any("/sample_inputs/" in name for name in source.namelist())
        for name in source.namelist():
            changed.writestr(name, (tmp_path / "bomb").read_bytes() if "/sample_inputs/" in name else source.read(name))
    found, expected = degan.load(tmp_path / "changed.pt2"), degan.load(FOLDERS / "local")
    torch.testing.assert_close(found.state_dict(), expected.state_dict(), rtol=0, atol=0)
    assert not (tmp_path / "unpickled").exists()


def test_a_custom_model_keeps_all_its_tensors_and_none_of_its_data(tmp_path):
    network = nn.Linear(2, 3)
    network.weight = nn.Parameter(torch.randn(2, 3).T)
    network.register_buffer("unused", torch.tensor([1.5], dtype=torch.bfloat16))
    network.register_buffer("empty", torch.zeros(0, 2))
    real, file = torch.randn(5, 2), tmp_path / "m.pt2"
    called = TracedCall(network, (real,), {})
    export_formats.write(called, called.inputs, file, Saved.load(FOLDERS / "local", None).description.as_metadata())

    torch.testing.assert_close(model_file.read(file)[1], dict(network.state_dict()), rtol=0, atol=0)
    torch.testing.assert_close(torch.export.load(file).module()(real[:3]), network(real[:3]))
    with zipfile.ZipFile(file) as archive:
        assert not any(real[0].numpy().tobytes() in archive.read(name) for name in archive.namelist())


@pytest.mark.costly
def test_a_network_may_take_the_length_of_its_batch(tmp_path):
    network = Function(lambda samples: samples.view(len(samples), -1) + 1)
    export_formats.write(network, {"samples": torch.randn(5, 2, 2)}, tmp_path / "m.pt2", {})
    assert torch.equal(torch.export.load(tmp_path / "m.pt2").module()(torch.ones(7, 2, 2)), torch.full((7, 4), 2.0))


@pytest.mark.parametrize(
    "function",
    [
        pytest.param(lambda samples: samples + 1 if samples.shape[0] > 1 else samples, id="one sample"),
        pytest.param(lambda samples: samples + 1 if samples.shape[0] < 16 else samples, id="many samples"),
        pytest.param(lambda samples: samples + 1 if samples.sum() > 0 else samples, id="values"),
    ],
)
def test_a_branch_that_the_file_would_lose_is_refused(function, tmp_path, capfd):
    with pytest.raises(UsageError, match="m.safetensors") as caught:
        export_formats.write(Function(function), {"samples": torch.ones(5, 2)}, tmp_path / "m.pt2", {})
    assert "\n" not in str(caught.value) and capfd.readouterr() == ("", "")
    assert list(tmp_path.iterdir()) == []
