"""Every guess about a folder warns with its setting, that setting gives the same data, and a wrong guess is dropped."""

import json
import shlex

import msgspec
import nibabel
import numpy as np
import pytest

import degan.settings
from degan.data.folder import patterns
from degan.data.guesses import as_yaml
from degan.datasets import load, prepare
from degan.errors import DataError
from degan.features.study.site import site_check
from degan.settings.loading import for_sites
from degan.settings.schema.data import Data, RunData
from degan.utils.command_names import INVITED
from launch.__main__ import main
from tests.degan.data.test_holdout import listed, parts_of
from tests.support.pictures import folder_of, found_in, make, save, save_dicom

FOLDERS = [f"{'ab'[n % 2]}/{n}.png" for n in range(20)]


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))


@pytest.fixture
def root(tmp_path):
    return tmp_path / "set"


def noise(number, shape=(16, 16)):
    return np.random.default_rng(number).integers(0, 256, shape, dtype=np.uint8)


def outline(number):
    return np.tri(16, k=number, dtype=np.uint8)


def write(path, values):
    """A file in the format of its suffix."""
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.name.endswith(".nii.gz"):
        nibabel.save(nibabel.Nifti1Image(values[..., None], np.eye(4)), path)
    else:
        (save_dicom if path.suffix == ".dcm" else save)(path, values)


def confirmed(root, proposed):
    """The record of a folder, after a check that it proposes this, and that the written lines replace the guesses."""
    found = found_in(root)
    assert found.proposed == proposed
    lines = [f"{key}: {as_yaml(value)}" for key, value in proposed.items()]
    assert all(any(f"data.{line}" in text for text in found.warnings) for line in lines)
    text = "\n".join([*lines, "name: folder", f"root: {root}"])
    told = prepare(msgspec.convert(degan.settings.parse(text), Data))
    assert told.digest == found.digest and not told.proposed
    return found


# --- masks and patterns ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    "names",
    [
        ("original/{}.png", "with_glasses/{}.png", "with_mask/{}.png"),
        ("raw/{}.dcm", "mask/{}.dcm"),
        ("a/{}.png", "a/{}_Mask.png"),
    ],
)
def test_ordinary_images_with_the_names_of_masks_are_samples(root, names):
    paths = [name.format(n) for name in names for n in range(5)]
    for number, path in enumerate(paths):
        write(root / path, noise(number))
    found = confirmed(root, {"masks": []})
    assert sum(found.train + found.test) == len(paths)


@pytest.mark.slow
@pytest.mark.costly(in_ci=4)
@pytest.mark.parametrize("suffix", [".png", ".dcm", ".nii.gz"])
@pytest.mark.parametrize(
    ("image", "mask", "pattern"),
    [
        ("{}", "{}_mask", "*_mask{}"),
        ("{}", "{}_roi", "*_roi{}"),
        ("imagesTr/{}", "labelsTr/{}", "labelsTr"),
        ("scans/a{}", "lesions/b{}", "lesions"),
    ],
)
def test_masks_are_masks_in_every_format(root, image, mask, pattern, suffix):
    for n in range(5):
        write(root / (image.format(n) + suffix), noise(n))
        write(root / (mask.format(n) + suffix), outline(n))
    confirmed(root, {"masks": [pattern.format(suffix)]})
    train, test = parts_of(root)
    assert {*train, *test} == {image.format(n) + suffix for n in range(5)}
    assert sum(map(len, parts_of(root, masks=()))) == 10


def test_masks_that_jpeg_has_blurred_are_masks(root):
    for n in range(4):
        save(root / f"{n}.png", noise(n))
        save(root / f"{n}_mask.jpg", 255 * np.tri(128, k=n, dtype=np.uint8))
    assert found_in(root).left_out["mask of an image"][0] == 4


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("old", "a/old/1.png old/2.png"),
        ("/old", "old/2.png"),
        ("a/*.png", "a/3_old.png"),
        ("*_old.png", "a/3_old.png"),
        ("**/old/**", "a/old/1.png old/2.png"),
        ("a/**/[0-2].png", "a/old/1.png"),
        ("Ärzte/", "A\N{COMBINING DIAERESIS}rzte/4.png"),
    ],
)
def test_what_a_pattern_matches(pattern, expected):
    paths = ("a/old/1.png", "old/2.png", "a/3_old.png", "older/1.png", "A\N{COMBINING DIAERESIS}rzte/4.png")
    assert [path for path in paths if patterns.matches(pattern, path)] == expected.split()


@pytest.mark.slow
def test_proposed_patterns_match_exactly_the_given_files():
    random, words = np.random.default_rng(0), ("a", "mask", "x[1]", "3_seg", "*", "7")
    for _ in range(30):
        paths = sorted({"/".join(random.choice(words, random.integers(1, 4))) + ".png" for _ in range(60)})
        chosen = [path for path in paths if random.random() < 0.5]
        found = patterns.infer_patterns(chosen, [path for path in paths if path not in chosen])
        assert [path for path in paths if any(patterns.matches(one, path) for one in found)] == chosen


def test_excluded_files_are_not_read_and_an_idle_pattern_is_named(root):
    make(root, *FOLDERS, "scouts/1.png")
    (root / "a" / "bad.png").write_bytes(b"cut")
    (root / "labels.csv").write_text("file,label\n0.png,x")
    found = found_in(root, exclude=("scouts", "bad.*", "labels.csv", "typo"), masks=("other",))
    assert (found.classes, found.train) == (("a", "b"), (9, 9))
    assert [("typo" in text, "other" in text) for text in found.warnings] == [(True, False), (False, True)]


# --- folders --------------------------------------------------------------------------------------


def test_named_folders_are_the_parts_whatever_they_are_called(root):
    make(
        root, *(f"{part}/{name}/{n}.png" for part in ("2023", "2024", "x/y") for name in ("bus", "train") for n in "12")
    )
    found = found_in(root, part_folders={"train": "2023", "valid": "x/y/", "test": "2024"})
    assert (found.classes, found.train, found.valid, found.test) == (("bus", "train"), (2, 2), (2, 2), (2, 2))
    assert found_in(root / "2023", part_folders={}).classes == ("bus", "train")
    for wrong in ({"train": "2025"}, {"train": "x", "test": "x/y"}):
        with pytest.raises(DataError, match="^data.part_folders"):
            found_in(root, part_folders=wrong)


def grades(root):
    for n in range(30):
        save_dicom(root / f"grade_{n % 3 + 1}/{n}.dcm", noise(n), PatientID=str(n + 1))


@pytest.mark.slow
def test_a_folder_of_several_patients_is_a_class(root):
    grades(root)
    assert confirmed(root, {}).classes == ("grade_1", "grade_2", "grade_3")


@pytest.mark.slow
def test_folders_of_one_patient_each_are_classes_only_on_request(root):
    for n in range(9):
        save_dicom(root / f"grade_{n % 3}/{n}.dcm", noise(n), PatientID=str(n % 3))
    assert confirmed(root, {"label_column": "none"}).classes == ("all",)
    assert found_in(root, label_column="folder").train == (2, 2, 2)
    assert found_in(root, classes=("grade_0", "grade_1", "grade_2")).train == (2, 2, 2)


# --- patients -------------------------------------------------------------------------------------


def pairs_are_whole(root, **settings):
    """Whether the files 0 and 1, 2 and 3, and so on, are in one part and one group each."""
    train, test = (load(folder_of(root, **settings), 4, part) for part in ("train", "test"))
    return all(set(np.unique(part.groups, return_counts=True)[1]) == {2} for part in (train, test))


@pytest.mark.slow
@pytest.mark.parametrize("ids", [["Anonymous"], ["000"], ["Anonymous", "ANON"]])
def test_an_id_that_names_no_patient_gives_way_to_the_study(root, ids):
    for n in range(40):
        fields = {"PatientID": ids[n // 2 % len(ids)], "StudyInstanceUID": f"1.2.{n // 2}"}
        save_dicom(root / f"{'ab'[n // 20]}/{n}.dcm", noise(n), **fields)
    assert confirmed(root, {"group_by": "StudyInstanceUID"} if len(ids) == 1 else {}).warnings
    assert pairs_are_whole(root)


def test_a_list_that_gives_all_images_one_patient_names_none(root):
    listed(root, "file,label,patient_id", [(f"{n}.png", "ab"[n % 2], "n.n.") for n in range(20)])
    assert load(folder_of(root), 4, "test").groups.tolist() == [0, 1]


@pytest.mark.slow
@pytest.mark.parametrize("values", [("0", "1"), ("case", "control"), ("mild", "moderate", "severe")])
def test_a_column_of_a_few_kinds_of_case_is_no_patient(root, values):
    listed(root, "file,label,case", [(f"{n}.png", "ab"[n % 2], values[n // 2 % len(values)]) for n in range(60)])
    assert confirmed(root, {"group_by": "none"}).test == (3, 3)
    assert found_in(root, label_column="case").classes == values


@pytest.mark.slow
def test_a_column_of_many_cases_is_the_patient_with_a_warning(root):
    listed(
        root,
        "file,dx,case,Set",
        [(f"{n}.png", "ab"[n // 20], n // 2, ("train", "test")[n % 20 > 15]) for n in range(40)],
    )
    assert confirmed(root, {"label_column": "dx", "group_by": "case", "part_column": "Set"}).test == (4, 4)
    assert pairs_are_whole(root) and found_in(root, part_column="none").test == (2, 2)


@pytest.mark.slow
def test_the_patients_of_headers_go_before_a_column_of_their_visits(root):
    for n in range(40):
        save_dicom(root / f"{n}.dcm", noise(n), PatientID=f"P{n // 2}")
    (root / "labels.csv").write_text("file,label,case\n" + "".join(f"{n}.dcm,{n // 20},{n}\n" for n in range(40)))
    confirmed(root, {"group_by": "PatientID"})
    assert pairs_are_whole(root) and "from patients who" in found_in(root, group_by="case").warnings[0]


@pytest.mark.slow
def test_an_unused_column_that_repeats_as_a_patients_is_named(root):
    rows = [(f"{n}.png", "ab"[n // 20], f"F{n // 2}", "fm"[n % 2], n, 40 + n % 7) for n in range(40)]
    found = found_in(listed(root, "file,label,Fall,sex,row,bed", rows))
    assert found.proposed == {"group_by": "Fall"} and found.warnings[0].startswith("the values of Fall, bed repeat")
    assert pairs_are_whole(root, group_by="Fall") and not found_in(root, group_by="none").warnings


def test_codes_are_patients_even_with_several_labels(root):
    rows = [(f"{n}.png", "ab"[n % 2], 20 + n // 2, f"P{n // 2:03}") for n in range(40)]
    (warning,) = found_in(listed(root, "file,label,age,who", rows)).unsettled
    assert "the values of who repeat" in warning and "data.group_by: who" in warning


def test_patients_that_a_setting_splits_are_named(root):
    listed(root, "file,label,patient_id", [(f"{n}.png", "a", n // 10) for n in range(20)])
    assert found_in(root, group_by="none").warnings[0].startswith("2 of 2 test images are from patients")


def test_the_arrays_of_an_archive_are_columns(tmp_path):
    file, numbers = tmp_path / "set.npz", np.arange(40)
    parts = np.array(["train", "val", "test", "train"])[numbers // 2 % 4]
    np.savez(
        file, images=noise(0, (40, 4, 4)), labels=numbers // 20, Fall=numbers // 2, fold=parts, grade=numbers % 2 / 2
    )
    assert found_in(file).proposed == {"group_by": "fall"} and pairs_are_whole(file, group_by="Fall")
    found = found_in(file, group_by="Fall", part_column="fold", label_column="grade", classes=("0.0", "0.5"))
    assert (found.train, found.valid, found.test, found.warnings) == ((10, 10), (5, 5), (5, 5), ())
    with pytest.raises(DataError, match="data.group_by"):
        found_in(file, group_by="patient")

    np.savez(file, images=noise(0, (40, 4, 4)), labels=numbers // 20, patient_id=numbers // 2)
    assert pairs_are_whole(file)


def test_the_masks_of_an_archive_are_no_labels(tmp_path):
    np.savez(tmp_path / "set.npz", images=noise(0, (20, 8, 8)), labels=noise(1, (20, 8, 8)) % 2)
    assert confirmed(tmp_path / "set.npz", {"label_column": "none"}).train == (18,)


# --- lists ----------------------------------------------------------------------------------------


def test_the_column_of_the_files_can_be_named(root):
    make(root, *(f"{n}.png" for n in range(8)))
    (root / "labels.csv").write_text("ID,scan,label\n" + "".join(f"{7 - n},{n},{'ab'[n % 2]}\n" for n in range(8)))
    confirmed(root, {"file_column": "ID"})
    train, test = parts_of(root, file_column="scan")
    assert train | test == {f"{n}.png": "ab"[n % 2] for n in range(8)}
    for key in ("file_column", "part_column"):
        with pytest.raises(DataError, match=key):
            found_in(root, **{key: "typo"})


@pytest.mark.parametrize("cells", [("1.0", "1.5", "2.0"), ("1", '"1,50"', "2.00")])
def test_a_declared_decimal_is_the_same_number_however_it_is_written(root, cells):
    listed(root, "file,label", [(f"{n}.png", cells[n % 3]) for n in range(30)])
    assert found_in(root, classes=("1.0", "1.5", "2.0")).train == (9, 9, 9)
    assert found_in(root, label_map={"1.0": "low", "1.5": "low", "2.0": "high"}).train == (9, 18)


@pytest.mark.slow
@pytest.mark.parametrize("above", ["", "train/"])
@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("labels.csv", b"file,label,diagnosis\n0.png,x,u\n1.png,x,v\n"),
        ("labels.csv", b"file,label\nother.png,x\n"),
        ("labels.csv", b"file,label\n0.png,x\n0.png,y\n"),
        ("labels.csv", b"file,label\n0.png,\n"),
        ("labels.xls", b"\xd0\xcf"),
    ],
    ids=["two columns", "no image", "two labels", "no label", "unreadable"],
)
def test_class_folders_train_beside_an_unclear_list(root, name, content, above):
    plain = found_in(make(root, *(above + path for path in FOLDERS)))
    (root / name).write_bytes(content)
    assert confirmed(root, {"label_column": "folder"}).digest == plain.digest
    with pytest.raises(DataError, match=name):
        found_in(root, label_file=name)


def test_a_flat_folder_keeps_the_labels_that_an_unclear_list_gave_before(root):
    listed(root, "file,diagnosis,label,split", [(f"{n}.png", n % 3, "ab"[n % 2], n % 5) for n in range(20)])
    found = confirmed(root, {"label_column": "label"})
    assert found.train == (9, 9) and "data.part_column: none" in found.unsettled[0]
    assert not found_in(root, part_column="none").unsettled


def test_folders_of_patients_do_not_replace_an_unclear_list(root):
    for n in range(4):
        save_dicom(root / f"P{n}/{n}.dcm", noise(n), PatientID=f"P{n}")
    (root / "labels.csv").write_text("file,dx,finding\n0.dcm,a,b\n")
    with pytest.raises(DataError, match="data.label_column"):
        found_in(root)


def test_ordinary_images_train_beside_damaged_medical_files(root):
    plain = found_in(make(root, *FOLDERS))
    for name in ("a/x.dcm", "b/x.nii.gz"):
        (root / name).write_bytes(b"damaged")
    found = found_in(root)
    assert found.digest == plain.digest and found.warnings[0].startswith("2 DICOM or NIfTI files are left out")


# --- stored runs ----------------------------------------------------------------------------------


def stored(root, files):
    """The settings with which a run that has these files, and a checkpoint, reads its data."""
    run = root.parent / "run"
    (run / "w0/checkpoints/000002").mkdir(parents=True)
    for name, content in files.items():
        (run / name).write_text(json.dumps(content))
    return RunData(name="folder", root=str(root), history=str(run / "w0"))


@pytest.mark.slow
@pytest.mark.parametrize("has_record", [False, True])
@pytest.mark.parametrize("name", ["dataset.json", "labels.csv"])
def test_a_run_that_ignored_a_list_keeps_its_classes(root, name, has_record):
    paths = [f"{n // 10:05}/img{n:08}.png" if name == "dataset.json" else f"images/{n}.png" for n in range(20)]
    before = found_in(make(root, *paths))
    pairs = [(path, n % 3) for n, path in enumerate(paths)]
    text = json.dumps({"labels": pairs}) if name == "dataset.json" else "\n".join(f"{a},{b}" for a, b in pairs)
    (root / name).write_text(text)
    assert found_in(root).classes == ("0", "1", "2")

    files = (
        {"w0/data.json": msgspec.to_builtins(before)} if has_record else {"shards.json": {"classes": before.classes}}
    )
    assert prepare(stored(root, files)).digest == before.digest


# --- proposals ------------------------------------------------------------------------------------


def guessed(root):
    listed(root, "file,dx,Fall", [(f"{n}.png", "ab"[n // 20], f"F{n // 2}") for n in range(40)])
    for n in range(40):
        save(root / f"{n}_mask.png", outline(n % 8))


@pytest.mark.costly
def test_a_new_experiment_has_the_guesses_as_settings(root, tmp_path, monkeypatch):
    for name, value in {"HF_HUB_OFFLINE": 1, "HF_HUB_CACHE": tmp_path / "hub"}.items():
        monkeypatch.setenv(name, str(value))
    monkeypatch.chdir(tmp_path)
    guessed(root)
    assert main(["new", "a", "--data", "folder", "--root", str(root)]) == 0
    data = degan.settings.load("experiment.yaml").data
    assert (data.masks, data.label_column, data.group_by) == (("*_mask.png",), "dx", "Fall")
    assert not prepare(data).warnings


def test_a_sites_check_proposes_flags(root, monkeypatch):
    monkeypatch.setenv(INVITED, "")
    guessed(root)
    said = []
    site_check.conclude(found_in(root), said.append)
    flags = shlex.split(said[0].partition("command: ")[2])
    data = degan.settings.load("smoke", ["data.name=folder", f"data.root={root}", *flags[1::2]]).data
    assert flags[::2] == ["--set"] * 3 and not prepare(data).warnings


def test_a_site_that_has_lost_most_images_is_not_ready(root, monkeypatch):
    make(root, *FOLDERS, *(f"other/{n}.png" for n in range(21)))
    site_check.conclude(found_in(root, classes=("a", "b")), print)
    monkeypatch.setenv(INVITED, "")
    with pytest.raises(DataError, match="21 of 41.*data.label_map"):
        site_check.conclude(found_in(root, classes=("a", "b")), print)
    for asked in ({"label_map": {"other": None}}, {"exclude": ("other",)}):
        site_check.conclude(found_in(root, classes=("a", "b"), **asked), print)


def test_masks_that_outnumber_the_images_need_their_setting(root):
    make(root, *(f"{n}{end}.png" for n in range(4) for end in ("", "_mask", "_seg")))
    assert "8 of 12" in found_in(root).most_lost and not found_in(root, masks=("*_*",)).most_lost


def test_a_site_does_not_inherit_what_describes_the_organisers_files():
    given = ["data.name=folder", "data.masks=[]", "data.part_column=none", "data.exclude=[scouts]"]
    shared = degan.settings.load("smoke", given)
    data = for_sites(degan.settings.load("smoke", [*given, "data.split.kind=own"])).data
    assert (data.masks, data.part_column, data.exclude) == (None, None, ("scouts",)) and for_sites(shared) == shared
