"""Exported networks: whole or not there, and a format that cannot hold one is named with another that can."""

import json
import shutil
import sys
import zipfile
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from safetensors import safe_open

import degan.settings
from degan.cli import export
from degan.errors import UsageError
from degan.storage.runs import named_classes
from degan.trained import export_formats
from degan.trained.saved import Saved
from tests.golden.__main__ import FOLDERS
from tests.golden.runs import live


def refused(capsys, out) -> str:
    assert export.main([str(FOLDERS / "local"), "--out", str(out)]) == 2
    said = capsys.readouterr().err
    assert said.startswith("degan export: ") and said.count("\n") == 1
    return said


def test_torchscript_is_refused_with_its_replacement(capsys, tmp_path):
    assert f"--out {tmp_path / 'generator.pt2'}" in refused(capsys, tmp_path / "generator.pt")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("version", "is_too_new"), [((3, 14), False), ((3, 15), True)])
def test_a_missing_onnx_runtime_names_the_python_that_has_one(monkeypatch, capsys, tmp_path, version, is_too_new):
    monkeypatch.setitem(sys.modules, "onnxruntime", None)
    monkeypatch.setattr(export_formats, "sys", SimpleNamespace(version_info=version))
    said = refused(capsys, tmp_path / "generator.onnx")
    assert "pip install" in said and ("use Python 3.14" in said) == is_too_new


def test_a_file_with_other_answers_does_not_replace_the_old_one(monkeypatch, capsys, tmp_path):
    out = tmp_path / "generator.safetensors"
    out.write_text("old")

    def write(network, inputs, file, metadata):
        file.write_text("new")
        return lambda *arguments: 3 * torch.ones(1)

    monkeypatch.setattr(export_formats, "_write_safetensors", write)
    assert "would differ from the network's outputs" in refused(capsys, out)
    assert out.read_text() == "old" and list(tmp_path.iterdir()) == [out]


@pytest.mark.slow
def test_the_folder_of_an_export_is_made(capsys, tmp_path):
    assert export.main([str(FOLDERS / "local"), "--out", str(tmp_path / "new" / "generator.safetensors")]) == 0
    (tmp_path / "file").touch()
    assert "file" in refused(capsys, tmp_path / "file" / "generator.safetensors")


@pytest.mark.costly
def test_onnx_refuses_a_network_that_replaces_its_parameters(tmp_path):
    """torch's exporter would end the process with a segmentation fault."""
    pytest.importorskip("onnxruntime")

    class Network(torch.nn.Linear):
        def forward(self, latents):
            self.weight.data = torch.renorm(self.weight.data, 2, 0, 0.5)
            return super().forward(latents)

    with pytest.raises(UsageError, match="replaces its parameters in forward; use .safetensors"):
        export_formats._write_onnx(Network(2, 2), {"latents": torch.ones(3, 2)}, tmp_path / "x.onnx", {})


def test_layers_that_share_a_tensor_are_exported(tmp_path):
    network = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
    network[1].weight = network[0].weight
    latents = torch.ones(3, 2)
    assert torch.equal(
        export_formats._write_safetensors(network, {"latents": latents}, tmp_path / "x.safetensors", {})(latents),
        network(latents),
    )


@pytest.fixture(scope="module")
def named(tmp_path_factory):
    """A classifier of two classes that are not in sorted order."""
    run = tmp_path_factory.mktemp("named") / "run"
    images = np.random.default_rng(0).integers(0, 256, (40, 8, 8), dtype=np.uint8)
    np.savez(run.with_name("data.npz"), images=images, labels=np.arange(40) % 2)
    data = {"name": "folder", "root": str(run.with_name("data.npz")), "classes": ["ödem", "ill"], "batch_size": 4}
    plain = {"name": "named", "peers": 1, "device": "cpu", "data": data, "mode": {"name": "local"}}
    plain |= {"classifier": {"name": "logistic", "image_size": 8}, "run": {"steps": 1, "evaluate_every": 0}}
    live(degan.settings.build(plain), run)
    return run


def metadata_of(file) -> dict[str, str]:
    if file.suffix == ".onnx":
        return pytest.importorskip("onnxruntime").InferenceSession(file).get_modelmeta().custom_metadata_map
    if file.suffix == ".safetensors":
        with safe_open(file, "pt") as tensors:
            return tensors.metadata()
    with zipfile.ZipFile(file) as archive:
        return {
            name.rpartition("/")[2]: archive.read(name).decode() for name in archive.namelist() if "/extra/" in name
        }


@pytest.mark.costly
@pytest.mark.parametrize("ending", export.KINDS)
def test_an_export_names_its_classes_and_its_input(named, tmp_path, ending):
    if ending == ".onnx":
        pytest.importorskip("onnxruntime")
    out = tmp_path / f"model{ending}"
    assert export.main([str(named), "--out", str(out)]) == 0
    found = metadata_of(out)
    assert json.loads(found["class_names"]) == ["ödem", "ill"]
    assert json.loads(found["sample_shape"]) == [1, 8, 8] and "255" in found["scaling"]


def test_a_checkpoint_names_its_classes_without_its_run(named, tmp_path):
    shutil.copy(named / "w0/checkpoints/000001/model.safetensors", tmp_path)
    assert named_classes.from_weights(tmp_path / "model.safetensors") == ("ödem", "ill")
    assert Saved.load(named, None).class_names == ("ödem", "ill")


def test_a_generator_without_classes_has_no_names():
    assert Saved.load(FOLDERS / "local", None).class_names == ()
