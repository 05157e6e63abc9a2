"""`degan ensemble FOLDER --lipizzaner`: what Lipizzaner's code has written, and a person's mistakes."""

import json
import pickle

import pytest
import torch
from torch import nn
from torch.torch_version import TorchVersion

from degan.cli import checkpoint_metrics
from degan.cli.evaluate import main as evaluate
from degan.cli.generate import main as generate
from degan.features.cellular.ensemble.command import main
from degan.features.cellular.mixture_files import Mixture
from degan.metrics.metric import Metric

NAMES = ["generator-127.0.0.1-5000.pkl", "generator-127.0.0.1-5001.pkl", "generator-127.0.0.1-5002.pkl"]


def perceptron(latents=64, pixels=784):
    """A generator as Lipizzaner builds it for MNIST."""
    layers = [nn.Linear(latents, 256), nn.LeakyReLU(0.2), nn.Linear(256, 256), nn.LeakyReLU(0.2)]
    return nn.Sequential(*layers, nn.Linear(256, pixels), nn.Tanh())


@pytest.fixture
def generators():
    torch.manual_seed(5)
    return [perceptron() for _ in NAMES]


@pytest.fixture
def folder(tmp_path, generators):
    """The folder of a client; one generator is in the format before torch 1.6, if this torch reads it."""
    folder = tmp_path / "master" / "127.0.0.1-5000"
    folder.mkdir(parents=True)
    for number, (name, network) in enumerate(zip(NAMES, generators, strict=True)):
        is_legacy = number == 1 and torch.__version__ < "2.16"
        torch.save(network.state_dict(), folder / name, _use_new_zipfile_serialization=not is_legacy)
    (folder / "mixture.yml").write_text(f"{NAMES[0]}: 0.3\n{NAMES[1]}: 1e-1\n{NAMES[2]}: 0.0\n")
    return folder


@pytest.mark.slow
def test_the_mixture_makes_the_same_samples(folder, generators, tmp_path, capsys):
    assert main([str(folder), "--lipizzaner", "--out", str(tmp_path / "out")]) == 0
    shown = capsys.readouterr().out
    assert f"75.0%  {NAMES[0]}\n" in shown and NAMES[2] not in shown, "without a weight there are no samples"
    found = Mixture.load(tmp_path / "out")
    assert found.weights == pytest.approx([0.75, 0.25])
    latents = torch.randn(9, 64)
    for ours, theirs in zip(found.networks, generators[:2], strict=True):
        assert torch.equal(ours(latents), theirs(latents).view(9, 1, 28, 28))


@pytest.mark.slow
def test_generate_and_evaluate_take_the_folder(folder, tmp_path, capsys, monkeypatch):
    class Evaluator:
        count = 40

        def evaluate(self, sample):
            return [Metric("size", float(sample(40).numel()), 0.0)]

    monkeypatch.setattr(checkpoint_metrics, "create_evaluator", lambda read, settings, inception, device: Evaluator())
    out = str(tmp_path / "out")
    assert main([str(folder), "--lipizzaner", "--out", out]) == 0
    assert generate([out, "--mixture", "--count", "8", "--out", str(tmp_path / "x.png")]) == 0
    assert (tmp_path / "x.png").stat().st_size > 0
    assert evaluate([out, "--mixture", "--json"]) == 0
    assert json.loads(capsys.readouterr().out.splitlines()[-1])["value"] == 40 * 784


ONLY = "only the four_layer_perceptron for MNIST can be read"
LINES = "mixture.yml: expected a line FILE.pkl: WEIGHT for each generator"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mixture", "problem"),
    [
        ("missing.pkl: 1", "missing.pkl cannot be read: No such file"),
        ("../generator.pkl: 1", "mixture.yml: ../generator.pkl is not in the folder"),
        ("/generator.pkl: 1", "mixture.yml: /generator.pkl is not in the folder"),
        ("..: 1", "cannot be read: Is a directory"),
        ("text.pkl: 1", "text.pkl is not a PyTorch state dict"),
        ("list.pkl: 1", "list.pkl is not a PyTorch state dict"),
        ("code.pkl: 1", "code.pkl is not a PyTorch state dict"),
        ("whole.pkl: 1", "whole.pkl is not a PyTorch state dict"),
        ("cut.pkl: 1", "cut.pkl is not a PyTorch state dict"),
        ("cut_zip.pkl: 1", "cut_zip.pkl is not a PyTorch state dict"),
        ("faces.pkl: 1", ONLY),
        ("colours.pkl: 1", ONLY),
        (f"{NAMES[0]}: 1\n{NAMES[1]}: -1", LINES),
        (f"{NAMES[0]}: .nan", LINES),
        (NAMES[0], LINES),
        ("# nothing", LINES),
    ],
)
def test_a_mistake_is_one_line(folder, generators, tmp_path, capsys, mixture, problem):
    (folder / "text.pkl").write_text("no weights")
    (folder / "code.pkl").write_bytes(f"cos\nsystem\n(S'touch {tmp_path}/ran'\ntR.".encode())
    (folder / "cut.pkl").write_bytes((folder / NAMES[1]).read_bytes()[:5000])
    (folder / "cut_zip.pkl").write_bytes((folder / NAMES[0]).read_bytes()[:5000])
    torch.save([1, 2], folder / "list.pkl")
    torch.save(generators[0], folder / "whole.pkl")
    torch.save(nn.Sequential(nn.ConvTranspose2d(100, 8, 4)).state_dict(), folder / "faces.pkl")
    torch.save(perceptron(pixels=3072).state_dict(), folder / "colours.pkl")
    (folder / "mixture.yml").write_text(mixture)
    refused(folder, tmp_path, capsys, problem)
    assert not (tmp_path / "ran").exists()


def refused(folder, tmp_path, capsys, problem, *words):
    assert main([str(folder), "--lipizzaner", "--out", str(tmp_path / "out"), *words]) == 2
    shown = capsys.readouterr().err
    assert problem in shown and shown.count("\n") == 1
    assert not (tmp_path / "out").exists()


def test_an_old_file_that_this_pytorch_refuses_is_not_called_damaged(folder, generators, tmp_path, capsys, monkeypatch):
    def refuse(*arguments, **options):
        raise pickle.UnpicklingError

    if torch.__version__ < "2.16":
        monkeypatch.setattr(torch, "__version__", TorchVersion("2.16.0"))
        monkeypatch.setattr(torch, "load", refuse)
    torch.save(generators[0].state_dict(), folder / NAMES[0], _use_new_zipfile_serialization=False)
    refused(folder, tmp_path, capsys, f"{NAMES[0]} has the format before PyTorch 1.6")


def test_a_folder_without_a_mixture(folder, tmp_path, capsys):
    refused(folder.parent, tmp_path, capsys, f"has no mixture.yml; give the folder of one client, such as {folder}")
    (folder / "mixture.yml").unlink()
    refused(folder, tmp_path, capsys, "has no mixture.yml; Lipizzaner's master writes it for each client")


def test_options_that_have_no_effect_are_refused(folder, tmp_path, capsys):
    refused(folder, tmp_path, capsys, "remove --size", "--size", "3")
    refused(folder, tmp_path, capsys, "remove --set", "--set", "seed=2")
