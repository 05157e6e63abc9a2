"""The validation part: the data's own, or held out by patient; sites without test data; external data."""

import msgspec
import numpy as np
import pytest
import torch
from torch.utils.data import TensorDataset

import degan.settings
from degan import user_code
from degan.datasets import dataset
from degan.errors import SettingsError, UsageError
from degan.settings.schema.data import Data, Own, RunData
from degan.storage.artifacts.rebuilding import load_settings
from tests.degan.data.test_growth import Site
from tests.support.pictures import everything, folder_of, make


@pytest.fixture(autouse=True)
def _nothing_stays(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    yield
    user_code.give({})


def images_of(source):
    return {image.tobytes() for image in everything(source.resized(4))}


def parts_of(data):
    whole = dataset(data)
    return [images_of(source) for source in (whole.read("train"), whole.valid, whole.read("test"))]


def external(data):
    return RunData(**msgspec.structs.asdict(data), external=True)


@pytest.mark.slow
def test_a_share_is_held_out_by_patient_and_the_test_part_stays(tmp_path):
    paths = [f"{'ab'[patient % 2]}/p{patient}/{image}.png" for patient in range(60) for image in range(3)]
    root = make(tmp_path / "set", *paths)
    patients = [
        images_of(dataset(external(folder_of(root / path.rpartition("/")[0]))).read("train")) for path in paths[::3]
    ]
    plain = dataset(folder_of(root, group_by="folder"))
    train, valid, test = parts_of(folder_of(root, group_by="folder", validation=0.2))

    assert plain.valid is None and test == images_of(plain.read("test"))
    assert train | valid == images_of(plain.read("train")) and not train & valid
    assert len(valid) == 30, "a fifth of the 27 patients of each class"
    assert all(patient <= valid or not patient & valid for patient in patients)


@pytest.mark.parametrize("name", ["digits", "gaussian-ring"])
def test_built_in_data_has_a_validation_share(name):
    plain, whole = dataset(Data(name=name)), dataset(Data(name=name, validation=0.1))
    assert len(whole.valid) + len(whole.read("train")) == len(plain.read("train"))
    assert len(whole.valid) == pytest.approx(0.1 * len(plain.read("train")), rel=0.03)
    assert sum(whole.record(name).valid) == len(whole.valid)


def test_a_validation_column_is_used_and_changes_neither_training_data_nor_digest(tmp_path):
    parts = ["train"] * 6 + ["test"] * 2 + ["val"] * 4
    rows = [f"{number}.png,{'ab'[number % 2]},{part}" for number, part in enumerate(parts)]
    found = []
    for name, count in (("with", 12), ("without", 8)):
        root = make(tmp_path / name, *(f"{number}.png" for number in range(count)))
        (root / "labels.csv").write_text("\n".join(["file_name,label,split", *rows[:count]]))
        found.append(dataset(folder_of(root, validation=0.3 * (name == "with"))).record("folder"))
    assert (found[0].train, found[0].valid, found[0].test) == ((3, 3), (2, 2), (1, 1))
    assert found[0].digest == found[1].digest and not found[1].valid


def test_a_validation_folder_that_cannot_be_read_stops_no_run(tmp_path):
    root = make(tmp_path / "set", "train/a/1.png", "test/a/1.png", "valid/a/1.png", "valid/other/1.png")
    assert dataset(folder_of(root)).record("folder").valid == (1,)
    (root / "valid/a/2.png").write_bytes(b"no image")
    found = dataset(folder_of(root)).record("folder")
    assert not found.valid and any("validation part is not used" in line for line in found.warnings)


@pytest.mark.costly
def test_a_resume_with_more_images_validates_on_nothing_that_was_trained_on(tmp_path, capsys):
    site = Site(tmp_path, capsys)
    site.add(range(20, 40))
    assert site.train(data={"validation": 0.25})[0] == 0
    before = parts_of(load_settings(site.run).data)
    site.add(range(40, 140))
    assert parts_of(folder_of(site.root, validation=0.25))[1] & before[0], "a new run would validate on such images"

    assert site.train(4, data={"validation": 0.25})[0] == 0
    after = parts_of(load_settings(site.run).data)
    assert all(old < new for old, new in zip(before, after, strict=True))


@pytest.mark.slow
def test_a_warm_start_validates_on_nothing_that_was_trained_on(tmp_path, capsys):
    site = Site(tmp_path, capsys)
    assert site.train()[0] == 0
    warm = site.settings(data={"validation": 0.25}, init_from=str(site.run)).of_run(tmp_path / "warm")
    whole = dataset(warm.data)
    assert whole.valid is None and any(line.startswith("data.validation") for line in whole.warnings)


def rows(first, count):
    return torch.arange(first, first + count).float()[:, None].repeat(1, 2), torch.arange(count) % 2


def own(given, is_raw, **settings):
    user_code.give({"dataset": given} | ({"model": torch.nn.Identity} if is_raw else {}))
    return dataset(Data(name="own", **settings))


def firsts(source):
    taken = source.take(np.arange(len(source)))
    taken = taken["x"] if isinstance(taken, dict) else taken if source.sample_shape else taken[0]
    return taken[:, 0].int().tolist()


PARTS = {"train": rows(0, 8), "valid": rows(100, 4), "test": rows(200, 4)}


@pytest.mark.parametrize("is_raw", [False, True])
@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (PARTS, [100, 101, 102, 103]),
        ({"train": PARTS["train"], "val": PARTS["valid"], "test": PARTS["test"]}, [100, 101, 102, 103]),
        (lambda part: PARTS[part], [100, 101, 102, 103]),
        (
            lambda split: PARTS["valid" if split == "val" else "train" if split == "train" else "test"],
            [100, 101, 102, 103],
        ),
        ({"train": PARTS["train"], "valid": PARTS["valid"]}, None),
        (lambda part: PARTS["train" if part == "train" else "test"], None),
        (lambda part: PARTS["test" if part == "test" else "train"], None),
        (lambda train: PARTS["train" if train else "test"], None),
    ],
)
def test_the_validation_part_of_a_custom_dataset_is_never_one_of_the_other_two(given, expected, is_raw):
    valid = own(given, is_raw).valid
    assert (valid and firsts(valid)) == expected


@pytest.mark.parametrize("is_raw", [False, True])
@pytest.mark.parametrize("form", ["attribute", "dict", "columns", "items"])
def test_the_patients_of_a_custom_dataset_are_held_out_whole(form, is_raw):
    x, y = rows(0, 200)
    patients = [f"p{number // 5}" for number in range(200)]
    given = {"x": x, "y": y, "who": patients}
    if form in ("attribute", "dict"):
        given = TensorDataset(x, y)
        given.who = patients if form == "attribute" else dict(reversed(list(enumerate(patients))))
    elif form == "items":
        given = [{"x": x[number], "y": y[number], "who": patients[number]} for number in range(200)]
    whole = own(given, is_raw, group_by="who", validation=0.25)

    sources = whole.read("train"), whole.valid, whole.read("test")
    found = [{number // 5 for number in firsts(source)} for source in sources]
    assert sum(map(len, found)) == 40 and len(found[2]) == 4 and 8 <= len(found[1]) <= 10
    assert [len(set(source.groups.tolist())) for source in sources] == list(map(len, found))
    with pytest.raises(UsageError, match="^data.group_by"):
        own(given, is_raw, group_by="patient")


def test_a_site_may_lack_test_data(tmp_path):
    root = make(tmp_path / "set", "train/a/1.png", "train/a/2.png", "train/b/1.png")
    (root / "test").mkdir()
    found = dataset(folder_of(root, split=Own())).record("folder")
    assert (found.train, found.test) == ((2, 1), (0, 0)) and any("no test" in line for line in found.warnings)

    def only_train(root, part):
        return PARTS["train"] if part == "train" else open(tmp_path / part)

    for is_raw in (False, True):
        for given in (only_train, lambda part: PARTS["train"] if part == "train" else None):
            whole = own(given, is_raw, root="x", split=Own())
            assert (len(whole.read("train")), len(whole.read("test"))) == (8, 0)


@pytest.mark.parametrize("folders", [("",), ("test/",), ("train/", "valid/", "test/")])
def test_external_data_is_read_whole(tmp_path, folders):
    root = make(tmp_path / "set", *(f"{folder}{name}/{n}.png" for folder in folders for name in "ab" for n in range(6)))
    found = dataset(external(folder_of(root, validation=0.1))).record("folder")
    assert found.train == (6 * len(folders),) * 2 and not sum(found.test) and not found.valid


def test_a_list_of_roots_gives_each_worker_its_own_and_is_saved_as_a_list():
    plain = {"name": "e", "peers": 2, "classifier": {"name": "mlp"}}
    data = {"name": "folder", "root": ["north", "south"], "split": {"kind": "own"}}
    settings = degan.settings.build(plain | {"data": data})
    assert [settings.at_site(worker).data.folder for worker in (0, 1)] == ["north", "south"]
    assert degan.settings.dump(settings.at_site(1)) == degan.settings.dump(settings) and settings.run.baseline
    assert not degan.settings.build(plain | {"data": data, "run": {"baseline": False}}).run.baseline
    for wrong in ({"root": ["north"]}, {"split": {"kind": "iid"}}):
        with pytest.raises(SettingsError, match="^data.root"):
            degan.settings.build(plain | {"data": data | wrong})
