"""Truncation and interpolation, against the run's network called by hand and SciPy's geometric slerp."""

from pathlib import Path

import imagecodecs
import numpy as np
import pytest
import torch
from scipy.spatial import geometric_slerp
from torch import nn

import degan
from degan.cli import generate
from degan.models.class_mixture import ClassMixture
from degan.storage.artifacts.image_grids import to_uint8
from degan.trained.saved import Saved
from degan.trained.synthetic.drawing import StoredGenerator
from degan.trained.synthetic.interpolation import slerp

FOLDERS = Path(__file__).parents[3] / "golden" / "folders"
LATENT = 6


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    settings = {
        "peers": 1,
        "mode": {"name": "local"},
        "conditional": True,
        "data": {"name": "digits"},
        "model": {"name": "mlp", "latent": LATENT, "hidden": 8, "image_size": 8},
        "run": {"steps": 1, "evaluate_every": 0, "snapshot_every": 0},
    }
    return degan.train(settings, out=tmp_path_factory.mktemp("latents") / "run", processes=False)


@pytest.mark.slow
@pytest.mark.parametrize("psi", [1.0, 0.5, 0.0])
def test_truncation_scales_the_latents(run, psi, tmp_path):
    latents = torch.randn(12, LATENT, generator=torch.Generator().manual_seed(4))
    expected = to_uint8(run.network()(psi * latents, torch.arange(12) % 10))
    words = [str(run.folder), "--count=12", "--seed=4", f"--truncation={psi}", f"--out={tmp_path}/a.npz"]
    assert generate.main(words) == 0
    assert np.array_equal(np.load(tmp_path / "a.npz")["images"], expected)
    assert np.array_equal(run.generate(12, seed=4, truncation=psi)["images"], expected)


@pytest.mark.slow
def test_a_path_leads_from_a_plain_sample_to_another_of_its_class(run, tmp_path):
    assert generate.main([str(run.folder), "--count=2", "--interpolate=5", f"--out={tmp_path}/a.png"]) == 0
    assert imagecodecs.imread(tmp_path / "a.png").shape == (2 * 57 - 1, 5 * 57 - 1, 3)
    assert run.generate(interpolate=2, label="7")["labels"].tolist() == [7] * 16

    starts = torch.tensor(run.generate(3, truncation=0.5)["latents"])
    arrays = run.generate(3, truncation=0.5, interpolate=300)
    paths = torch.tensor(arrays["latents"]).view(3, 300, LATENT)
    assert np.array_equal(arrays["images"], run.generate(latents=arrays)["images"])
    assert arrays["labels"].tolist() == [0] * 300 + [1] * 300 + [2] * 300 and len(arrays["images"]) == 900
    assert torch.equal(paths[:, 0], starts) and not torch.equal(paths[0, -1], paths[1, -1])
    for path in paths:
        assert torch.allclose(path, slerp(path[0], path[-1], torch.linspace(0, 1, 300)), atol=1e-5)


def test_the_arc_is_scipys():
    start, end = nn.functional.normalize(torch.randn(2, 9, generator=torch.Generator().manual_seed(0)).double())
    fractions = torch.linspace(0, 1, 7)
    assert np.allclose(slerp(start, end, fractions), geometric_slerp(start, end, fractions.numpy()), atol=1e-6)
    assert slerp(torch.ones(1), -torch.ones(1), torch.tensor([0, 0.5, 1])).flatten().tolist() == [1, 0, -1]


class Constant(nn.Module):
    def __init__(self, value: float):
        super().__init__()
        self.value = value

    def forward(self, latents):
        return torch.full((len(latents), 2), self.value)


def mixture_of_constants() -> StoredGenerator:
    mixture = ClassMixture([Constant(0.0), Constant(1.0)], [0.5, 0.5], LATENT, 0)
    settings = Saved.load(FOLDERS / "local", 0).settings
    settings = type(settings)(name="m", data=settings.data, model=type(settings.model)(latent=LATENT))
    mixture.register_parameter("anchor", nn.Parameter(torch.zeros(1)))
    return StoredGenerator.of(Saved(settings, 0, 1, mixture, (2,), 1), Path(), "cpu")


def test_a_loop_fades_between_the_members_of_a_mixture():
    sampler = mixture_of_constants()
    keys = sampler.inputs_of_seeds(range(8), None)
    ends = torch.cat([batch.samples[:, 0] for batch in sampler.renderer.render(keys)])
    values = torch.cat([batch.samples[:, 0] for batch in sampler.loop(keys, 4)])
    assert len(ends.unique()) == 2
    assert np.allclose(values, np.interp(np.arange(32) / 4, range(8), ends, period=8))


def test_a_path_stays_with_one_member_of_a_mixture():
    sampler = mixture_of_constants()
    members = torch.stack([batch.samples[:, 0] for batch in sampler.paths(12, 9, 0, [0])])
    plain = torch.cat([batch.samples[:, :1] for batch in sampler.batches(12, 0, [0])])
    assert (members == plain).all() and len(plain.unique()) == 2


def test_the_mixture_of_a_cell_has_paths():
    arrays = degan.Run(FOLDERS / "cellular").generate(3, interpolate=4, model="mixture")
    assert np.array_equal(arrays["images"][::4], degan.Run(FOLDERS / "cellular").generate(3, model="mixture")["images"])


@pytest.mark.parametrize(
    "words",
    ["--truncation=-1", "--truncation=nan", "--truncation=1e39", "--interpolate=1", "--interpolate=3 --dataset"],
)
def test_an_odd_option_is_one_line(words, tmp_path, capsys):
    assert generate.main([str(FOLDERS / "local"), *words.split(), f"--out={tmp_path}/out/"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert words.partition("=")[0] in line and not list(tmp_path.iterdir())


@pytest.mark.parametrize("name, value", [("count", 0), ("count", 2.5), ("truncation", "a"), ("label", 1)])
def test_an_odd_argument_is_named(name, value):
    with pytest.raises(degan.UsageError, match=f"^{name}="):
        degan.Run(FOLDERS / "local").generate(**{name: value})
