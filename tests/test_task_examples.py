"""The task examples are short, run as `degan examples` writes them, and learn."""

import runpy
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

import degan
from degan import user_code
from degan.cli import examples
from tests.support.wheels import CHECKOUT_PATH

NAMES = "unet.py", "regression.py", "flow_matching.py", "lora.py"


@pytest.fixture(autouse=True)
def written(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert examples.main(["."]) == 0
    yield
    user_code.give({})


def edit(name, old, new):
    text = Path(name).read_text()
    assert old in text
    Path(name).write_text(text.replace(old, new))


def ends(run, metric):
    """The first and the last value."""
    lines = sorted((line["step"], line["value"]) for line in degan.Run(Path(run)).metrics() if line["metric"] == metric)
    return lines[0][1], lines[-1][1]


def in_threads(name):
    """Run an example in this process, which has imported torch already."""
    edit(name, "data=dataset)", "data=dataset, processes=False)")
    return runpy.run_path(name, run_name="__main__")


@pytest.mark.parametrize("name", NAMES)
def test_an_example_has_under_40_lines(name):
    assert len(Path(name).read_text().splitlines()) < 40


@pytest.mark.slow
def test_the_regression_runs_as_a_script_and_beats_the_mean(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", CHECKOUT_PATH)
    done = subprocess.run([sys.executable, "regression.py"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    targets = np.loadtxt("diabetes.csv", delimiter=",", skiprows=1)[:, -1]
    assert ends("runs/regression", "mae")[1] < 0.85 * np.abs(targets - targets.mean()).mean()
    layers = [
        degan.load("runs/regression", worker, model=runpy.run_path("regression.py")["model"])[0] for worker in (0, 3)
    ]
    assert torch.equal(layers[0].mean, layers[1].mean) and abs(layers[0].mean[0] - 48.5) < 1, "the mean age"


@pytest.mark.slow
def test_the_unet_learns_to_segment():
    edit("unet.py", '"steps": 20', '"steps": 6')
    in_threads("unet.py")
    first, last = ends("runs/unet", "dice")
    assert first < 0.3 and last > 0.7


@pytest.mark.slow
def test_pix2pix_learns_to_fill_new_outlines():
    edit("pix2pix.py", '"steps": 40', '"steps": 15')
    example = in_threads("pix2pix.py")
    inputs, targets = example["inputs"], example["targets"]
    error = (example["run"].network()(inputs) - targets).abs().mean()
    assert error < 0.7 * (targets - targets.median(dim=0).values).abs().mean()


@pytest.mark.slow
def test_the_flow_draws_the_digits_of_all_workers():
    edit("flow_matching.py", '"steps": 150', '"steps": 40')
    images, labels = in_threads("flow_matching.py")["dataset"]
    # A grid of 8 x 10 cells, each with a border of 2 pixels.
    cells = np.asarray(Image.open("digits.png").convert("L"))[2:, 2:].reshape(8, 10, 10, 10)[:, :8, :, :8]
    drawn = cells.transpose(0, 2, 1, 3).reshape(8, 10, 1, 64) / 127.5 - 1
    means = np.stack([images[labels == label].mean(dim=0) for label in range(10)])
    assert (np.square(drawn - means).sum(axis=-1).argmin(axis=-1) == np.arange(10)).mean() > 0.5


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_lora_trains_and_saves_the_adapters_alone():
    import torch
    import transformers
    from safetensors.torch import load_file
    from tokenizers.pre_tokenizers import ByteLevel

    torch.manual_seed(0)
    vocabulary = {token: number for number, token in enumerate([*sorted(ByteLevel.alphabet()), "<|endoftext|>"])}
    transformers.GPT2Tokenizer(vocab=vocabulary, merges=[]).save_pretrained("tiny")
    shape = {"vocab_size": 257, "n_positions": 32, "n_embd": 32, "n_layer": 1, "n_head": 2, "initializer_range": 0.1}
    transformers.GPT2LMHeadModel(transformers.GPT2Config(**shape)).save_pretrained("tiny")
    edit("lora.py", "distilbert/distilgpt2", "tiny")
    edit("lora.py", '"steps": 3', '"steps": 6')

    in_threads("lora.py")
    first, last = ends("runs/lora", "loss")
    adapters = load_file("adapters/adapter_model.safetensors")
    assert last < first - 0.1 and all("lora_" in name and one.any() for name, one in adapters.items())
