"""No patient is in two parts: in a split, in folds, and after a start from an earlier run's weights."""

import numpy as np
import pytest

import degan
import degan.settings
from degan.datasets import dataset
from degan.utils.service_terms import MIN_PATIENTS
from tests.support import clinics
from tests.support.clinics import Clinic, Part
from tests.support.pictures import save

FOLDS = 3
# One site with all the clinics' patients.
WHOLE = Part(
    *(np.concatenate([one.whole[field] for one in clinics.CLINICS[:2]]) for field in (0, 1)),
    np.array([f"{site}-{patient}" for site, one in enumerate(clinics.CLINICS[:2]) for patient in one.whole.patients]),
)
NUMBERS = {pixels.tobytes(): number for number, pixels in enumerate(WHOLE.pixels)}
PRIVATE = {
    "classifier": {"name": "private", "image_size": clinics.SIDE},
    "privacy": {"epsilon": 3},
    "mode": {"name": "federated"},
    "run": {},
}


def values_of(root, numbers=slice(None), more=(), **data):
    """The settings for these of the images, without a split column."""
    part = Part(*(field[numbers] for field in WHOLE))
    Clinic(part, part, part).write(root, ["train"], has_split=False)
    declared = {"classes": clinics.CLASSES, "channels": 1, "group_by": "patient_id", "batch_size": 4}
    return {
        "name": "parts",
        "peers": 1,
        "data": {"name": "folder", "root": str(root), **declared, **data},
        "classifier": {"name": "logistic", "image_size": clinics.SIDE},
        "mode": {"name": "local"},
        "run": {"steps": 1, "evaluate_every": 0},
        **dict(more),
    }


def numbers_in(source):
    images = source.resized(clinics.SIDE).take(np.arange(len(source))).numpy()
    return [NUMBERS[((image[0] + 1) * 127.5).round().astype(np.uint8).tobytes()] for image in images]


def parts_of(values, run):
    """The numbers of the training, validation and test images."""
    whole = dataset(degan.settings.build(values).of_run(run / "w0").at_site(0).data)
    parts = []
    for source in (whole.read("train"), whole.valid, whole.read("test")):
        parts.append([] if source is None else numbers_in(source))
        if source is not None:
            # The source's groups are the patients, for the intervals and for epsilon.
            pairs = set(zip(source.groups.tolist(), WHOLE.patients[parts[-1]], strict=True))
            assert len(pairs) == len(set(source.groups.tolist())) == len(patients_of(parts[-1]))
    return parts


def patients_of(numbers):
    return set(WHOLE.patients[list(numbers)])


def assert_divides_patients(parts):
    assert sorted(number for part in parts for number in part) == list(range(len(NUMBERS)))
    assert sum(len(patients_of(part)) for part in parts) == WHOLE.patient_count


@pytest.mark.parametrize("is_private", [False, True])
@pytest.mark.parametrize("fold", [{}, {"folds": FOLDS, "fold": 1}], ids=["holdout", "fold"])
def test_each_patient_is_in_one_part(tmp_path, fold, is_private):
    values = values_of(
        tmp_path / "data", more=PRIVATE if is_private else {}, validation=0.25 * (not is_private), **fold
    )
    train, valid, test = parts = parts_of(values, tmp_path / "run")
    assert_divides_patients(parts)
    assert len(train) > len(test) > 0 and bool(valid) != is_private


@pytest.fixture(scope="module")
def earlier(tmp_path_factory):
    """A run on one image each of some patients, whose other images come later; and the images it has trained on."""
    folder = tmp_path_factory.mktemp("earlier")
    _, firsts, counts = np.unique(WHOLE.patients, return_index=True, return_counts=True)
    values = values_of(folder / "data", firsts[counts > 1][::2])
    degan.train(values, out=folder / "run", processes=False)
    return folder / "run", parts_of(values, folder / "run")[0]


def test_no_fold_tests_a_patient_on_whom_the_initial_weights_were_trained(earlier, tmp_path):
    (run, trained), tested = earlier, []
    for fold in range(FOLDS):
        values = values_of(tmp_path / "data", more={"init_from": str(run)}, folds=FOLDS, fold=fold)
        parts = parts_of(values, tmp_path / "run")
        assert_divides_patients(parts)
        tested += patients_of(parts[2])
    assert sorted(tested) == sorted(set(WHOLE.patients) - patients_of(trained))


def test_no_patient_on_whom_the_initial_weights_were_trained_is_held_out(earlier, tmp_path):
    run, trained = earlier
    values = values_of(tmp_path / "data", more={"init_from": str(run)}, validation=0.4)
    _, valid, test = parts = parts_of(values, tmp_path / "run")
    assert_divides_patients(parts)
    assert valid and test and not patients_of(valid + test) & patients_of(trained)


def test_min_patients_counts_patients_and_not_their_images(tmp_path, monkeypatch):
    values = values_of(tmp_path / "data", slice(30))
    patients = len(patients_of(parts_of(values, tmp_path / "run")[0]))
    (tmp_path / "run").mkdir()
    monkeypatch.setenv(MIN_PATIENTS, str(patients + 1))
    with pytest.raises(degan.RunError, match=rf"min_patients: .* {patients}\b"):
        degan.train(values, out=tmp_path / "run", processes=False)


def test_with_an_epsilon_a_patient_with_copies_of_others_images_moves_nobody_to_another_fold(tmp_path):
    values = values_of(tmp_path / "data", more=PRIVATE, folds=FOLDS, fold=1)
    before = patients_of(parts_of(values, tmp_path / "run")[2])
    with open(tmp_path / "data/labels.csv", "a") as file:
        for number in range(0, len(NUMBERS), 9):
            save(tmp_path / f"data/copy{number}.png", WHOLE.pixels[number])
            file.write(f"copy{number}.png,{clinics.CLASSES[WHOLE.labels[number]]},new\n")

    test = dataset(degan.settings.build(values).at_site(0).data).read("test")
    copied = set(range(0, len(NUMBERS), 9))
    assert set(numbers_in(test)) - copied == set(np.flatnonzero(np.isin(WHOLE.patients, list(before)))) - copied
