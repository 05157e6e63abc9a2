"""Own data in the forms in which people have it: arrays, lists, pairs, maps; labels and class names of any type."""

from collections import UserDict
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
from PIL import Image
from torch.utils.data import TensorDataset, random_split

from degan import user_code
from degan.data.custom.forms import datasets_of, group_by_part
from degan.data.custom.source import build_data_set
from degan.errors import UsageError
from tests.support.pictures import everything, own_record, own_source

COUNT = 12
PICTURES = np.random.default_rng(1).integers(0, 256, (COUNT, 9, 13, 3), dtype=np.uint8)
LABELS = np.arange(COUNT) % 3
FIRST = torch.from_numpy(PICTURES.transpose(0, 3, 1, 2) / 127.5 - 1).float()
PAIRS = [(picture, int(label)) for picture, label in zip(FIRST, LABELS, strict=True)]
ONE_HOT = np.eye(3)[LABELS]


class Both(NamedTuple):
    label: int
    image: Any


@dataclass
class Record:
    image: Any
    label: int
    patient: str = "unknown"


@pytest.fixture(autouse=True)
def nothing_stays():
    yield
    user_code.give({})


def read(given):
    user_code.give({"dataset": given})
    return own_source("train"), own_source("test"), own_record()


@pytest.mark.parametrize(
    "given",
    [
        PAIRS,
        tuple(PAIRS),
        (PICTURES, LABELS),
        (FIRST, torch.from_numpy(LABELS)),
        (FIRST.numpy(), LABELS[:, None]),
        (list(FIRST), LABELS.tolist()),
        (PICTURES, ONE_HOT),
        (PICTURES, ONE_HOT.tolist()),
        (PICTURES, torch.from_numpy(ONE_HOT)),
        [{"image": Image.fromarray(x), "label": y} for x, y in zip(PICTURES, LABELS, strict=True)],
        [{"pixel_values": x, "labels": y, "id": "7"} for x, y in zip(FIRST, LABELS, strict=True)],
        [UserDict(img=x, target=y) for x, y in zip(FIRST, LABELS, strict=True)],
        [Both(y, x) for x, y in zip(FIRST, LABELS, strict=True)],
        [Record(x, y) for x, y in zip(FIRST, LABELS, strict=True)],
        {"image": list(PICTURES), "label": LABELS},
        {"x": FIRST, "y": LABELS},
        TensorDataset(FIRST, torch.from_numpy(LABELS)),
        [PICTURES, LABELS],
        (PAIRS, None),
        (TensorDataset(FIRST, torch.from_numpy(LABELS)),),
        lambda: (PICTURES, LABELS),
    ],
    ids=lambda given: type(given).__name__,
)
def test_one_set_in_any_form_has_a_tenth_held_out(given):
    train, test, found = read(given)
    assert (len(train), len(test), train.classes) == (COUNT - 2, 2, ("0", "1", "2"))
    assert found.parts == "a seeded tenth is held out for testing"
    seen = np.concatenate([everything(train), everything(test)])
    order = [int(np.abs(FIRST.numpy() - one).reshape(COUNT, -1).max(axis=1).argmin()) for one in seen]
    assert sorted(order) == list(range(COUNT)) and np.abs(seen - FIRST.numpy()[order]).max() < 1e-6
    assert [*train.labels, *test.labels] == [LABELS[number] for number in order]


@pytest.mark.parametrize(
    "given",
    [
        (PICTURES, PICTURES[:4]),
        (PAIRS, PAIRS[:4]),
        (PAIRS[:2] * 6, PAIRS[:2] * 2),
        random_split(TensorDataset(FIRST.repeat(2, 1, 1, 1)[:16]), [12, 4]),
        (tuple(PAIRS), tuple(PAIRS[:4])),
        ((PICTURES, LABELS), (PICTURES[:4], LABELS[:4])),
        ((PICTURES, ONE_HOT), (PICTURES[:4], ONE_HOT[:4])),
        {"train": PAIRS, "test": PAIRS[:4]},
        {"train": PAIRS, "validation": {"image": PICTURES[:4], "label": LABELS[:4]}},
        {"train": PAIRS, "test": PAIRS[:4], "validation": PAIRS[:7]},
        {"x_train": PICTURES, "y_train": LABELS, "x_test": PICTURES[:4], "y_test": LABELS[:4]},
        {"train_images": PICTURES, "train_labels": LABELS, "val_images": PICTURES[:4], "val_labels": LABELS[:4]},
        lambda: (PAIRS, PAIRS[:4]),
        lambda part: PAIRS if part == "train" else PAIRS[:4],
        lambda part: (PICTURES, LABELS) if part == "train" else (PICTURES[:4], LABELS[:4]),
    ],
    ids=lambda given: type(given).__name__,
)
def test_a_pair_is_for_training_and_testing(given):
    train, test, found = read(given)
    assert (len(train), len(test), found.parts) == (COUNT, 4, "your own")


@pytest.mark.parametrize("length", [2, 3])
@pytest.mark.parametrize("labels", [LABELS, ONE_HOT, np.array(["a", "b", "c"])[LABELS]])
def test_two_samples_are_no_pair_of_data_sets(length, labels):
    items = tuple((Image.fromarray(x), y) for x, y in zip(PICTURES[:length], labels, strict=False))
    assert datasets_of(items) == [items]
    items = tuple((x, y) for x, y in zip(PICTURES[:length], labels, strict=False))
    (found,) = datasets_of(items)
    assert found is items


def test_points_as_plain_numbers():
    train, _, found = read([(0.5, k / COUNT) for k in range(COUNT)])
    assert (train.sample_shape, train.classes, found.sizes) == ((2,), ("0",), ())


@pytest.mark.parametrize(
    ("given", "line"),
    [
        (5, "a int; .*__len__"),
        ("/data/mine", "path /data/mine.*name: folder"),
        (iter(PAIRS), "your dataset is a list_iterator; expected a dataset"),
        ([], "your dataset has no samples"),
        (tuple(PAIRS[:2]), "2 samples.*at least 3"),
        ((TensorDataset(FIRST),) * 3, r"your data has 3 datasets; expected one, \(train, test\), or"),
        ((PICTURES, LABELS[:5]), "12 samples but 5 labels"),
        (
            {"picture": PICTURES, "image": PICTURES},
            "picture, image; .*one image",
        ),
        ([{"photo": 1}] * 5, "sample [0-9] .*has photo; .*one image"),
        ([{"image": FIRST[0], "fine_label": 1, "coarse_label": 0}] * 5, "data.label_column: fine_label"),
        ((PAIRS, [(FIRST[0, :, :5], 0)]), "test .*3 x 5 x 13.*training .*3 x 9 x 13"),
    ],
)
def test_other_forms_are_one_line(given, line):
    with pytest.raises(UsageError, match=line) as caught:
        read(given)
    assert "\n" not in str(caught.value)


# --- labels and classes -----------------------------------------------------------------------------


class Named:
    """A dataset with labels and names of classes."""

    def __init__(self, labels, **names):
        self.labels = labels
        vars(self).update(names)

    def __len__(self):
        return len(self.labels)

    def __getitem__(self, number):
        return FIRST[number], self.labels[number]


def classes_of(labels, **names):
    data_set = build_data_set([Named(labels, **names), Named(labels, **names)])
    return data_set.read("train").classes, data_set.read("train").labels.tolist()


@pytest.mark.parametrize(
    "label",
    [2, 2.0, True + 1, np.int8(2), np.float32(2), np.array(2), np.array([2]), torch.tensor(2), torch.tensor([2.0])]
    + [[0, 0, 1], (0.0, 0.0, 1.0), np.eye(3)[2], torch.eye(3)[2], np.eye(3, dtype=bool)[2]],
    ids=repr,
)
def test_a_label_is_a_number_of_any_type_or_one_hot(label):
    assert classes_of([0, label]) == (("0", "1", "2"), [0, 2])


def test_one_hot_labels_tell_the_number_of_classes():
    assert classes_of([np.eye(5)[1], np.eye(5)[0]]) == (tuple("01234"), [1, 0])


def test_names_as_labels_are_numbered_in_their_order_over_both_parts():
    data_set = build_data_set([Named(["dog", np.str_("cat")]), Named([b"ant", "dog"])])
    assert data_set.read("train").classes == ("ant", "cat", "dog")
    assert (data_set.read("train").labels.tolist(), data_set.read("test").labels.tolist()) == ([2, 1], [0, 2])
    assert classes_of(["dog", "cat"], classes=["dog", "cat"]) == (("dog", "cat"), [0, 1])


def test_without_labels_there_is_one_class():
    assert classes_of([None, None]) == (("0",), [0, 0])
    data_set = build_data_set([Named([1, 0]), Named([None, None])])
    assert data_set.record("own").unsettled[0].startswith("the test samples have no labels")


@pytest.mark.parametrize(
    "classes",
    [
        ("cat", "dog"),
        ["cat", "dog"],
        np.array(["cat", "dog"]),
        {"cat": 0, "dog": 1}.keys(),
        {"dog": 1, "cat": 0},
        {1: "dog", 0: "cat"},
        {"1": "dog", "0": "cat"},
        iter(["cat", "dog"]),
    ],
    ids=lambda classes: type(classes).__name__,
)
def test_names_of_classes_of_any_type(classes):
    named = Named([1, 0], classes=classes)
    assert build_data_set([named, Named([0])]).read("train").classes == ("cat", "dog")


def test_a_split_keeps_the_names_of_its_dataset():
    whole = TensorDataset(FIRST, torch.from_numpy(LABELS))
    whole.classes = ["ant", "bee", "cat"]
    assert read(random_split(whole, [8, 4]))[0].classes == ("ant", "bee", "cat")


def test_names_among_the_features_of_hugging_face_and_a_number_of_classes():
    features = {"image": object(), "label": SimpleNamespace(names=["cat", "dog"])}
    assert classes_of([1, 0], features=features)[0] == ("cat", "dog")
    assert classes_of([1, 0], classes=4)[0] == ("0", "1", "2", "3")


@pytest.mark.parametrize(
    ("labels", "names", "line"),
    [
        ([0, [0.3, 0.7]], {}, r"sample 1 has the label \[0.3, 0.7\]; expected a class's number or name, or a one-hot"),
        ([0, np.ones((9, 9))], {}, r"sample 1 has the label \[\[1. 1. .*\.\.\.; expected"),
        ([0, np.nan], {}, "sample 1 has the label nan; expected"),
        ([0, None], {}, "sample 1 .*label is None.* 0"),
        (["cat", "cow"], {"classes": ["cat", "dog"]}, "label cow.* cat, dog"),
        ([0, 1], {"classes": {"cat", "dog"}}, "classes are a set"),
        ([0, 1], {"classes": {"cat": 3, "dog": 7}}, "index from 0 to 1"),
    ],
)
def test_labels_and_names_that_do_not_fit_are_one_line(labels, names, line):
    with pytest.raises(UsageError, match=line) as caught:
        classes_of(labels, **names)
    assert "\n" not in str(caught.value)


class Hdf5(UserDict):
    """A file of h5py, which asks for names only."""

    def __contains__(self, name):
        if not isinstance(name, str):
            raise TypeError("A name should be string or bytes")
        return super().__contains__(name)


def test_a_file_of_hdf5():
    train, test, _ = read(Hdf5(images=PICTURES, labels=LABELS))
    assert (len(train), len(test), train.classes) == (COUNT - 2, 2, ("0", "1", "2"))


@pytest.mark.parametrize(
    ("given", "line"),
    [
        ((PAIRS, PAIRS), "the test samples are the training samples"),
        ((PICTURES, LABELS + 1), "no sample is of class 0; labels count from 0"),
        ((PICTURES, [f"patient {number}" for number in range(COUNT)]), "every sample has a different label"),
    ],
)
def test_parts_and_labels_that_are_probably_wrong_are_told(given, line):
    (warning,) = read(given)[2].warnings
    assert warning.startswith(line)


def test_a_list_that_is_given_again_is_looked_at_again():
    """As in a notebook, where a list grows between two calls of `degan.train`."""
    items = list(PAIRS)
    before = read(items)[2]
    items += PAIRS
    after = read(items)[2]
    assert sum(after.train + after.test) == 2 * sum(before.train + before.test)


@pytest.mark.parametrize("column", ["x", "pixel_values"])
@pytest.mark.parametrize("other", ["test", "validation", "valid", "val"])
def test_each_key_of_an_npz_belongs_to_one_split(column, other):
    splits = group_by_part({f"{column}_train": 1, "y_train": 2, f"x_{other}": 3, f"y_{other}": 4})
    assert splits == {"train": {column: 1, "y": 2}, other: {"x": 3, "y": 4}}
