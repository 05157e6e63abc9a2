"""A generator that draws noise in `forward` is exported with its noise, and a wrong file is still refused."""

import numpy as np
import pytest
import torch
from torch import nn

from degan.errors import UsageError
from degan.trained import export_formats

LATENTS = {"latents": torch.linspace(-1, 1, 40).view(5, 8)}
NOISES = {
    "normal": lambda values: values + 0.1 * torch.randn_like(values),
    "stylegan": lambda values: values + 0.1 * values.new_empty(values.shape[0], 1).normal_(),
    "dropout": lambda values: nn.functional.dropout(values, 0.2, training=True),
    "numpy": lambda values: values + torch.tensor(np.random.default_rng().normal(0, 0.1, 64), dtype=torch.float32),
}


class Generator(nn.Module):
    def __init__(self, noise):
        super().__init__()
        self.layer, self.noise = nn.Linear(8, 64), noise

    def forward(self, latents):
        return NOISES[self.noise](self.layer(latents))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("suffix", "noise"),
    [
        (".safetensors", "normal"),
        (".safetensors", "numpy"),
        (".pt2", "stylegan"),
        (".onnx", "normal"),
        (".onnx", "dropout"),
    ],
)
def test_a_generator_with_noise_is_exported(tmp_path, suffix, noise):
    if suffix == ".onnx":
        pytest.importorskip("onnxruntime")
    generator, out = Generator(noise).eval(), tmp_path / f"model{suffix}"
    export_formats.write(generator, LATENTS, out, {})
    assert out.exists()
    if noise == "dropout":
        session = pytest.importorskip("onnxruntime").InferenceSession(out)
        outputs = np.stack([session.run(None, {"latents": LATENTS["latents"].numpy()})[0] for _ in range(1000)])
        assert np.abs((outputs == 0).mean(axis=0) - 0.2).max() < 0.1, "each value is dropped independently"
    if suffix == ".pt2":
        outputs = torch.export.load(out).module()(torch.zeros(2000, 8))
        assert float((outputs - generator.layer.bias).detach().std()) == pytest.approx(0.1, rel=0.1)


@pytest.mark.parametrize(("shift", "noise"), [(0.5, 0.1), (0.0, 0.0), (0.0, 0.5)])
def test_a_file_with_another_mean_or_other_noise_is_refused(tmp_path, monkeypatch, shift, noise):
    def write(network, inputs, file, metadata):
        file.touch()
        return lambda latents: network.layer(latents) + shift + noise * torch.randn(5, 64)

    monkeypatch.setattr(export_formats, "_write_onnx", write)
    with pytest.raises(UsageError, match="would differ"):
        export_formats.write(Generator("normal"), LATENTS, tmp_path / "model.onnx", {})
    assert list(tmp_path.iterdir()) == []
