"""Inception features against torch-fidelity's own command, wrong files, and the evaluator's metrics with them."""

import hashlib
import json
import sys
import warnings

import numpy as np
import pytest
import torch
import torch_fidelity
from safetensors.torch import save_file

import degan
from degan.cli import evaluate, generate
from degan.data.base import ImageSource
from degan.datasets import dataset, load
from degan.errors import UsageError, WeightsError
from degan.metrics import frechet, full_fid
from degan.metrics.evaluate import Evaluator
from degan.settings.schema.data import Data
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import Mlp
from degan.settings.schema.run import Run
from tests.support.pictures import save


@pytest.fixture
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))


@pytest.fixture(scope="module")
def inception():
    """The module, which takes seconds to load."""
    from degan.metrics import inception

    return inception


@pytest.fixture(scope="module")
def weights():
    """A state dict of the network, without training: the network of torchvision has the same layers."""
    import torchvision

    torch.manual_seed(3)
    network = torchvision.models.inception_v3(
        weights=None, num_classes=1008, aux_logits=False, init_weights=False, transform_input=False
    )
    return {name: value for name, value in network.state_dict().items() if not name.endswith("num_batches_tracked")}


@pytest.fixture(scope="module")
def file(weights, tmp_path_factory):
    path = tmp_path_factory.mktemp("weights") / "fid.safetensors"
    save_file(weights, path)
    return path


@pytest.mark.costly
def test_grey_images_and_the_callers_random_numbers(inception, file):
    torch.manual_seed(5)
    before = torch.random.get_rng_state()
    ours = inception.InceptionFeatures(file)
    assert torch.equal(torch.random.get_rng_state(), before) and len(ours.sha256) == 64
    grey = torch.rand(2, 1, 16, 16) * 2 - 1
    features = ours.features(grey)
    assert features.shape == (2, 2048) and torch.isfinite(features).all()
    assert torch.equal(features, ours.features(grey.repeat(1, 3, 1, 1)))
    with pytest.raises(ValueError, match="got \\(2, 4, 9, 9\\)"):
        ours.features(torch.zeros(2, 4, 9, 9))


@pytest.mark.slow
def test_without_torch_fidelity_its_extra_is_named(inception, file, monkeypatch):
    monkeypatch.setitem(sys.modules, "torch_fidelity.feature_extractor_inceptionv3", None)
    with pytest.raises(UsageError, match="pip install 'torch-fidelity"):
        inception.InceptionFeatures(file)


@pytest.mark.costly
def test_a_wrong_weights_file_is_one_clear_line(inception, weights, tmp_path):
    def words(name):
        with pytest.raises(WeightsError) as caught, warnings.catch_warnings():
            warnings.simplefilter("error")
            inception.InceptionFeatures(tmp_path / name)
        assert "\n" not in str(caught.value)
        return str(caught.value)

    assert "cannot be read" in words("nothing.pth")
    (tmp_path / "noise.pth").write_bytes(b"noise")
    assert "not a PyTorch state dict" in words("noise.pth")
    (tmp_path / "noise.safetensors").write_bytes(b"noise")
    assert "not a PyTorch state dict" in words("noise.safetensors")
    torch.save({"state": 3}, tmp_path / "number.pth")
    assert "not a PyTorch state dict" in words("number.pth")
    torch.save(torch.nn.Linear(1, 1), tmp_path / "module.pth")
    assert "not a PyTorch state dict" in words("module.pth")
    save_file({"x": torch.zeros(1)}, tmp_path / "other.safetensors")
    assert "Missing key(s) in state_dict" in words("other.safetensors")
    torch.save({**weights, "fc.weight": torch.zeros(10, 2048)}, tmp_path / "ten.pth")
    assert "size mismatch for fc.weight" in words("ten.pth")
    torch.save({**weights, "extra": torch.zeros(2)}, tmp_path / "extra.pth")
    assert 'Unexpected key(s) in state_dict: "extra"' in words("extra.pth")


@pytest.mark.costly
def test_the_published_file_loads_in_its_old_format(inception, weights, tmp_path, monkeypatch):
    file = tmp_path / "published.pth"
    torch.save(weights, file, _use_new_zipfile_serialization=False)
    digest = hashlib.sha256(file.read_bytes()).hexdigest()
    monkeypatch.setattr(inception, "PUBLISHED_SHA256", digest)
    assert inception.InceptionFeatures(file).sha256 == digest


def test_another_file_with_the_published_name_runs_no_code(inception, tmp_path):
    class Bomb:
        def __reduce__(self):
            return (tmp_path / "unpickled").mkdir, ()

    file = tmp_path / f"weights-inception-2015-12-05-{inception.PUBLISHED_SHA256[:8]}.pth"
    torch.save(Bomb(), file, _use_new_zipfile_serialization=False)
    with pytest.raises(WeightsError, match=file.name):
        inception.InceptionFeatures(file)
    assert not (tmp_path / "unpickled").exists()


# --- in the evaluator ---------------------------------------------------------------------------


def experiment(name):
    return Experiment(name="try", data=Data(name=name), model=Mlp(image_size=8), run=Run(evaluate_samples=4))


@pytest.mark.costly
def test_the_inception_metrics_follow_those_of_the_classifier(inception, cache, file, monkeypatch):
    # There are few images because Inception is slow.
    digits = {part: load(Data(name="digits"), 8, part) for part in ("train", "test")}
    few = {
        part: ImageSource((source.take(np.arange(4)).numpy() * 127 + 128), source.labels[:4], source.classes)
        for part, source in digits.items()
    }
    monkeypatch.setattr("degan.metrics.evaluate.load_part", lambda read, data, size, part: few[part])
    # A distance over all 2,048 features takes seconds.
    whole = inception.InceptionFeatures.features
    monkeypatch.setattr(inception.InceptionFeatures, "features", lambda self, samples: whole(self, samples)[:, :32])
    evaluator = Evaluator(dataset, experiment("digits"), file)
    metrics = evaluator.evaluate(lambda count: few["train"].take(np.arange(count)))
    names = [metric.name for metric in metrics]
    assert names[-5:-2] == ["fid4_inception", "fid4_inception_floor", "classes"]
    # Four test samples are few for either distance.
    assert names[-2:] == ["test_samples_classifier", "test_samples_inception"]
    by_name = {metric.name: metric for metric in metrics}
    assert by_name["fid4_inception"].value >= 0
    assert by_name["fid4_inception"].weights_sha256 == inception.InceptionFeatures(file).sha256
    assert by_name["fid4_classifier"].weights_sha256 is None


@pytest.mark.slow
def test_weights_for_points_or_a_wrong_path_are_errors(cache, file):
    with pytest.raises(WeightsError, match="cannot be read"):
        Evaluator(dataset, experiment("gaussian-ring"), "nowhere.pth")
    with pytest.raises(WeightsError, match="gaussian-ring has points"):
        Evaluator(dataset, experiment("gaussian-ring"), file).evaluate(lambda count: torch.zeros(count, 2))


# --- against the whole training set ---------------------------------------------------------------


@pytest.fixture(scope="module")
def lively(weights, tmp_path_factory):
    """Random weights whose features depend on the image: the default initialisation fades from layer to layer.

    Only every eighth feature is not zero, which spares torch-fidelity most of its eigenvalue problem.
    """
    path = tmp_path_factory.mktemp("weights") / "lively.pth"
    tensors = {name: one * 6**0.5 if one.ndim == 4 else one for name, one in weights.items()}
    for name, one in weights.items():
        if name.startswith("Mixed_7c.") and name.endswith("bn.weight"):
            tensors[name] = one * (torch.arange(len(one)) % 8 == 0)
    torch.save(tensors, path)
    return path


@pytest.mark.slow
def test_the_full_fid_is_torch_fidelitys_of_the_generated_and_the_training_folder(
    lively, cache, tmp_path, capsys, monkeypatch
):
    monkeypatch.setattr(full_fid, "SAMPLES", 5)
    random = np.random.default_rng(0)
    for part, count, low in ("train", 7, 0), ("test", 2, 200):
        for number in range(count):
            save(tmp_path / "data" / part / f"{number}.png", random.integers(low, 256, (8, 8, 3), np.uint8))
    settings = {
        "peers": 2,
        "data": {"name": "folder", "root": str(tmp_path / "data"), "batch_size": 2},
        "model": {"name": "mlp", "latent": 4, "hidden": 4, "image_size": 8},
        "run": {"steps": 1, "evaluate_every": 0, "snapshot_every": 0},
    }
    run = str(degan.train(settings, out=tmp_path / "run", processes=False).folder)
    assert generate.main([run, "--count=5", "--seed=3", "--keep-copies", f"--out={tmp_path}/samples/"]) == 0
    capsys.readouterr()
    words = [run, f"--inception={lively}", "--full-fid", "--seed=3", "--json"]
    assert evaluate.main([*words, "--set=run.evaluate_batch_size=3"]) == 0
    line = json.loads(capsys.readouterr().out)

    expected = torch_fidelity.calculate_metrics(
        input1=str(tmp_path / "samples"),
        input2=str(tmp_path / "data" / "train"),
        feature_extractor_weights_path=str(lively),
        cuda=False,
        fid=True,
        verbose=False,
        cache=False,
        save_cpu_ram=True,
    )["frechet_inception_distance"]
    assert (line["metric"], line["training_images"]) == ("fid5_inception_full", 7)
    assert line["value"] == pytest.approx(expected, rel=1e-4) and expected > 0.1


@pytest.mark.parametrize("words", [[], ["--inception=a", "--mean"], ["--inception=a", "--part=test"]])
def test_the_full_fid_refuses_options_that_do_not_fit(words, capsys):
    assert evaluate.main(["run", "--full-fid", *words]) == 2 and "--full-fid" in capsys.readouterr().err


def test_moments_in_batches_are_numpys():
    values = np.random.default_rng(0).normal(1000, 1, (23, 4)).astype(np.float32)
    fitted = frechet.fit_batches(np.split(values, [1, 8]))
    assert np.allclose(fitted.covariance, np.cov(values.T), rtol=1e-10) and fitted.count == 23
    assert np.allclose(fitted.mean, values.mean(axis=0, dtype=np.float64), rtol=1e-12)
