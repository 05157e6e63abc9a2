"""No new run trains on data whose reading is unsettled. The named setting lets it start, and stored runs resume."""

import shutil

import nibabel
import numpy as np
import pytest
import torch
from pydicom import uid
from torch import nn

import degan.settings
from degan import user_code
from degan.assemble import build_setup
from degan.core.job.setup import read
from degan.data import readiness
from degan.datasets import dataset
from degan.errors import DataError
from degan.planning.data_survey import inspect_data
from degan.planning.inputs import Options
from peers.errors import DisagreementError
from tests.degan.data.test_growth import GAN, Site
from tests.golden.runs import live
from tests.support.pictures import found_in, make, save, save_dicom

NAMES = [f"{'ab'[number % 2]}/img{number}.png" for number in range(24)]
CT = {"SOPClassUID": uid.CTImageStorage, "Modality": "CT"}
ULTRASOUND = {"SOPClassUID": uid.UltrasoundImageStorage, "Modality": "US"}
DIRECTIONS = {"axial": [1, 0, 0, 0, 1, 0], "coronal": [1, 0, 0, 0, 0, -1]}


@pytest.fixture(autouse=True)
def isolated(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    yield
    user_code.give({})


def experiment(root, blocks=(), **data):
    data = {"name": "folder", "root": root, "batch_size": 2} | data
    plain = {"name": "e", "peers": 1, "device": "cpu", "data": data, "mode": {"name": "local"}, **GAN}
    return degan.settings.build(plain | {"run": {"steps": 2, "evaluate_every": 0, "snapshot_every": 0}} | dict(blocks))


def start(root, **data):
    return read(dataset, experiment(str(root), **data))


def values(seed, low=0, high=200, dtype=np.int16):
    return np.random.default_rng(seed).integers(low, high, (4, 4)).astype(dtype)


def scans(root, fields_of, dtype=np.int16):
    for number in range(12):
        fields = {"PatientID": f"p{number}"} | fields_of(number)
        save_dicom(root / "ab"[number % 2] / f"{number}.dcm", values(number, dtype=dtype), **fields)


def with_column(root, title, value_of):
    rows = (f"{name},{name[0]},{value_of(number)}\n" for number, name in enumerate(NAMES))
    (make(root, *NAMES) / "labels.csv").write_text(f"file_name,label,{title}\n" + "".join(rows))


def with_file(root, path, text):
    (make(root, *NAMES) / path).parent.mkdir(exist_ok=True)
    (root / path).write_text(text)


def arrays(root, **columns):
    root.mkdir()
    images = np.stack([values(seed, dtype=np.uint8) for seed in range(24)])
    np.savez(root / "set.npz", **{"images": images, "labels": np.arange(24) % 2} | columns)


def volumes(root):
    root.mkdir()
    for seed in range(4):
        volume = np.stack([values(seed), values(seed, -1024, -1000)], axis=-1)
        nibabel.Nifti1Image(volume, np.eye(4)).to_filename(root / f"{seed}.nii")


def one_patient_in_both_parts(root):
    for number, part in enumerate(["train", "train", "train", "test", "test"]):
        save_dicom(root / part / f"{number}.dcm", values(number), **ULTRASOUND, PatientID=f"p{number % 4}")


def window(width):
    return CT | {"WindowCenter": 40, "WindowWidth": width}


def with_text(has_text):
    return lambda number: ULTRASOUND | {"BurnedInAnnotation": "YES" if has_text(number) else "NO"}


NO_SPLIT, NO_PATIENTS, WINDOW = {"part_column": "none"}, {"group_by": "none"}, {"window": [-1024, 3071]}
KEEP_TEXT = {"extra_images": ["burned_in_text"]}
UNSETTLED = {
    "split file": (lambda root: with_file(root, "meta/test.txt", "a/img0\nb/img1\n"), NO_SPLIT),
    "split by index": (lambda root: with_file(root, "train_test_split.txt", "1 0\n2 1\n"), NO_SPLIT),
    "unknown marks": (lambda root: with_column(root, "split", lambda n: ("test", "tset", "rest")[n % 3]), NO_SPLIT),
    "no known mark": (lambda root: with_column(root, "split", lambda n: n % 5), NO_SPLIT),
    "split array": (lambda root: arrays(root, split=np.array(["train", "train", "test"] * 8)), NO_SPLIT),
    "pure column": (lambda root: with_column(root, "who", lambda n: f"x{n % 8}"), NO_PATIENTS),
    "column of IDs": (lambda root: with_column(root, "exam_id", lambda n: n // 3), NO_PATIENTS),
    "array of IDs": (lambda root: arrays(root, donor=np.arange(24) // 3), NO_PATIENTS),
    "patient folders": (lambda root: make(root, *(f"{n % 2}/Patient {n % 8}/{n}.png" for n in range(24))), NO_PATIENTS),
    "patient in both parts": (one_patient_in_both_parts, NO_PATIENTS),
    "CT without windows": (lambda root: scans(root, lambda n: CT), WINDOW),
    "CT with two windows": (lambda root: scans(root, lambda n: window(400 + n % 2)), WINDOW),
    "CT as NIfTI": (volumes, WINDOW),
    "CT as arrays": (lambda root: arrays(root, images=np.stack([values(n, -1000, 900) for n in range(24)])), WINDOW),
    "text in all": (lambda root: scans(root, with_text(lambda n: True), np.uint8), KEEP_TEXT),
    "text in a class": (lambda root: scans(root, with_text(lambda n: n % 2), np.uint8), KEEP_TEXT),
    "screens": (lambda root: scans(root, lambda n: {"ImageType": ["SCREEN SAVE"]}), {"extra_images": ["screens"]}),
    "loose images": (lambda root: make(root, *NAMES[:8], *(f"{n}.png" for n in range(9))), {"label_column": "none"}),
}
HONEST = {
    "ages": lambda root: with_column(root, "age", lambda n: 40 + n // 3),
    "ages that decide the label": lambda root: with_column(root, "age_years", lambda n: 40 + n % 8),
    "results": lambda root: with_file(root, "test_results.txt", "accuracy 0.93\n"),
    "sub-classes": lambda root: make(root, *(f"{n % 2}/{'klmnopqr'[n % 8]}/{n}.png" for n in range(24))),
    "one window": lambda root: scans(root, lambda n: window(400)),
    "clipped CT": lambda root: arrays(
        root, images=np.stack([values(n, -1500, 900) for n in range(24)]).clip(-1000, 400)
    ),
    "signed MRI": lambda root: scans(root, lambda n: {"Modality": "MR", "RescaleIntercept": -50}),
}


@pytest.mark.parametrize(("write", "setting"), UNSETTLED.values(), ids=UNSETTLED)
def test_a_refusal_names_the_setting_that_lets_the_run_start(tmp_path, write, setting):
    write(root := tmp_path / "set")
    with pytest.raises(DataError, match=f"data.{next(iter(setting))}"):
        start(root)
    assert len(start(root, **setting).source)


@pytest.mark.parametrize("write", HONEST.values(), ids=HONEST)
def test_honest_data_needs_no_setting(tmp_path, write):
    write(tmp_path / "set")
    assert len(start(tmp_path / "set").source)


def test_nothing_is_asked_about_a_test_set_that_does_not_exist(tmp_path):
    with_column(tmp_path / "set", "exam_id", lambda n: n // 3)
    assert not start(tmp_path / "set", train_on_all=True).found.warnings


def test_a_plan_refuses_too_unless_it_can_write_the_setting(tmp_path):
    UNSETTLED["CT with two windows"][0](tmp_path / "ct")
    with pytest.raises(DataError, match="data.window"):
        inspect_data(Options(name="e", data={"name": "folder", "root": str(tmp_path / "ct")}))
    UNSETTLED["patient folders"][0](tmp_path / "set")
    found, _ = inspect_data(Options(name="e", data={"name": "folder", "root": str(tmp_path / "set")}))
    assert found.guessed == {"group_by": "folder"}


@pytest.mark.parametrize("folders", [["cat", "dog", "eel", "fox", "gnu", "hen"], [f"n0{n}" for n in range(6)]])
def test_class_folders_without_labels_are_not_patients(tmp_path, folders):
    root = make(tmp_path / "set", *(f"{folder}/{n}.png" for folder in folders for n in range(5)))
    assert not found_in(root, label_column="none").warnings


def test_files_that_declare_text_are_in_no_part(tmp_path):
    for number in range(18):
        path = tmp_path / "set" / ("train", "valid", "test")[number % 3] / f"{number}.dcm"
        save_dicom(path, values(number, dtype=np.uint8), **with_text(lambda n: n < 6)(number), PatientID=f"p{number}")
    found = start(tmp_path / "set").found
    assert (found.train, found.valid, found.test) == ((4,), (4,), (4,))
    assert start(tmp_path / "set", **KEEP_TEXT).found.train == (6,)


@pytest.mark.slow
def test_a_run_of_an_earlier_release_resumes_with_its_data(tmp_path, capsys):
    site = Site(tmp_path, capsys)
    shutil.rmtree(site.root)
    scans(site.root, with_text(lambda n: n < 8), np.uint8)
    assert site.train(data=KEEP_TEXT)[0] == 0
    (site.root / "split.txt").touch()
    code, said = site.train(4, data=KEEP_TEXT)
    assert code == 2 and "data.part_column: none" in said

    site.as_unchecked()
    code, said = site.train(4)
    assert code == 0 and "a new run leaves them out" in said and "data.part_column: none" in said


# --- sites ----------------------------------------------------------------------------------------


def write_site(root, kind):
    if kind in DIRECTIONS:
        fields = {"Modality": "MR", "SOPClassUID": uid.MRImageStorage, "ImageOrientationPatient": DIRECTIONS[kind]}
        scans(root, lambda n: fields, np.uint8)
    elif kind in ("soft", "wide"):
        scans(root, lambda n: window(400 if kind == "soft" else 1500))
    else:
        for number, name in enumerate(NAMES):
            save(root / name, values(number, high=2**kind, dtype=np.uint8 if kind == 8 else np.uint16))
    return str(root)


def two_sites(folder, kinds, blocks=(), **data):
    roots = [write_site(folder / str(number), kind) for number, kind in enumerate(kinds)]
    blocks = {"peers": 2, "mode": {"name": "partial_exchange", "parts": 1}} | dict(blocks)
    return experiment(roots, blocks, split={"kind": "own"}, classes=["a", "b"], **data)


def compare(settings):
    sites = [settings.at_site(worker) for worker in range(2)]
    readiness.check_alike([readiness.inferred(site, read(dataset, site).history) for site in sites])


@pytest.mark.parametrize(
    ("kinds", "key"), [(("axial", "coronal"), "plane"), ((12, 16), "window"), (("soft", "wide"), "window")]
)
def test_sites_must_not_differ_unless_they_may(tmp_path, kinds, key):
    with pytest.raises(DataError, match=rf"data\.{key} .*data\.per_site: \[{key}\]"):
        compare(two_sites(tmp_path, kinds))
    compare(two_sites(tmp_path, kinds, per_site=[key]))


@pytest.mark.parametrize("kinds", [("coronal", "coronal"), ("coronal", 8), (12, 12), (12, 8), ("soft", "soft")])
def test_sites_that_agree_need_no_setting(tmp_path, kinds):
    compare(two_sites(tmp_path, kinds))


def test_a_range_that_cannot_be_compared_must_be_declared(tmp_path):
    settings = two_sites(tmp_path, (8, 8))
    save(tmp_path / "0/a/signed.tif", values(0, low=-50, dtype=np.int32))
    with pytest.raises(DataError, match="data.window"):
        compare(settings)
    noisy = {"mode": {"name": "gossip", "noise": {"kind": "gaussian", "clip": 1.0, "std": 0.1}}}
    for kind, key in (("soft", "window"), ("axial", "plane")):
        with pytest.raises(DataError, match=f"data.{key}"):
            compare(two_sites(tmp_path / kind, (kind, kind), noisy))


@pytest.mark.slow
def test_workers_compare_what_both_have_inferred_when_they_meet(tmp_path, monkeypatch):
    monkeypatch.setattr("tests.golden.runs.build_setup", lambda all_sites, n: build_setup(all_sites.at_site(n), n))
    live(two_sites(tmp_path / "one", ("coronal", 12)), tmp_path / "run")
    with pytest.raises(DisagreementError, match="data.plane"):
        live(two_sites(tmp_path / "two", ("coronal", "axial")), tmp_path / "other")


# --- generators -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("last", "low", "high", "fix"),
    [
        (None, 0, 255, "data.window"),
        (None, -1, 1, None),
        (nn.Tanh, 0, 255, "data.window"),
        (nn.Tanh, -2.1, 2.6, "data.window"),
        (nn.Tanh, -1.2, 1.2, None),
        (nn.Sigmoid, -1, 1, "tanh"),
        (nn.Sigmoid, 0, 1, None),
        (nn.Identity, 0, 255, None),
    ],
)
def test_a_generator_must_reach_the_values(last, low, high, fix):
    images = low + (high - low) * torch.rand(20, 1, 4, 4, generator=torch.Generator().manual_seed(0))
    parts = {"dataset": lambda: torch.utils.data.TensorDataset(images)}
    blocks = {}
    if last is not None:
        parts["generator"] = lambda: nn.Sequential(nn.Linear(4, 16), last(), nn.Unflatten(1, (1, 4, 4)))
        parts["discriminator"] = lambda: nn.Sequential(nn.Flatten(), nn.Linear(16, 1))
        blocks = {"model": {"name": "own", "latent": 4}}
    user_code.give(parts)

    if fix is not None:
        with pytest.raises(DataError, match=fix):
            build_setup(experiment(None, blocks, name="own"), 0)
    if fix != "tanh":
        build_setup(experiment(None, blocks, name="own", window=[low, high] if fix else None), 0)
