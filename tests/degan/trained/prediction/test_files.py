"""An export is enough: for degan's commands, for `degan.load`, and for ONNX Runtime by itself."""

import json
import re
import shutil
import sys
from pathlib import Path

import msgspec
import numpy as np
import pytest
import torch
from PIL import ExifTags, Image
from safetensors.torch import save_file
from scipy.stats import binomtest

import degan
from degan import datasets, user_code
from degan.cli import evaluate, export, generate
from degan.models import pretrained
from degan.models.backbone import PretrainedNetwork
from degan.trained import export_formats, exporting
from degan.trained.saved import Saved
from tests.degan.data.test_users_folder import linear_grey_profile, swapped_profile
from tests.degan.trained.prediction.conftest import CLASSES, as_in_training, noise, trained
from tests.degan.trained.prediction.test_predict import dataset, write_tiff
from tests.golden.__main__ import FOLDERS
from tests.golden.runs import live

pytestmark = pytest.mark.slow

GUIDE = Path(__file__).resolve().parents[4] / "docs" / "predict.md"


def exported(run: Path, file: Path, *words: str) -> Path:
    assert export.main([str(run), "--out", str(file), *words]) == 0
    return file


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("ending", export.KINDS)
def test_a_file_predicts_as_its_run_and_names_nothing_of_the_site(ending, predicted, tmp_path):
    run = trained(tmp_path / "run", root := dataset(tmp_path / "secret-folder", write_tiff))
    file, image = exported(run, tmp_path / f"model{ending}"), root / "test/dark/4.tif"
    expected, of_run = predicted(run, image), degan.load(run)
    shutil.rmtree(run)

    found, network = predicted(file, image), degan.load(file)
    assert found.head == expected.head
    np.testing.assert_allclose(found.probabilities["4.tif"], expected.probabilities["4.tif"], atol=1e-6)
    torch.testing.assert_close(network(torch.ones(3, 1, 8, 8)), of_run(torch.ones(3, 1, 8, 8)))
    assert network.description == of_run.description and network.description["class_names"] == list(CLASSES)
    assert network.description["preprocessing"]["ranges"]["integers"] == [0, 4095]
    assert not any(str(path).encode() in file.read_bytes() for path in (Path(degan.__file__).parent, sys.prefix))
    assert "secret" not in json.dumps(network.description) + Path(f"{file}.md").read_text()
    assert "one model" in predicted(file, image, "--best").refusal


def write_unusual_images(folder: Path, has_8_bits: bool) -> int:
    """Write images with profiles, orientations and transparency, and return their number."""
    turned = Image.Exif()
    turned[ExifTags.Base.Orientation] = 6
    rgba = Image.fromarray(noise(0, 40, 50, 4))
    rgb, grey = rgba.convert("RGB"), rgba.convert("L")
    images = {
        "rgb.png": (rgb, {"icc_profile": swapped_profile(), "exif": turned}),
        "rgb.jpg": (rgb, {"icc_profile": swapped_profile(), "exif": turned}),
        "rgb.tif": (rgb, {"icc_profile": swapped_profile(), "exif": turned}),
        "rgba.png": (rgba, {"icc_profile": swapped_profile()}),
        "palette.png": (rgba.quantize(8), {}),
        "tagged-palette.png": (rgba.quantize(8), {"icc_profile": swapped_profile()}),
        "palette.gif": (rgb.quantize(4), {"transparency": 1}),
        "grey.png": (grey, {"icc_profile": linear_grey_profile(), "transparency": 128}),
        "grey-alpha.png": (rgba.convert("LA"), {"icc_profile": linear_grey_profile()}),
        "other-space.png": (grey, {"icc_profile": swapped_profile()}),
        "damaged.png": (rgb, {"icc_profile": b"damaged"}),
        "cmyk.jpg": (rgb.convert("CMYK"), {}),
        "bits.png": (grey.convert("1"), {}),
    }
    if not has_8_bits:
        wide = Image.fromarray(1000 * noise(1, 9, 12, top=4, dtype=np.uint16))
        images["wide.png"] = wide, {"transparency": 0, "exif": turned, "icc_profile": linear_grey_profile()}
    for name, (image, options) in images.items():
        image.save(folder / name, **options)
    return len(images)


@pytest.mark.costly
@pytest.mark.parametrize(("has_8_bits", "fit"), [(True, "crop"), (False, "crop"), (False, "pad"), (True, "stretch")])
def test_the_guide_predicts_with_onnx_runtime_alone(has_8_bits, fit, photos, predicted, tmp_path):
    if not has_8_bits:
        photos = dataset(tmp_path / "data", write_tiff)
    run = trained(tmp_path / "run", photos, fit=fit)
    (snippet,) = re.findall(r"```python\n(# with_onnx.py\n.*?)```", GUIDE.read_text(), re.DOTALL)
    assert "import degan" not in snippet and "torch" not in snippet
    exec(snippet, names := {"__name__": "guide"})
    file = exported(run, tmp_path / "model.onnx")
    new = shutil.copytree(photos / "test", tmp_path / "new")
    count = sum(path.is_file() for path in new.rglob("*")) + write_unusual_images(new, has_8_bits)
    rows = predicted(run, new).rows
    assert len(rows) == count
    for name, (prediction, *probabilities) in rows.items():
        found = names["predict"](file, new / name)
        np.testing.assert_allclose(list(found.values()), np.array(probabilities, float), atol=1e-6, err_msg=name)
        assert max(found, key=found.get) == prediction


def test_files_of_other_programs_and_damaged_ones_are_refused(run, photos, predicted, tmp_path):
    class Bomb:
        def __reduce__(self):
            return open, (str(tmp_path / "unpickled"), "w")

    torch.save(Bomb(), tmp_path / "zip.pt")
    torch.save(Bomb(), tmp_path / "zip.pt2")
    torch.save(Bomb(), tmp_path / "plain.pt", _use_new_zipfile_serialization=False)
    save_file({"a": torch.ones(1)}, tmp_path / "other.safetensors")
    save_file({"a": torch.ones(1)}, tmp_path / "newer.safetensors", {"degan": '{"format": 2}'})
    save_file({"a": torch.ones(1)}, tmp_path / "half.safetensors", {"degan": '{"format": 1}'})
    save_file({"a": torch.ones(1)}, tmp_path / "tensors.safetensors", Saved.load(run, None).description.as_metadata())
    for ending in (".pt2", ".safetensors"):
        (tmp_path / f"cut{ending}").write_bytes(exported(run, tmp_path / "good" / f"m{ending}").read_bytes()[:-40])
    for name in ("text.onnx", "model.h5"):
        (tmp_path / name).write_text("nothing")
    for file in [*filter(Path.is_file, tmp_path.iterdir()), tmp_path / "missing.onnx"]:
        assert file.name in predicted(file, photos).refusal
    assert not (tmp_path / "unpickled").exists()
    (tmp_path / "short.pt").write_bytes((tmp_path / "zip.pt").read_bytes()[:-40])
    for name in ("cut.pt2", "short.pt"):
        assert "damaged" in predicted(tmp_path / name, photos).refusal


def test_a_file_is_evaluated_with_the_range_of_its_training(tmp_path, capsys):
    run = trained(tmp_path / "run", root := dataset(tmp_path / "data", write_tiff))
    file = exported(run, tmp_path / "m.safetensors")

    def loss_of(model, *settings, words=()):
        capsys.readouterr()
        if evaluate.main([str(model), "--json", *words, *(word for one in settings for word in ("--set", one))]):
            return capsys.readouterr().err
        return next(
            one["value"] for one in map(json.loads, capsys.readouterr().out.splitlines()) if one["metric"] == "loss"
        )

    assert loss_of(file, f"data.root={root}", words=("--part", "test")) == pytest.approx(loss_of(run))
    assert "data.root" in loss_of(file)
    for name, seed in (("dark", 20), ("light", 22)):
        write_tiff(tmp_path / "dim" / name / "a", seed)
    expected = loss_of(run, f"data.root={tmp_path / 'dim'}")
    assert loss_of(file, f"data.root={tmp_path / 'dim'}") == pytest.approx(expected)
    assert loss_of(file, f"data.root={tmp_path / 'dim'}", "data.window=[0.0,4095.0]") == pytest.approx(expected)


@pytest.mark.costly
@pytest.mark.parametrize("mode", ["local", "mixture"])
def test_a_file_generates_as_its_run(mode, tmp_path):
    plain = {"name": "gan", "peers": 2, "device": "cpu", "data": {"name": "digits", "batch_size": 4}}
    plain |= {"model": {"name": "dcgan", "width": 8, "latent": 4}, "conditional": True, "mode": {"name": mode}}
    plain |= {"class_statistics": mode == "local", "run": {"steps": 2, "evaluate_every": 0, "snapshot_every": 0}}
    run = degan.train(plain, out=tmp_path / "run", processes=False).folder
    endings = (".safetensors", ".pt2")
    drawn = []
    for source in (run, *(exported(run, tmp_path / f"g{ending}") for ending in endings)):
        assert generate.main([str(source), "--count", "12", "--out", str(tmp_path / "x.npz")]) == 0
        with np.load(tmp_path / "x.npz") as arrays:
            drawn.append({key: array.tolist() for key, array in arrays.items()})
    assert drawn[1:] == [drawn[0]] * len(endings)


def test_the_file_of_a_pretrained_classifier_needs_no_download(run, tmp_path, monkeypatch):
    described, network = Saved.load(run, None).description, PretrainedNetwork(2, fine_tune=False)
    torch.nn.init.normal_(network.head.weight)
    settings = described.settings | {"classifier": {"name": "pretrained", "image_size": 16}}
    described = msgspec.structs.replace(described, settings=settings, sample_shape=(3, 16, 16))
    export_formats.write_tensors(network, tmp_path / "m.safetensors", described.as_metadata())
    monkeypatch.delattr(pretrained, "load")
    images = torch.rand(2, 3, 16, 16)
    torch.testing.assert_close(degan.load(tmp_path / "m.safetensors")(images), network(images))


def test_a_released_torchscript_file_loads_also_without_torchscript():
    """Version 0.7.0 exported the file, which is kept without its debugging records."""
    network, stored = degan.load(FOLDERS.parent / "local.pt"), degan.load(FOLDERS / "local")
    torch.testing.assert_close(network.state_dict(), stored.state_dict(), rtol=0, atol=0)


def test_the_card_has_the_figures_of_the_exported_weights_with_or_without_the_data(photos, tmp_path):
    run = trained(tmp_path / "run", root := shutil.copytree(photos, tmp_path / "data"))
    source, probabilities = as_in_training(run)
    right = int((probabilities.argmax(axis=1) == source.labels).sum())
    low, high = binomtest(right, 8).proportion_ci(method="wilson")
    figures = f"| {right / 8:.1%} | {low:.1%} to {high:.1%} |"

    card = Path(f"{exported(run, tmp_path / 'm.safetensors')}.md")
    assert f"| accuracy {figures}" in card.read_text() and "1 site, alone" in card.read_text()
    shutil.rmtree(root)
    exported(run, tmp_path / "m.safetensors")
    assert f"| accuracy (8 cases) {figures}" in card.read_text() and "As recorded" in card.read_text()
    exported(run, tmp_path / "m.safetensors", "--no-card")
    assert not card.exists()


def test_a_classifier_may_index_with_an_input_column(tmp_path):
    class Table(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.sex, self.head = torch.nn.Embedding(2, 2), torch.nn.Linear(2, 2)

        def forward(self, rows):
            return self.sex(rows[:, 0].long()) + self.head(rows[:, 1:])

    labels = torch.arange(20) % 2
    rows = torch.cat([labels[:, None].float(), torch.rand(20, 2)], dim=1)
    settings = {"name": "table", "peers": 1, "device": "cpu", "data": {"name": "own"}, "mode": {"name": "local"}}
    settings |= {"classifier": {"name": "own"}, "run": {"steps": 2, "evaluate_every": 0}}
    user_code.give({"classifier": Table, "dataset": lambda: torch.utils.data.TensorDataset(rows, labels)})
    live(degan.settings.build(settings), tmp_path / "run")
    _, difference = exporting.export(datasets.dataset, Saved.load(tmp_path / "run", None), tmp_path / "m.safetensors")
    assert difference == 0
