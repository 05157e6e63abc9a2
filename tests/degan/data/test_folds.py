"""Folds by patient: disjoint, covering, and independent of names and order."""

import numpy as np
import pytest
import torch
from sklearn.model_selection import StratifiedGroupKFold
from torch import nn

import degan.settings
from degan import user_code
from degan.data import folds
from degan.datasets import dataset
from degan.errors import DataError, SettingsError
from degan.settings.schema.data import Data, RunData
from tests.support.pictures import save

# Each sample holds its own number. Patient p has the samples 3p to 3p + 2, of the class p mod 2.
COUNT = 36


@pytest.fixture(autouse=True)
def no_code_afterwards():
    yield
    user_code.give({})


def image(number):
    return np.array([number] * 15 + [255], np.uint8).reshape(4, 4)


def as_folder(root, order):
    rows = ["file,label,patient"]
    for place, number in enumerate(order):
        save(root / f"{place:02d}.png", image(number))
        rows.append(f"{place:02d}.png,{'ab'[number // 3 % 2]},p{order.index(number // 3 * 3)}")
    (root / "labels.csv").write_text("\n".join(rows))
    return {"name": "folder", "root": str(root), "group_by": "patient"}


def as_archive(root, order):
    root.mkdir()
    numbers = np.array(order)
    np.savez(root / "all.npz", images=np.stack(list(map(image, order))), labels=numbers // 3 % 2, who=numbers // 3)
    return {"name": "folder", "root": str(root), "group_by": "who"}


class Table(torch.utils.data.Dataset):
    def __init__(self, order, noise=0.0):
        self.order, self.noise, self.who = order, noise, [number // 3 for number in order]

    def __len__(self):
        return len(self.order)

    def __getitem__(self, index):
        value = self.order[index] / 127.5 - 1 + self.noise * np.random.default_rng().random()
        return torch.full((2,), value), self.who[index] % 2


def as_table(root, order, noise=0.0):
    user_code.give({"dataset": Table(order, noise), "classifier": lambda: nn.Linear(2, 2)})
    return {"name": "own", "group_by": "who"}


def as_raw(root, order, noise=0.0, is_declared=True):
    user_code.give({"dataset": Table(order, noise), "model": lambda: nn.Linear(2, 2), "loss": nn.functional.nll_loss})
    return {"name": "own", "group_by": "who", **({"classes": (0, 1)} if is_declared else {})}


def numbers_of(source):
    samples = (source.take([index]) for index in range(len(source)))
    return {round((float((one[0] if isinstance(one, list) else one).flatten()[0]) + 1) * 127.5) for one in samples}


def parts_of(data):
    whole = dataset(data)
    return [numbers_of(part) for part in (whole.read("train"), whole.valid or [], whole.read("test"))]


@pytest.mark.slow
@pytest.mark.parametrize("kind", [as_folder, as_archive, as_table, as_raw])
def test_folds_cover_the_data_by_patient_in_any_order(kind, tmp_path):
    found = []
    for seed in (1, 2):
        settings = kind(tmp_path / str(seed), np.random.default_rng(seed).permutation(COUNT).tolist())
        found.append([parts_of(Data(**settings, folds=3, fold=fold, validation=0.25)) for fold in range(3)])
    assert found[0] == found[1]
    assert sorted(number for _, _, test in found[0] for number in test) == list(range(COUNT))
    for parts in found[0]:
        assert list(map(len, parts)) == [18, 6, 12] and set().union(*parts) == set(range(COUNT))
        assert [len({number // 3 for number in part}) for part in parts] == [6, 2, 4]
        assert sum(number // 3 % 2 for number in parts[2]) == 6


@pytest.mark.parametrize("kind", [as_table, as_raw])
def test_random_augmentation_does_not_move_a_sample_between_readings(kind):
    tested = []
    for fold in range(3):
        tested += parts_of(Data(**kind(None, list(range(COUNT)), noise=0.001), folds=3, fold=fold))[2]
    assert sorted(tested) == list(range(COUNT))


@pytest.mark.slow
def test_a_test_folder_stays_unused_and_copies_stay_together(tmp_path):
    for number in range(12):
        save(tmp_path / ("test" if number > 9 else "train") / "ab"[number % 2] / f"{number}.png", image(number))
    save(tmp_path / "train/a/copy.bmp", image(0))
    data = [Data(name="folder", root=str(tmp_path), folds=5, fold=fold) for fold in range(5)]
    assert sorted(number for one in data for number in parts_of(one)[2]) == list(range(10))
    assert all(train | test == set(range(10)) and not train & test for train, _, test in map(parts_of, data))
    assert dataset(data[0]).record("folder").in_folds == 11


def test_a_split_by_class_has_the_labels_of_a_raw_dataset():
    split = degan.settings.schema.data.Dirichlet()
    whole = dataset(Data(**as_raw(None, list(range(COUNT)), is_declared=False), split=split, folds=3, fold=0))
    assert np.bincount(whole.read("train").labels).tolist() == [12, 12]


@pytest.mark.slow
def test_with_an_epsilon_no_patient_moves_another(tmp_path):
    all_of, fewer = (
        parts_of(RunData(**as_folder(tmp_path / str(first), list(range(first, COUNT))), folds=2, fold=1, private=True))
        for first in (0, 9)
    )
    assert fewer[2] == all_of[2] - set(range(9)) != set()


@pytest.mark.slow
@pytest.mark.parametrize("kind", [as_folder, as_archive])
def test_with_an_epsilon_folds_need_no_held_out_patient(kind, tmp_path):
    settings = kind(tmp_path / "data", list(range(12))) | {"private": True}
    with pytest.raises(DataError, match="privacy.epsilon"):
        dataset(RunData(**settings))
    tested = [number for fold in range(3) for number in parts_of(RunData(**settings, folds=3, fold=fold))[2]]
    assert sorted(tested) == list(range(12))


def test_the_classes_are_as_balanced_as_in_scikit_learn():
    random = np.random.default_rng(0)
    patients = np.repeat(np.arange(90), random.geometric(0.3, 90))
    labels = random.choice(3, 90, p=[0.7, 0.2, 0.1])[patients]
    theirs = np.zeros(len(labels), int)
    for fold, (_, test) in enumerate(StratifiedGroupKFold(5).split(labels, labels, patients)):
        theirs[test] = fold

    def imbalance(fold):
        return np.std(
            [np.bincount(labels[fold == one], minlength=3) / np.bincount(labels) for one in range(5)], 0
        ).mean()

    ours = folds.assign(labels.tolist(), patients.tolist(), 5)
    assert len(set(zip(patients, ours, strict=True))) == 90 and imbalance(ours) <= imbalance(theirs) + 1e-12


def test_too_few_patients_are_refused(tmp_path):
    with pytest.raises(DataError, match=r"data\.folds: .* has 12"):
        dataset(Data(**as_folder(tmp_path, list(range(COUNT))), folds=13, fold=0))


@pytest.mark.parametrize(("data", "named"), [({"fold": 1}, r"data\.folds"), ({"fold": 3, "folds": 3}, "0 to 2")])
def test_a_fold_that_does_not_exist_is_refused(data, named):
    with pytest.raises(SettingsError, match=rf"data\.fold: .*{named}"):
        degan.settings.build({"name": "a", "data": {"name": "digits", **data}, "classifier": {"name": "logistic"}})
