"""The same voxels in every pair of formats: the probabilities of the training, or one note, or a refusal."""

import functools
import json
from pathlib import Path

import nibabel
import numpy as np
import pytest
from safetensors import safe_open
from safetensors.torch import load_file, save_file

import degan
from degan.cli import evaluate, export
from degan.errors import UsageError
from degan.trained.prediction.run import Request, predict
from tests.degan.trained.prediction.conftest import CLASSES, as_in_training, noise, trained
from tests.support.pictures import save, save_dicom
from tests.support.tiers import release_except

pytestmark = pytest.mark.slow

AXIAL, CORONAL = [1, 0, 0, 0, 1, 0], [1, 0, 0, 0, 0, -1]
MR = {"Modality": "MR", "SOPClassUID": "1.2.840.10008.5.1.4.1.1.4", "ImageOrientationPatient": AXIAL}
CT = MR | {"Modality": "CT", "SOPClassUID": "1.2.840.10008.5.1.4.1.1.2", "RescaleSlope": 1, "RescaleIntercept": -1024}
TWELVE_BITS = {"BitsStored": 12, "HighBit": 11}
TRAIN, NEW = range(8), range(10, 14)


def voxels(seed: int) -> np.ndarray:
    """Even numbers within 12 bits. The classes differ in brightness."""
    return 300 + 1400 * (seed % 2) + 2 * noise(seed, 8, 8, top=500, dtype=np.uint16)


def own_window(values: np.ndarray) -> dict:
    return {"WindowCenter": int(values.mean()), "WindowWidth": int(np.ptp(values))}


def nifti(path: Path, values: np.ndarray) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    nibabel.save(nibabel.Nifti1Image(values.T[:, :, None], np.diag([-1.0, -1, 1, 1])), path.with_suffix(".nii"))


def dicom(path: Path, values: np.ndarray, **fields) -> None:
    save_dicom(path.with_suffix(".dcm"), values, **fields)


def as_bytes(values: np.ndarray) -> np.ndarray:
    return (values // 16).astype(np.uint8)


# A function writes one file; a type stands for one .npz file with all images.
FORMATS = {
    "nifti": nifti,
    "png16": lambda path, v: save(path.with_suffix(".png"), v),
    "tiff16": lambda path, v: save(path.with_suffix(".tif"), v),
    "tiff_float": lambda path, v: save(path.with_suffix(".tif"), v.astype(np.float32)),
    "npz_int": np.int16,
    "npz_float": np.float32,
    "mr": lambda path, v: dicom(path, v, **MR),
    "mr_slope": lambda path, v: dicom(path, (v + 100) // 2, **MR, RescaleSlope=2, RescaleIntercept=-100),
    "mr_half_slope": lambda path, v: dicom(path, 2 * v, **MR, RescaleSlope=0.5, RescaleIntercept=0),
    "mr_12_bits": lambda path, v: dicom(path, v, **MR, **TWELVE_BITS),
    "mr_one_window": lambda path, v: dicom(path, v, **MR, WindowCenter=1500, WindowWidth=2800),
    "mr_own_windows": lambda path, v: dicom(path, v, **MR, **own_window(v)),
    "monochrome1": lambda path, v: dicom(path, 4095 - v, **MR, **TWELVE_BITS, PhotometricInterpretation="MONOCHROME1"),
    "ct": lambda path, v: dicom(path, v + 1024, **CT),
    "ct_one_window": lambda path, v: dicom(path, v + 1024, **CT, WindowCenter=1200, WindowWidth=1600),
    "ct_own_windows": lambda path, v: dicom(path, v + 1024, **CT, **own_window(v)),
    "png8": lambda path, v: save(path.with_suffix(".png"), as_bytes(v)),
    "nifti8": lambda path, v: nifti(path, as_bytes(v)),
    "npz8": np.uint8,
    "dicom8": lambda path, v: dicom(path, as_bytes(v), **MR),
    "dicom8_own_windows": lambda path, v: dicom(path, as_bytes(v), **MR, **own_window(as_bytes(v))),
}
NARROW = {name for name in FORMATS if "8" in name}
HAS_WINDOW = {name for name in FORMATS if "window" in name}
RANGE_IN_HEADER = {"mr_12_bits", "mr_one_window", "mr_own_windows", "monochrome1"}
# The floats of the training have no standard range, so theirs is that of its values.
EXTREMES = {"tiff_float", "npz_float", "mr_half_slope"}
# One for each way in which `degan evaluate` passes a range to a decoder.
EVALUATED = {"nifti", "npz_float", "mr_own_windows", "ct", "dicom8_own_windows"}
SAME, SAME_WITH_NOTE, NOTE, REFUSED = "same", "same, with a note", "other, with a note", "refused"


def expected(training: str, new: str) -> str:
    if training == new:
        return SAME
    if new in NARROW:
        return SAME if training in NARROW - {"dicom8_own_windows"} else NOTE
    if training in NARROW or training == "mr_own_windows":
        if training == "mr_own_windows" and new in HAS_WINDOW:
            # The rule of the training applies, and equal windows give equal samples.
            return SAME if new == "ct_own_windows" else "its window"
        return NOTE if new in RANGE_IN_HEADER else REFUSED
    if training == "monochrome1":
        return NOTE if new in HAS_WINDOW & RANGE_IN_HEADER else SAME_WITH_NOTE
    if new == "monochrome1":
        is_12_bits = training not in EXTREMES and "window" not in training and training != "ct"
        return SAME_WITH_NOTE if is_12_bits else NOTE
    if training.startswith("ct") and not new.startswith("ct"):
        return SAME_WITH_NOTE
    return SAME


def write(root: Path, name: str, seeds: range) -> Path:
    """The images in the order of their classes."""
    writer, seeds = FORMATS[name], sorted(seeds, key=lambda seed: seed % 2)
    if isinstance(writer, type):
        images = np.stack([as_bytes(voxels(seed)) if writer is np.uint8 else voxels(seed) for seed in seeds])
        root.mkdir(parents=True)
        labels = np.array(seeds) % 2
        np.savez(root / "data.npz", images=images.astype(writer), labels=labels, class_names=np.array(CLASSES))
    else:
        for seed in seeds:
            writer(root / CLASSES[seed % 2] / str(seed), voxels(seed))
    return root


@pytest.fixture(scope="module", autouse=True)
def with_earlier_releases():
    """Their models may have trained on CT without a window."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("degan.data.readiness.check_settled", lambda found: None)
        yield


@pytest.fixture(scope="module")
def folder(tmp_path_factory) -> Path:
    return tmp_path_factory.mktemp("formats")


@pytest.fixture(scope="module")
def run_of(folder):
    # The training has the new voxels too, so that they are within the range of its floats.
    return functools.cache(lambda name: trained(folder / f"run_{name}", write(folder / name, name, range(14))))


@pytest.fixture(scope="module")
def new_in(folder):
    return functools.cache(lambda name: write(folder / f"new_{name}", name, NEW))


def predictions(model: Path, root: Path):
    return predict(Request(model, [root]), keeps_answers=True)


def evaluated(capsys, model: Path, root: Path, *words: str) -> tuple[float, list[str]]:
    """The loss on all images, and the warnings about their scaling."""
    capsys.readouterr()
    code = evaluate.main([str(model), "--json", "--set", f"data.root={root}", *words])
    out, err = capsys.readouterr()
    assert code == 0, err
    loss = next(one["value"] for one in map(json.loads, out.splitlines()) if one["metric"] == "loss")
    return loss, [line for line in err.splitlines() if any(name in line for name in (" more: ", "data.npz: "))]


def loss_of(probabilities: np.ndarray) -> float:
    return float(-np.log(probabilities[range(4), [0, 0, 1, 1]]).mean())


def exported(run: Path, file: Path) -> Path:
    assert export.main([str(run), "--out", str(file), "--no-card"]) == 0
    return file


@pytest.mark.costly
@pytest.mark.parametrize("training", release_except(FORMATS, "png16", "mr_own_windows", "ct"))
def test_every_pair_of_formats(training, run_of, new_in, tmp_path, capsys):
    run = run_of(training)
    file = exported(run, tmp_path / "model.safetensors")
    reference = predictions(run, new_in(training)).probabilities
    in_training = np.concatenate([as_in_training(run, part)[1] for part in ("train", "test")])
    assert np.abs(reference[:, None] - in_training).max(axis=2).min(axis=1).max() < 1e-6

    for new in FORMATS:
        outcome = expected(training, new)
        if outcome == REFUSED:
            with pytest.raises(UsageError, match="--window"):
                predictions(file, new_in(new))
        else:
            found = predictions(file, new_in(new))
            is_same = np.allclose(found.probabilities, reference, atol=1e-6, rtol=0)
            assert not found.failed and is_same == (outcome in (SAME, SAME_WITH_NOTE)), new
            assert len(found.notes) == (outcome in (SAME_WITH_NOTE, NOTE)), (new, found.notes)

        if new in EVALUATED:
            loss, warnings = evaluated(capsys, file, new_in(new), "--part", "all")
            assert len(warnings) == (outcome in (SAME_WITH_NOTE, NOTE, REFUSED)), (new, warnings)
            assert outcome == REFUSED or loss == pytest.approx(loss_of(found.probabilities), abs=1e-5), new


@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize("words", [(), ("--part", "all")])
@pytest.mark.parametrize(("training", "new"), [("nifti", "mr_own_windows"), ("ct_one_window", "npz_float")])
def test_a_run_folder_is_evaluated_as_it_predicts(training, new, words, run_of, tmp_path, capsys):
    root = write(tmp_path / "new", new, range(20, 24))
    reference = predictions(run_of(training), write(tmp_path / "same", training, range(20, 24))).probabilities
    assert evaluated(capsys, run_of(training), root, *words)[0] == pytest.approx(loss_of(reference), abs=1e-5)


def test_the_test_part_of_another_folder_is_scaled_as_in_training(run_of, tmp_path, capsys):
    write(tmp_path / "new/train", "mr_own_windows", range(30, 34))
    write(tmp_path / "new/test", "mr_own_windows", range(20, 24))
    reference = predictions(run_of("nifti"), write(tmp_path / "same", "nifti", range(20, 24))).probabilities
    loss, _ = evaluated(capsys, run_of("nifti"), tmp_path / "new", "--part", "test")
    assert loss == pytest.approx(loss_of(reference), abs=1e-5)


def test_arrays_in_memory_and_values_in_another_unit(run_of, new_in):
    run, images = degan.Run(run_of("mr_one_window")), np.stack([voxels(seed) for seed in (10, 12, 11, 13)])
    assert (run.predict(images).probabilities == run.predict(new_in("mr_one_window")).probabilities).all()
    (note,) = degan.Run(run_of("nifti")).predict(images / 4095).notes
    assert "another unit" in note and "--window" in note

    run = degan.Run(run_of("png8"))
    found = run.predict(as_bytes(images).astype(np.int64))
    assert (found.probabilities == run.predict(new_in("png8")).probabilities).all() and len(found.notes) == 1


def test_a_training_with_several_ranges_keeps_each_and_lends_none(new_in, tmp_path):
    write(tmp_path / "data", "nifti", range(4))
    run = trained(tmp_path / "run", write(tmp_path / "data", "ct", range(4, 8)))
    assert not predictions(run, new_in("png16")).notes and not predictions(run, new_in("ct_own_windows")).notes
    assert "own window" in predictions(run, new_in("mr_own_windows")).notes[0]
    with pytest.raises(UsageError, match="--window"):
        predictions(run, new_in("tiff_float"))


@pytest.mark.costly
def test_a_declared_window_applies_to_all_formats_but_8_bits(new_in, tmp_path):
    run = trained(tmp_path / "run", write(tmp_path / "data", "nifti", TRAIN), window=[500, 2000])
    reference = predictions(run, new_in("nifti")).probabilities
    for new in FORMATS.keys() - {"monochrome1"}:
        found = predictions(run, new_in(new))
        assert (found.probabilities == reference).all() == (not found.notes) == (new not in NARROW), new


def test_another_plane_is_named(run_of, tmp_path, capsys):
    for seed in NEW:
        path = tmp_path / "new" / CLASSES[seed % 2] / str(seed)
        dicom(path, voxels(seed + 10), **MR | {"ImageOrientationPatient": CORONAL if seed < 12 else AXIAL})
    for model in (run_of("nifti"), exported(run_of("nifti"), tmp_path / "model.safetensors")):
        (note,) = predictions(model, tmp_path / "new").notes
        assert "10.dcm and 1 more: coronal" in note and "axial" in note
        assert evaluated(capsys, model, tmp_path / "new")[1] == [f"degan evaluate: {note}"]
    assert not predictions(run_of("png16"), tmp_path / "new").notes

    run = trained(tmp_path / "run", write(tmp_path / "data", "nifti", TRAIN), plane="axial")
    assert len(predictions(run, tmp_path / "new").failed) == 2
    assert evaluate.main([str(run), "--set", f"data.root={tmp_path / 'new'}"]) == 0
    assert "2 files are left out" in capsys.readouterr().err


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("training", "same", "noted"),
    [
        ("nifti", "mr_own_windows", "png8"),
        ("mr_own_windows", "mr_own_windows", "mr_12_bits"),
        ("png8", "npz8", "mr_12_bits"),
    ],
)
def test_runs_and_exports_without_recorded_formats(training, same, noted, new_in, tmp_path):
    run = trained(tmp_path / "run", write(tmp_path / "data", training, TRAIN))
    reference = predictions(run, new_in(training)).probabilities
    file = exported(run, tmp_path / "model.safetensors")
    with safe_open(file, "pt") as stored:
        described = json.loads(stored.metadata()["degan"])
    del described["preprocessing"]["formats"], described["classes_digest"]
    save_file(load_file(file), tmp_path / "old.safetensors", {"degan": json.dumps(described)})
    record = json.loads((run / "w0/samples.json").read_text())
    del record["formats"]
    (run / "w0/samples.json").write_text(json.dumps(record))

    for model in (run, tmp_path / "old.safetensors"):
        for new in (training, same):
            found = predictions(model, new_in(new))
            assert (found.probabilities == reference).all() and not found.notes
        assert len(predictions(model, new_in(noted)).notes) == 1
