"""`data.fit` makes images square in every reader, and stretched data is generated in its own proportions."""

import numpy as np
import pytest
import torch
from PIL import ExifTags, Image

import degan
import degan.settings
from degan.cli import evaluate, export, generate
from degan.data import readiness
from degan.data.custom.source import build_data_set
from degan.data.dataset_summary import LeftOut
from degan.datasets import dataset, load
from degan.errors import DataError, SettingsError
from degan.planning.data_survey import inspect_data
from degan.planning.inputs import Options
from degan.settings.schema.data import Data
from degan.trained.prediction.samples import Preprocessor
from degan.trained.saved import Saved
from tests.golden.runs import live
from tests.support.pictures import everything, folder_of, found_in, make, save, save_dicom

COUNT = 12
# Wide images whose left quarter is darker than the rest.
IMAGES = np.stack([np.tile(np.where(np.arange(32) < 8, 100, 200 + number), (16, 1)) for number in range(COUNT)])
IMAGES = IMAGES.astype(np.uint8)


def write_files(root, images=IMAGES, first=0):
    for number, image in enumerate(images, first):
        save(root / f"{number}.png", image)
    return root


def read_by(reader, root, fit):
    """The dataset of `IMAGES`, from a reader."""
    given = {"pil": list(map(Image.fromarray, IMAGES)), "tensor": list(torch.from_numpy(IMAGES[:, None]))}
    if reader in given:
        return build_data_set([given[reader]], Data(name="own", size=16, fit=fit))
    if reader == "npz":
        np.savez(root / "all.npz", images=IMAGES)
    elif reader == "dicom":
        # The pixels are twice as high as wide.
        for number, image in enumerate(IMAGES):
            save_dicom(root / f"{number}.dcm", image[::2], PixelSpacing=[2, 1], WindowCenter=128, WindowWidth=256)
    else:
        write_files(root)
    return dataset(folder_of(root, fit=fit, validation=0.2))


@pytest.mark.parametrize("reader", ["files", "npz", "dicom", "pil", "tensor"])
@pytest.mark.parametrize(("fit", "top", "left"), [("crop", 205, 205), ("pad", 0, 100), ("stretch", 205, 100)])
def test_every_reader_makes_the_chosen_square(reader, fit, top, left, tmp_path):
    data_set = read_by(reader, tmp_path, fit)
    for source in filter(None, (data_set.read("train"), data_set.read("test"), data_set.valid)):
        levels = (everything(source.resized(16))[:, 0] + 1) * 127.5
        np.testing.assert_allclose(levels[:, [3, 12], 10], top, atol=8)
        np.testing.assert_allclose(levels[:, [4, 11], 1], left, atol=8)
    summary = data_set.record("folder")
    assert summary.aspect == (2 if fit == "stretch" else None)
    said = summary.warnings if fit == "crop" else summary.details()
    assert any("50% of the average image" in line for line in said)
    assert bool(summary.warnings) == (fit == "crop")


def test_padding_adds_no_value_to_floats_and_takes_a_single_row():
    images = [torch.linspace(-0.5, 0.5 + number / 100, 99).reshape(1, 1, 99) for number in range(COUNT)]
    samples = everything(build_data_set([images], Data(name="own", size=8, fit="pad")).read("train"))
    assert (samples[:, 0, 0] == -0.5).all() and samples.max() > 0.4


def test_the_key_of_cached_networks_differs_with_the_fit(tmp_path):
    write_files(tmp_path)
    assert len({load(folder_of(tmp_path, fit=fit), 8, "train").digest() for fit in ("crop", "pad", "stretch")}) == 3


@pytest.mark.parametrize("suffix", ["jpg", "png", "tif", "webp"])
def test_the_proportions_are_those_of_the_upright_images(suffix, tmp_path):
    turned = Image.Exif()
    turned[ExifTags.Base.Orientation] = 6
    for number, image in enumerate(IMAGES):
        Image.fromarray(image).save(tmp_path / f"{number}.{suffix}", exif=turned)
    assert found_in(tmp_path, fit="stretch").aspect == 0.5


def test_the_median_image_gives_the_proportions_and_the_others_get_a_warning(tmp_path):
    write_files(write_files(tmp_path), IMAGES[:2, :, :10], first=COUNT)
    found = found_in(tmp_path, fit="stretch")
    assert found.aspect == 2 and found.warnings[0].startswith("2 of 14 images (12.png)")
    assert found_in(tmp_path, fit="stretch", aspect=1.5).aspect == 1.5


def experiment(root, peers=1, steps=1, **data):
    blocks = {"name": "a", "peers": peers, "device": "cpu", "mode": {"name": "local"}}
    blocks |= {"model": {"name": "mlp", "image_size": 8, "hidden": 8}, "run": {"steps": steps, "evaluate_every": 0}}
    data = {"name": "folder", "root": str(root), "batch_size": 2, "fit": "stretch"} | data
    return degan.settings.build(blocks | {"data": data})


@pytest.mark.parametrize(
    ("data", "key"),
    [({"name": "digits"}, "data.fit"), ({"name": "own"}, "data.size"), ({"fit": "pad", "aspect": 2}, "data.aspect")],
)
def test_a_setting_without_effect_is_refused(data, key):
    with pytest.raises(SettingsError, match=key):
        experiment("images", **data)


def test_sites_with_their_own_data_must_declare_the_proportions(tmp_path):
    found = found_in(write_files(tmp_path), fit="stretch")
    with pytest.raises(DataError, match="data.aspect"):
        readiness.check(experiment(tmp_path, 2, split={"kind": "own"}), found, None)
    readiness.check(experiment(tmp_path, 2), found, None)
    declared = experiment(tmp_path, 2, split={"kind": "own"}, aspect=1.5)
    readiness.check(declared, found, None)
    assert {"data.fit": "stretch", "data.aspect": 1.5}.items() <= degan.settings.agreed(declared).items()


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """A run on wide images, which was resumed after most of the folder had become tall."""
    root, folder = write_files(tmp_path_factory.mktemp("images")), tmp_path_factory.mktemp("run")
    live(experiment(root).of_run(folder / "w0"), folder)
    write_files(root, np.concatenate([IMAGES, IMAGES - 50]).swapaxes(1, 2), first=COUNT)
    live(experiment(root, steps=2).of_run(folder / "w0"), folder, resumes=True)
    return folder


@pytest.mark.slow
def test_stretched_data_is_generated_in_its_first_proportions(run, tmp_path):
    assert generate.main([str(run), "--count", "3", "--out", f"{tmp_path}/all/"]) == 0
    with Image.open(tmp_path / "all" / "000000.png") as image:
        assert image.size == (16, 8)
    assert degan.Run(run).generate(3)["images"].shape == (3, 8, 16, 1)

    saved = Saved.load(run, None)
    latents = torch.randn(3, saved.latent)
    expected = torch.nn.functional.interpolate(saved.generate(latents), (8, 16), mode="bilinear")
    torch.testing.assert_close(degan.load(run)(latents), expected)


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("suffix", [".safetensors", ".pt2", ".onnx"])
def test_an_export_keeps_the_proportions(run, suffix, tmp_path):
    file = tmp_path / f"model{suffix}"
    assert export.main([str(run), "--out", str(file)]) == 0
    latents = torch.randn(3, Saved.load(run, None).latent)
    torch.testing.assert_close(degan.load(file)(latents), degan.load(run)(latents))
    assert "1 x 8 x 16" in file.with_name(f"{file.name}.md").read_text()
    if suffix != ".onnx":
        assert degan.Run(file).generate(2)["images"].shape == (2, 8, 16, 1)


@pytest.mark.slow
def test_a_model_gets_new_images_only_as_in_its_training(run, capsys):
    preprocessor = Preprocessor(Saved.load(run, None).description, LeftOut(), LeftOut())
    ((_, sample),) = preprocessor.read_row(IMAGES[0], "row")
    assert float(sample[0, 0, 0]) == pytest.approx(100 / 127.5 - 1, abs=0.1)
    assert evaluate.main([str(run), "--set", "data.fit=crop"]) == 2
    assert "data.fit" in capsys.readouterr().err


def test_the_plan_declares_the_proportions_and_pads_by_the_longer_side(tmp_path):
    data = {"name": "folder", "root": str(write_files(tmp_path))}
    stretched, padded = (inspect_data(Options(name="a", data=data | {"fit": fit}))[0] for fit in ("stretch", "pad"))
    assert (stretched.declared["aspect"], stretched.side, padded.side) == (2, 16, 32)


def test_an_image_under_two_labels_is_named_and_counts_once_for_the_plan(tmp_path):
    make(tmp_path, *(f"{'ab'[number % 2]}/{number}.png" for number in range(20)))
    options = Options(name="a", data={"name": "folder", "root": str(tmp_path), "train_on_all": True})
    assert not inspect_data(options)[0].warnings
    with Image.open(tmp_path / "a/0.png") as image:
        image.save(tmp_path / "b/copy.bmp")
    found, train = inspect_data(options)
    assert (len(train), found.samples) == (21, 20)
    assert "a/0.png and b/copy.bmp" in found.warnings[0]
