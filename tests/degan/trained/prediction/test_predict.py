"""`degan predict` gives what the model gives for the same files in training, whatever lies beside them."""

import json
import shutil
import tracemalloc
import types
from pathlib import Path

import nibabel
import numpy as np
import pytest
import torch
import yaml
from PIL import Image

import degan
from degan.cli import predict
from degan.errors import UsageError
from degan.features.study.records import sites
from degan.trained.prediction import run as running
from degan.trained.prediction.output import escape_cell
from tests.degan.trained.prediction.conftest import CLASSES, as_in_training, noise, trained
from tests.golden.__main__ import FOLDERS
from tests.support.blocks import tiny_blocks
from tests.support.devices import on_device
from tests.support.pictures import save, save_dicom

CT = {"Modality": "CT", "SOPClassUID": "1.2.840.10008.5.1.4.1.1.2", "RescaleSlope": 1, "RescaleIntercept": -1024}
MIRRORED = {"ImageOrientationPatient": [-1, 0, 0, 0, 1, 0], "PixelSpacing": [1, 2]}


def write_tiff(path, seed):
    save(path.with_suffix(".tif"), noise(seed, 9, 12, top=4000 if seed % 2 else 200, dtype=np.uint16))


def write_ct(path, seed):
    values = noise(seed, 2, 9, 12, top=1400, dtype=np.uint16)
    save_dicom(path.with_suffix(".dcm"), values, **CT, **MIRRORED, WindowCenter=40, WindowWidth=400)


def write_volume(path, seed):
    values = np.random.default_rng(seed).normal(seed, 3, (9, 10, 3)).astype(np.float32)
    values[..., 1] = 0
    path.parent.mkdir(parents=True, exist_ok=True)
    nibabel.save(nibabel.Nifti1Image(values, np.diag([1.0, -1, 3, 1])), path.with_suffix(".nii.gz"))


def dataset(root: Path, write) -> Path:
    for seed in range(8):
        write(root / ("train", "test")[seed // 4] / CLASSES[seed % 4 // 2] / str(seed), seed)
    return root


@pytest.mark.slow
@tiny_blocks("degan.trained.prediction")
def test_images_of_any_size_and_mode_have_the_probabilities_of_training(run, photos, predicted):
    source, expected = as_in_training(run)
    found = predicted(run, photos / "test")
    names = [one.file.path.removeprefix("test/") for one in source.records]
    assert (found.code, found.head, list(found.rows)) == (0, ["file", "prediction", *CLASSES], names)
    np.testing.assert_allclose(list(found.probabilities.values()), expected, atol=1e-6)
    assert [row[0] for row in found.rows.values()] == [CLASSES[label] for label in expected.argmax(axis=1)]
    assert "dark/2.png and 1 more: grey" in found.said


@pytest.mark.slow
@pytest.mark.parametrize("write", [write_tiff, write_ct, write_volume])
def test_one_file_alone_is_scaled_and_turned_as_in_training(write, predicted, tmp_path):
    run = trained(tmp_path / "run", root := dataset(tmp_path / "data", write))
    source, expected = as_in_training(run)
    for one, row in zip(source.records, expected, strict=True):
        name = Path(one.file.path).name + f"#{one.frame}" * (write is not write_tiff)
        found = predicted(run, root / one.file.path)
        np.testing.assert_allclose(found.probabilities[name], row, atol=1e-6)
        assert len(found.rows) == (1 if write is write_tiff else 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "dtype", "order"),
    [((11, 9), np.uint8, "F"), ((8, 8, 3), ">u2", "C"), ((3, 12, 12), np.float32, "C"), ((2, 9, 9), np.int16, "C")],
)
def test_arrays_have_the_probabilities_of_training(shape, dtype, order, predicted, tmp_path):
    arrays = {
        f"{part}_images": noise(len(part), 6, *shape, top=50 * len(part), dtype=dtype) for part in ("train", "test")
    }
    arrays["train_images"][0, 0] = 3000 if dtype != np.uint8 else 0
    np.savez(tmp_path / "data.npz", **arrays, train_labels=np.arange(6) % 2, test_labels=np.arange(6) % 2)
    run = trained(tmp_path / "run", tmp_path / "data.npz")
    np.savez_compressed(tmp_path / "new.npz", np.asarray(arrays["test_images"], order=order))
    expected = as_in_training(run)[1]
    found = predicted(run, tmp_path / "new.npz")
    np.testing.assert_allclose(list(found.probabilities.values()), expected, atol=1e-6)
    assert list(found.rows)[-1] == ("new.npz#5/1" if shape[0] == 2 else "new.npz#5")
    np.testing.assert_allclose(degan.Run(run).predict(arrays["test_images"]).probabilities, expected, atol=1e-6)


def test_a_built_in_dataset_resizes_in_its_own_way_also_for_a_stored_run(predicted, tmp_path):
    run = FOLDERS.parent / "released/format_2/classifier"
    image = torch.from_numpy(noise(0, 1, 1, 20, 20))
    save(tmp_path / "new/wide.png", np.pad(image[0, 0].numpy(), ((0, 0), (3, 3))))
    network = degan.load(run)
    side = network.description["sample_shape"][1]
    small = torch.nn.functional.interpolate(image.float(), (side, side), mode="bilinear", antialias=True).round()
    found = predicted(run, tmp_path / "new")
    assert found.head[2:] == list("0123456789")
    expected = network(small / 127.5 - 1).softmax(dim=1)[0].detach()
    np.testing.assert_allclose(found.probabilities["wide.png"], expected, atol=1e-6)


@pytest.mark.slow
def test_a_range_that_the_model_does_not_have_is_asked_for(run, predicted, tmp_path):
    values = noise(0, 8, 8)
    save(tmp_path / "narrow.png", values)
    save(tmp_path / "wide.png", values.astype(np.uint16) * 10)
    write_ct(tmp_path / "ct", 0)
    for name in ("wide.png", "ct.dcm"):
        assert "--window LOW HIGH" in predicted(run, tmp_path / name).refusal
    found = predicted(run, tmp_path / "narrow.png", tmp_path / "wide.png", "--window", 0, 2550)
    assert found.rows[str(tmp_path / "wide.png")] == found.rows[str(tmp_path / "narrow.png")]
    assert "not applied" not in found.said
    assert "not applied" in predicted(run, tmp_path / "narrow.png", "--window", 0, 9).said
    assert "--window" in predicted(run, tmp_path / "wide.png", "--window", 400, 40).refusal


@pytest.mark.slow
def test_runs_without_records_say_what_they_do_not_know(predicted, tmp_path):
    root = dataset(dataset(tmp_path / "data", write_tiff), write_ct)
    run = trained(tmp_path / "run", root, split={"kind": "own"})
    tiff, ct = root / "test/dark/4.tif", root / "test/dark/4.dcm"
    of_tiff, of_ct = predicted(run, tiff).rows, predicted(run, ct, "--window", -1024, 3071).rows
    save(tmp_path / "bright.tif", np.full((8, 8), 60000, np.uint16))
    assert "clipped to 0 to 4095" in predicted(run, tmp_path / "bright.tif").said

    (run / "w0/samples.json").unlink()
    assert predicted(run, tiff).rows == of_tiff and predicted(run, ct, "--window", -1024, 3071).rows == of_ct

    # The folder of a study's organiser. Without a declared window, its sites have used the whole range of CT.
    (run / "w0/data.json").unlink()
    sites.write(run, sites.Study([]))
    settings = yaml.safe_load((run / "experiment.yaml").read_text())
    settings["security"]["study"] = "0123456789abcdef"
    (run / "experiment.yaml").write_text(yaml.safe_dump(settings))
    assert predicted(run, ct).rows == of_ct and "--window" in predicted(run, tiff).refusal
    assert predicted(run, tiff, "--window", 0, 4095).rows == of_tiff
    (run / "experiment.yaml").write_text(yaml.safe_dump(settings | {"keep_local": ["head.bias"]}))
    assert "keep_local" in predicted(run, ct).refusal


def test_unreadable_files_are_named_and_the_others_predicted(run, photos, predicted, tmp_path):
    root = shutil.copytree(photos / "test", tmp_path / "new")
    (root / "dark/cut.jpg").write_bytes((root / "dark/0.jpg").read_bytes()[:900])
    for name in ("empty.png", "text.dcm", "broken.npz", "notes.txt", "Thumbs.db"):
        (root / name).write_text("" if "empty" in name else "nothing")
    (root / "gone.png").symlink_to("nowhere")
    np.savez(root / "nan.npz", images=np.full((1, 8, 8), np.nan))
    np.savez(root / "objects.npz", images=np.empty((1, 8, 8), object))
    shutil.copytree(root / "light", root / "purple")
    found = predicted(run, root)
    assert found.code == 0 and len(found.rows) == 12 and found.rows["purple/0.jpg"] == found.rows["light/0.jpg"]
    named = {line.split()[5].rstrip(":") for line in found.said.splitlines() if "no prediction for" in line}
    assert named == {"dark/cut.jpg", "empty.png", "text.dcm", "broken.npz", "gone.png", "nan.npz#0", "objects.npz"}
    assert "no class purple" in found.said and "notes.txt" in found.said


@pytest.mark.parametrize("shape", [(4, 8, 8, 2), (4, 32, 32, 5), (32, 32, 3), (8, 8), (0, 8, 8)])
def test_arrays_that_are_no_images_are_refused(shape, run, predicted, tmp_path):
    np.save(tmp_path / "x.npy", noise(0, *shape))
    assert "x.npy" in predicted(run, tmp_path / "x.npy").refusal


@pytest.mark.slow
def test_bad_requests_write_nothing(run, photos, predicted, tmp_path):
    (tmp_path / "empty").mkdir()
    assert "has no images" in predicted(run, tmp_path / "empty").refusal
    assert "there is no" in predicted(run, tmp_path / "missing").refusal
    assert ".csv or .npz" in predicted(run, photos, out="out.xlsx").refusal
    assert "generate" in predicted(FOLDERS / "local", photos).refusal
    assert "cuda:9" in predicted(run, photos, "--device", "cuda:9").refusal
    with pytest.raises(SystemExit, match="2"):
        predicted(run, photos, "--device", "cuda:x")
    assert list(tmp_path.iterdir()) == [tmp_path / "empty"]
    np.savez(file := tmp_path / "data.npz", images=noise(0, 2, 8, 8))
    with pytest.raises(UsageError, match="replace the input"):
        degan.Run(run).predict(file, out=file)


@pytest.mark.slow
def test_a_model_says_which_classes_it_has_never_seen(photos, predicted, tmp_path):
    run = trained(tmp_path / "run", photos, classes=[*CLASSES, "rare"], split={"kind": "own"})
    assert "without any rare" in predicted(run, photos / "test").said


@pytest.mark.slow
def test_cells_stay_text(predicted, tmp_path):
    kept = ["cat", "3", "-1", "may", "1.png", "T-shirt/top", "HER2+", "ödem", "a b"]
    marked = ["=1+1", "+", "-ve", "@A1", "007", "1e3", "1.50", "1-2", "3/4", "10%", "TRUE", "MARCH1", "'a", " =A1"]
    assert list(map(escape_cell, kept + marked)) == kept + [f"'{name}" for name in marked]

    np.savez(tmp_path / "data.npz", images=noise(0, 30, 8, 8), labels=np.arange(30) % 3)
    run = trained(tmp_path / "run", tmp_path / "data.npz", classes=["=a;b", "file", 'c,"d"'])
    for name in ("=cmd().png", "two\nlines.png"):
        save(tmp_path / "new" / name, noise(0, 8, 8))
    found = predicted(run, tmp_path / "new")
    assert found.head == ["file", "prediction", "'=a;b", "'file", 'c,"d"']
    assert list(found.rows) == ["'=cmd().png", "two\\nlines.png"]


@pytest.mark.slow
def test_python_and_npz_have_the_same_answers(run, photos, predicted, tmp_path):
    table, result = predicted(run, photos / "test"), degan.Run(run).predict(photos / "test", tmp_path / "a.npz")
    assert result.files == list(table.rows) and result.predictions == [row[0] for row in table.rows.values()]
    with np.load(tmp_path / "a.npz") as stored:
        assert stored["files"].tolist() == result.files and stored["predictions"].tolist() == result.predictions
        assert tuple(stored["class_names"]) == CLASSES and (stored["probabilities"] == result.probabilities).all()
    assert json.dumps(degan.load(run).description["class_names"]) == json.dumps(CLASSES)


@pytest.mark.slow
def test_a_large_array_is_never_in_memory_and_shows_progress(run, predicted, tmp_path, monkeypatch):
    np.savez_compressed(tmp_path / "large.npz", images=np.zeros((130, 300, 300), np.uint8))
    monkeypatch.setattr(running, "time", types.SimpleNamespace(monotonic=iter(range(0, 10**6, 11)).__next__))
    Image.init()
    tracemalloc.start()
    found = predicted(run, tmp_path / "large.npz")
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert len(found.rows) == 130 and peak < 130 * 300 * 300 / 4
    assert "predicting: 49%, 64 samples" in found.said


@pytest.mark.slow
@on_device
def test_a_device_gives_the_same_answers(device, run, photos):
    there, here = (degan.Run(run).predict(photos / "test", device=name) for name in (str(device), "cpu"))
    np.testing.assert_allclose(there.probabilities, here.probabilities, atol=5e-3)


def test_an_ambiguous_array_and_a_label_list_as_the_output_are_refused(run, photos, tmp_path):
    with pytest.raises(UsageError, match="1 x 3 x H x W"):
        degan.Run(run).predict(noise(0, 3, 8, 8))
    (labels := tmp_path / "labels.csv").write_text("file,label\n0.png,dark\n")
    assert predict.main([str(run), str(photos), "--out", str(labels)]) == 2
    assert labels.read_text() == "file,label\n0.png,dark\n"
