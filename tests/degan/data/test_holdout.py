"""Honest test data: patients, split columns, masks, and the columns of a label list."""

import json

import numpy as np
import openpyxl
import pytest
from hypothesis import given
from hypothesis import strategies as st

import degan
from degan.data.holdout import hold_out
from degan.datasets import load
from degan.errors import DataError
from tests.support.pictures import folder_of, found_in, labels_of, make, save


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))


@pytest.fixture
def root(tmp_path):
    return tmp_path / "set"


def listed(root, header, rows, name="labels.csv"):
    """A picture for each row, whose first cell is its path, and the list."""
    make(root, *(row[0] for row in rows))
    (root / name).write_text("\n".join([header, *(",".join(map(str, row)) for row in rows)]), encoding="utf-8")
    return root


def parts_of(root, **settings):
    return [labels_of(folder_of(root, **settings), part) for part in ("train", "test")]


@given(st.lists(st.tuples(st.integers(0, 3), st.integers(0, 30)), min_size=1, max_size=80), st.data())
def test_groups_stay_whole_and_earlier_samples_keep_their_part(samples, data):
    labels, groups = [label for label, _ in samples], [b"%d" % group for _, group in samples]
    count = data.draw(st.integers(0, len(samples)))
    before = hold_out(labels[:count], groups[:count], [None] * count)
    assert {label for label, is_test in zip(labels, before, strict=False) if not is_test} == set(labels[:count])

    now = hold_out(labels, groups, before + [None] * (len(samples) - count))
    assert now[:count] == before and len(set(zip(groups, now, strict=True))) == len(set(groups))
    assert hold_out(labels, groups, now) == now


@pytest.mark.slow
@pytest.mark.parametrize(
    ("column", "settings"),
    [
        *((title, {}) for title in ("patient_id", "Patient ID", "subject", "Pat.-Nr.", "person_id", "ID patient")),
        ("Fall", {"group_by": "Fall"}),
    ],
)
def test_no_patient_is_in_both_parts(root, column, settings):
    listed(root, f"file_name,{column},label", [(f"{n}.png", f"P{n // 3}", "ab"[n // 3 % 2]) for n in range(60)])
    train, test = ({int(path[:-4]) // 3 for path in part} for part in parts_of(root, **settings))
    assert (len(train), len(test), train & test) == (18, 2, set())


@pytest.mark.slow
def test_a_list_names_the_patients_of_class_folders(root):
    listed(root, "file_name,patient", [(f"{'ab'[n // 3 % 2]}/{n}.png", n // 3) for n in range(60)], "metadata.csv")
    train, test = ({int(path[2:-4]) // 3 for path in part} for part in parts_of(root))
    assert found_in(root).classes == ("a", "b") and (len(test), train & test) == (2, set())


def test_a_column_that_is_not_there_is_refused(root):
    listed(root, "file_name,patient_id,label", [(f"{n}.png", n, "a") for n in range(4)])
    for key in ("group_by", "label_column"):
        with pytest.raises(DataError, match=f"data.{key}"):
            found_in(root, **{key: "patiemt"})


@pytest.mark.parametrize("by_folder", [False, True])
def test_with_a_list_the_folders_of_patients_are_no_classes(root, by_folder):
    rows = [(f"Case-{n // 3}/{n % 3}.png", ("ill", "normal")[n // 3 % 2]) for n in range(30)]
    listed(root, "file_name,label", rows)
    if by_folder:
        (root / "labels.csv").write_text("patient_id,label\n" + "".join(f"{a[:6]},{b}\n" for a, b in rows[::3]))
    else:
        assert "data.group_by: folder" in found_in(root).warnings[0]
    train, test = parts_of(root, **({} if by_folder else {"group_by": "folder"}))
    assert train | test == dict(rows) and not {path[:6] for path in train} & {path[:6] for path in test}


@pytest.mark.parametrize(
    ("column", "marks", "tested"),
    [
        ("split", ("train", "test", "val"), 1),
        ("Set", ("Training", "Validation", "Training"), 1),
        ("Aufteilung", ("Train", "TEST", "val"), 1),
        ("set", ("train", "test", "excluded"), 1),
    ],
)
def test_a_split_column_is_obeyed(root, column, marks, tested):
    listed(root, f"file_name,label,{column}", [(f"{n}.png", "ab"[n % 2], marks[n % 3]) for n in range(12)])
    train, test = ({int(path[:-4]) for path in part} for part in parts_of(root))
    assert test == set(range(tested, 12, 3))
    assert train == {n for n in range(12) if marks[n % 3].lower().startswith("train")}


def test_a_given_split_that_shares_patients_is_obeyed_with_a_warning(root):
    rows = [(f"{n}.png", "a", n // 2, "test" if n > 6 else "train") for n in range(10)]
    found = found_in(listed(root, "file,label,patient_id,split", rows))
    assert found.test == (3,) and found.warnings[0].startswith("1 of 3 test images are from patients")


def test_a_split_that_is_no_part_is_refused_if_it_is_asked_for(root):
    listed(root, "file,label,split", [(f"{n}.png", "a", n % 2) for n in range(4)])
    with pytest.raises(DataError, match="split column .*'0'"):
        found_in(root, part_column="split")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("image", "mask"),
    [
        ("a/{}.png", "a/{}_mask.png"),
        ("a/benign ({}).jpg", "a/benign ({})_mask_1.png"),
        ("a/{}_image.png", "a/{}-seg.png"),
        ("a/img_{}.png", "a/Mask_{}.png"),
        ("a/images/{}.jpg", "a/masks/{}.png"),
        ("imagesTr/x{}_0000.png", "labelsTr/x{}.png"),
        ("{}.png", "masks/{}_mask.png"),
        ("a/{}/imaging.png", "a/{}/segmentation.png"),
    ],
)
def test_masks_are_no_samples(root, image, mask):
    make(root, *(name.format(n) for name in (image, mask) for n in range(4)))
    train, test = parts_of(root)
    assert {*train, *test} == {image.format(n) for n in range(4)}
    assert found_in(root).left_out["mask of an image"][0] == 4


@pytest.mark.parametrize("names", [("mask/{}.png", "no_mask/{}.png"), ("a/mask_{}.png", "a/nomask_{}.png")])
def test_images_of_masks_are_samples(root, names):
    found = found_in(make(root, *(name.format(n) for name in names for n in range(4))))
    assert sum(found.train + found.test) == 8


@pytest.mark.parametrize("header", ["file,dx,finding", "file,Befund,Geschlecht"])
def test_an_ambiguous_label_column_is_asked_for(root, header):
    listed(root, header, [(f"{n}.png", "ab"[n % 2], "xy"[n // 4]) for n in range(8)])
    with pytest.raises(DataError, match=f"{header[5:].replace(',', ', ')}.*data.label_column"):
        found_in(root)
    assert found_in(root, label_column=header.rpartition(",")[2].upper()).classes == ("x", "y")


def test_a_list_with_another_name(root):
    listed(root, "Bild,Befund", [(f"{n}.png", "ab"[n % 2]) for n in range(8)], "Befunde.csv")
    assert "data.label_file" in found_in(root).warnings[0]
    assert found_in(root, label_file="Befunde.csv").classes == ("a", "b")


def test_a_workbook_gives_what_the_clean_list_gives(root):
    rows = [(f"{n:03}.png", n // 2, n // 2 % 2) for n in range(20)]
    clean = parts_of(listed(root, "file_name,patient_id,label", rows))
    (root / "labels.csv").unlink()

    book = openpyxl.Workbook()
    book.active.append(["Notes"])
    sheet = book.create_sheet("List")
    for row in (["Our cases", "2024"], [], [None, "Image ID", "Patient ID", "Label "]):
        sheet.append(row)
    for number, (_, patient, label) in enumerate(rows):
        sheet.append([None, number, patient, float(label)])
        if number % 2:
            sheet.merge_cells(start_row=number + 3, end_row=number + 4, start_column=3, end_column=3)
    book.save(root / "labels.xlsx")
    assert parts_of(root) == clean


def test_a_code_page_is_read_where_the_declared_classes_confirm_it(root):
    make(root, *(f"{n}.png" for n in range(4)))
    text = "file;label;Ärztin\n" + "".join(f"{n}.png;{('Ödem', 'normal')[n % 2]};Müller\n" for n in range(4))
    (root / "labels.csv").write_bytes(text.encode("cp1252"))
    assert np.add(
        *(getattr(found_in(root, classes=("normal", "Ödem")), part) for part in ("train", "test"))
    ).tolist() == [2, 2]


@pytest.mark.parametrize(
    ("encoding", "column", "classes"),
    [
        ("cp1252", "Befund für", ("bénin", "malin")),
        ("cp1251", "диагноз", ("кошка", "собака")),
        ("cp932", "診断", ("正常", "肺炎")),
    ],
)
def test_a_list_in_a_code_page_names_its_columns_images_and_classes(root, encoding, column, classes):
    rows = [(f"{classes[0]}{n}.png", classes[n % 3 > 0]) for n in range(6)]
    listed(root, f"file,{column}", rows)
    expected = parts_of(root, label_column=column)
    (root / "labels.csv").write_bytes((root / "labels.csv").read_text(encoding="utf-8").encode(encoding))
    assert parts_of(root, label_column=column) == expected
    assert found_in(root, label_column=column).classes == classes


def test_the_warning_of_a_code_page_shows_each_label_as_it_is_read(root):
    listed(root, "file,label", [(f"{n}.png", ("bénin", "sévère")[n % 2]) for n in range(6)])
    (root / "labels.csv").write_bytes((root / "labels.csv").read_text(encoding="utf-8").encode("cp1252"))
    found = found_in(root)
    (warning,) = (one for one in found.warnings if "misspelt" in one)
    assert all(label in warning for label in found.classes)


def test_a_number_is_one_label_however_it_is_written(root):
    spellings = ("1", "1.0", '"1,00"', "1E+00", "\N{FULLWIDTH DIGIT ONE}", " 1 ")
    assert found_in(listed(root, "file,label", [(f"{n}.png", one) for n, one in enumerate(spellings)])).classes == (
        "1",
    )


@pytest.mark.parametrize("thousand", ["1.000", "1,000"])
def test_a_label_with_a_group_of_thousands_is_not_its_first_digit(root, thousand):
    rows = [(f"{n}.png", f'"{thousand}"' if n % 2 else "1") for n in range(6)]
    assert set(found_in(listed(root, "file,label", rows)).classes) == {"1", thousand}


def test_an_empty_label_column_is_not_replaced_by_another(root):
    with pytest.raises(DataError, match="has no labels"):
        found_in(listed(root, "file,label,age", [(f"{n}.png", "", 40 + n) for n in range(4)]))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("header", "row"),
    [
        ("#,file,label", "{n},{n}.png,{label}"),
        ("# file,age,label", "{n}.png,50,{label}"),
        ("file;label;note", "{n}.png;{label};left, upper, small, round"),
        ("file,label,note", '{n}.png,{label},"a;b;c;d;e"'),
        ("file label", "{n}.png {label}"),
        ("ID,Dateiname,label", "{other},{n}.png,{label}"),
        ("ID,scan,label", "{next},{n},{label}"),
        ("path,label", "C:\\Users\\x\\IMG\\{n}.PNG,{label}"),
        ("path,label", "/mnt/pacs/img/{n}.dcm,{label}"),
    ],
)
def test_lists_of_other_programs_give_each_image_its_label(root, header, row):
    make(root, *(f"img/{n}.png" for n in range(8)))
    rows = [row.format(n=n, other=7 - n, next=n + 1, label="ab"[n % 2]) for n in range(8)]
    (root / "labels.csv").write_text("\n".join([header, *rows]))
    train, test = parts_of(root)
    assert train | test == {f"img/{n}.png": "ab"[n % 2] for n in range(8)}


@pytest.mark.parametrize(
    ("column", "marks", "tested"),
    [("is_test", "001", {2, 5, 8, 11}), ("Is Train", "101", {1, 4, 7, 10}), ("is_valid", "100", {0, 3, 6, 9})],
)
def test_a_split_of_yes_and_no(root, column, marks, tested):
    listed(root, f"file,label,{column}", [(f"{n}.png", "ab"[n % 2], marks[n % 3]) for n in range(12)])
    assert {int(path[:-4]) for path in parts_of(root)[1]} == tested


def test_a_column_of_valid_images_is_no_split(root):
    listed(root, "file,label,is_valid", [(f"{n}.png", "a", n > 0) for n in range(10)])
    assert found_in(root).test == (1,)


def test_a_declared_label_is_no_missing_value(root):
    listed(root, "file,label", [(f"{n}.png", ("NA", "EU")[n % 2]) for n in range(8)])
    assert found_in(root).classes == ("EU",) and found_in(root, classes=("NA", "EU")).train == (3, 3)


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("metadata.xlsx", b"PK"),
        ("metadata.csv", b"wer,was\n\0\1\2\0\0,x\n"),
        ("labels.csv", b"id,name\n0,a\n1,b\n"),
        ("labels.csv", b"a\nb\n"),
        ("labels.csv", b"class,count\na,400\nb,400\n"),
    ],
)
def test_class_folders_still_train_beside_a_list_that_labels_no_image(root, name, content):
    make(root, *(f"{'ab'[n % 2]}/{n}.png" for n in range(8)))
    (root / name).write_bytes(content)
    found = found_in(root)
    assert found.classes == ("a", "b") and name in found.warnings[0]


@pytest.mark.parametrize(
    ("image", "other"),
    [
        ("{}.png", "{}_roi.png"),
        ("{}_sat.png", "{}_mask_liver.png"),
        ("JPEGImages/{}.jpg", "SegmentationClass/{}.png"),
        ("train/{}.png", "train_masks/{}_mask.gif"),
        ("normal/{}.png", "lesion/{}.png"),
    ],
)
def test_the_pixels_decide_where_names_only_hint_at_masks(root, image, other):
    make(root, *(image.format(n) for n in range(4)), size=8)
    for n in range(4):
        save(root / other.format(n), 255 * np.tri(8, k=n, dtype=np.uint8))
    train, test = parts_of(root)
    assert {*train, *test} == {image.format(n) for n in range(4)}

    if "train" not in image:
        make(root, *(other.format(n) for n in range(4)), size=8)
        assert sum(map(len, parts_of(root))) == 8


def test_a_declared_class_is_no_folder_of_masks(root):
    make(root, *(f"{name}/{n}.png" for name in ("mask", "original") for n in range(4)))
    assert found_in(root, classes=("mask", "original")).train == (3, 3)


def test_folders_within_classes_may_be_patients(root):
    make(root, *(f"{'ab'[n // 9]}/p{n // 3}/{n}.png" for n in range(18)))
    assert "data.group_by: folder" in found_in(root).warnings[0] and not found_in(root, group_by="folder").warnings


def test_the_test_images_of_a_patient_are_one_group(root):
    listed(root, "file,patient,label", [(f"{n}.png", n // 3, "ab"[n // 3 % 2]) for n in range(18)])
    assert load(folder_of(root), 8, "test").groups.tolist() == [0, 0, 0, 1, 1, 1]


@pytest.mark.costly
def test_the_verdict_counts_a_patient_once(root, tmp_path):
    rows = [(f"{n}.png", n // 12, "ab"[n % 2], "test" if n >= 24 else "train") for n in range(48)]
    listed(root, "file,patient,label,split", rows)
    widths = []
    for name in ("none", "patient"):
        experiment = {
            "name": name,
            "peers": 2,
            "device": "cpu",
            "classifier": {"name": "mlp", "image_size": 4},
            "data": {"name": "folder", "root": str(root), "batch_size": 4, "group_by": name},
            "run": {"steps": 2, "evaluate_every": 0, "snapshot_every": 0, "baseline": True},
        }
        degan.train(experiment, out=tmp_path / name, processes=False)
        overall = json.loads((tmp_path / name / "w0/verdict.json").read_text())["overall"]
        widths.append(overall["high"] - overall["low"])
    assert widths[1] > 2 * widths[0]
