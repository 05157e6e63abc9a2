"""The unit of epsilon and the ledger, from settings and files to weights and refusals."""

import contextlib
import hashlib
import itertools
import json
import random
import shutil
import subprocess
import sys
import threading
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pytest
import xxhash

from degan.datasets import dataset
from degan.errors import DataError
from degan.features.privacy import noisy_sum, privacy_record
from degan.features.privacy import site as site_module
from degan.features.privacy.gaussian import mu_of
from degan.features.privacy.ledger import BudgetError, Ledger
from degan.utils import service_terms
from tests.degan.features.privacy.private_sites import (
    SHARES,
    STUDY,
    WRITERS,
    noise,
    running,
    site_of,
    squared,
    train,
    write,
)
from tests.support.pictures import folder_of, save, save_dicom

nibabel = pytest.importorskip("nibabel")
pytest.importorskip("pydicom")

WINDOW = {"window": [0, 255]}


@pytest.fixture(autouse=True)
def ledger(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("DEGAN_LEDGER", str(tmp_path / "ledger"))
    monkeypatch.setattr(noisy_sum, "secret_normal", np.zeros)
    return tmp_path / "ledger"


def folder(root, ending=".png", seeds=range(4), shape=(9, 12)):
    """Training images of two classes, and a test image that depends on the first seed."""
    for seed in seeds:
        write(root / "train" / "ab"[seed % 2] / f"{root.name}{seed}", ending, noise(seed, shape))
    write(root / "test/a/t", ending, noise(1000 + seeds[0], shape))
    return root


def archive(path, images, **arrays):
    labels = np.arange(len(images)) % 2
    test = {"test_images": images[:1] // 2, "test_labels": labels[:1]} | {f"test_{key}": ["t"] for key in arrays}
    np.savez(path, train_images=images, train_labels=labels, **{f"train_{k}": v for k, v in arrays.items()}, **test)
    return path


def weights(site):
    return sorted(np.round(1 / train(site)).astype(int).tolist())


def listed(root, name="labels.csv", column="patient_id"):
    """Patients with 1, 2 and 3 images, and a column `scan` that differs for each image."""
    rows = [f"file_name,{column},scan,label"]
    for number, patient in enumerate([1, 2, 2, 3, 3, 3]):
        path = write(root / "train" / "ab"[number % 2] / str(number), ".png", noise(number))
        rows.append(f"{path.relative_to(root)},P{patient},S{number},{path.parent.name}")
    write(root / "test/a/t", ".png", noise(99))
    rows.append("test/a/t.png,P9,S9,a")
    (root / name).write_text("\n".join(rows))
    (root / "other.csv").write_text("file_name,patient_id\n" + "\n".join(f"{n}.png,Q{n}" for n in range(6)))
    return root


BY_PATIENT = [1, 2, 2, 3, 3, 3]


@pytest.mark.slow
@pytest.mark.parametrize(
    "invited",
    [
        {},
        {"group_by": "none"},
        {"group_by": "scan"},
        {"group_by": "folder"},
        {"exclude": ["*.csv"]},
        {"label_file": "other.csv", "label_column": "folder"},
    ],
    ids=str,
)
@pytest.mark.parametrize("column", ["patient_id", "subject_id"])
def test_no_invitation_divides_the_patients_of_a_list(tmp_path, invited, column):
    site = site_of(listed(tmp_path / "data", column=column), is_invited=True, **invited)
    assert weights(site) == BY_PATIENT
    assert "each of 3 patients with 6 images" in site.lines()[0]


@pytest.mark.slow
@pytest.mark.parametrize("group_by", [None, "none", "StudyInstanceUID", "SeriesInstanceUID"])
def test_no_invitation_divides_the_patients_of_dicom_headers(tmp_path, group_by):
    for number, patient in enumerate([*BY_PATIENT, 4]):
        fields = {"PatientID": f"P{patient}", "StudyInstanceUID": f"1.{number}", "SeriesInstanceUID": f"2.{number}"}
        part = "test" if patient == 4 else "train"
        save_dicom(tmp_path / f"data/{part}/{'ab'[number % 2]}/{number}.dcm", noise(number), **fields)
    assert weights(site_of(tmp_path / "data", is_invited=True, group_by=group_by)) == BY_PATIENT


@pytest.mark.slow
@pytest.mark.parametrize("invited", [{}, {"group_by": "none"}, {"group_by": "scan"}, {"exclude": ["*patient_id"]}])
def test_no_invitation_divides_the_patients_of_an_archive(tmp_path, invited):
    file = archive(tmp_path / "a.npz", noise(0, (6, 9, 12)), patient_id=BY_PATIENT, scan=np.arange(6))
    assert weights(site_of(file, is_invited=True, **invited)) == BY_PATIENT


@pytest.mark.slow
def test_a_site_sets_its_own_unit_and_is_told_which_it_is(tmp_path, monkeypatch):
    root = listed(tmp_path / "data", column="who")
    monkeypatch.setenv(service_terms.OWN_KEYS, "data.group_by")
    assert weights(site_of(root, is_invited=True, group_by="who", budget=9)) == BY_PATIENT
    site = site_of(listed(root), is_invited=True, group_by="none", budget=9)
    assert weights(site) == [1] * 6 and "each of 6 images" in site.lines()[0]
    assert privacy_record.read(tmp_path / "home").kind == "image"


@pytest.mark.slow
@pytest.mark.parametrize(("column", "expected"), [("scan", [1] * 6), ("who", BY_PATIENT)])
@pytest.mark.parametrize("is_archive", [False, True])
def test_only_the_site_can_say_that_groups_are_patients(tmp_path, column, expected, is_archive):
    if is_archive:
        root = archive(tmp_path / "a.npz", noise(0, (6, 9, 12)), who=BY_PATIENT, scan=np.arange(6))
    else:
        root = listed(tmp_path / "data", column="who")
    site = site_of(root, is_invited=True, group_by=column)
    assert weights(site) == expected
    assert f"each of {len(set(expected)) if column == 'who' else 6} groups by the invitation's" in site.lines()[0]
    assert "--group-by" in site.lines()[0]
    assert privacy_record.read(tmp_path / "home").kind == "image"


def in_patient_folders(root, paths):
    for number, path in enumerate(paths):
        write(root / path, ".png", noise(number))
    write(root / "test/a/P9/t", ".png", noise(99))
    return root


VISITS = ["train/a/P1/v1/0", "train/a/P1/v2/1", "train/a/P1/v2/2", "train/a/P2/v3/3", "train/b/P3/v4/4"]
AS_ONE_CLASS = {"label_column": "none", "label_map": {"all": "a"}}


@pytest.mark.slow
@pytest.mark.costly(in_ci=3)
@pytest.mark.parametrize(
    ("invited", "expected"),
    [
        ({}, [1, 1, 3, 3, 3]),
        ({"exclude": ["P2"]}, [1, 3, 3, 3]),
        ({"masks": ["3.png"]}, [1, 3, 3, 3]),
        ({"part_folders": {"train": "train/a/P1", "test": "test"}, **AS_ONE_CLASS}, [3, 3, 3]),
        ({"part_folders": {"train": "train/a", "test": "test"}, "label_map": {"P1": "a", "P2": "b"}}, [1, 3, 3, 3]),
        ({"label_file": "some.csv"}, [1, 3, 3, 3]),
    ],
    ids=str,
)
def test_no_invitation_divides_the_patient_folders_of_a_site(tmp_path, monkeypatch, invited, expected):
    root = in_patient_folders(tmp_path / "data", VISITS)
    (root / "some.csv").write_text("file_name,label\n0.png,a\n1.png,a\n2.png,b\n4.png,b\nt.png,a")
    monkeypatch.setenv(service_terms.OWN_KEYS, "data.group_by")
    assert weights(site_of(root, is_invited=True, group_by="folder", **invited)) == expected


def test_no_invitation_turns_patient_folders_into_classes(tmp_path, monkeypatch):
    for number, patient in enumerate("abb"):
        write(tmp_path / f"data/sub-{patient}/ses-{number}/sub-{patient}_{number}", ".nii.gz", noise(number))
    monkeypatch.setenv(service_terms.OWN_KEYS, "data.group_by")
    invited = {"label_column": "folder", "label_map": {"sub-a": "a", "sub-b": "b"}, **WINDOW}
    assert weights(site_of(tmp_path / "data", is_invited=True, group_by="folder", **invited)) == [1, 2, 2]


def test_images_that_the_sites_list_omits_belong_to_their_patient_folder(tmp_path, monkeypatch):
    root = in_patient_folders(tmp_path / "data", VISITS)
    (root / "labels.csv").write_text("file_name,label\n0.png,b\n3.png,a\nt.png,a")
    monkeypatch.setenv(service_terms.OWN_KEYS, "data.group_by")
    assert weights(site_of(root, is_invited=True, group_by="folder", exclude=["P2", "*.csv"])) == [1, 3, 3, 3]


@pytest.mark.slow
def test_a_site_is_warned_of_another_layout_and_may_adopt_it(tmp_path, monkeypatch, caplog):
    root = in_patient_folders(tmp_path / "data", VISITS)
    for own, expected in (("", [1, 3, 3, 3]), ("data.exclude", [1, 1, 2, 2])):
        caplog.clear()
        monkeypatch.setenv(service_terms.OWN_KEYS, f"data.group_by\n{own}")
        assert weights(site_of(root, is_invited=True, group_by="folder", exclude=["P2"], budget=9)) == expected
        assert ("--group-by folder" in caplog.text) == (not own)


def test_patient_folders_that_only_the_invitation_finds_are_refused(tmp_path, monkeypatch):
    root = in_patient_folders(tmp_path / "data", [*VISITS, "old/5"])
    monkeypatch.setenv(service_terms.OWN_KEYS, "data.group_by")
    with pytest.raises(DataError, match="--set data.exclude"):
        site_of(root, is_invited=True, group_by="folder", exclude=["old"])
    monkeypatch.setenv(service_terms.OWN_KEYS, "data.group_by\ndata.exclude")
    assert weights(site_of(root, is_invited=True, group_by="folder", exclude=["old"])) == [1, 1, 3, 3, 3]


@pytest.mark.slow
def test_copies_in_any_container_and_class_share_one_weight(tmp_path):
    root = folder(tmp_path / "data", seeds=[1, 2])
    for number, ending in enumerate(WRITERS):
        write(root / "train" / "ab"[number % 2] / "copy", ending, noise(7))
    site = site_of(root, extra_images=["secondary_captures"], **WINDOW)
    assert weights(site) == [1, 1, *[len(WRITERS)] * len(WRITERS)]
    assert f"each of 3 images; {len(WRITERS) - 1} copies" in site.lines()[0]


def test_a_copy_joins_patients_and_a_blank_image_does_not(tmp_path):
    images = noise(0, (12, 9, 12))
    images[[0, 2, 4, 6]] = images[0]
    images[[8, 10]] = 0
    file = archive(tmp_path / "a.npz", images, patient_id=np.arange(12) // 2)
    assert weights(site_of(file)) == [2] * 4 + [8] * 8


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("shape", [(9, 12), (400, 390)], ids=["small", "large"])
def test_the_ledger_knows_pixels_in_any_container_and_under_any_settings(tmp_path, shape):
    train(site_of(folder(tmp_path / "first", seeds=[0, 1], shape=shape)))
    roots = [folder(tmp_path / str(number), ending, [1], shape) for number, ending in enumerate(WRITERS)]
    roots.append(archive(tmp_path / "a.npz", np.stack([noise(5, shape), noise(1, shape)])))
    for root in roots:
        with pytest.raises(BudgetError):
            train(site_of(root, epsilon=0.1, budget=3, channels=3, window=[3, 99], size=16))
    changed = noise(1, shape)
    changed[shape[0] // 2, 1] ^= 1
    train(site_of(archive(tmp_path / "b.npz", np.stack([noise(5, shape), changed]))))


@pytest.mark.slow
def test_the_ledger_knows_a_volume_in_another_plane_and_as_slices(tmp_path):
    volume = noise(0, (6, 7, 8))
    write(tmp_path / "volume/train/a/v", ".nii.gz", volume)
    write(tmp_path / "volume/test/a/t", ".nii.gz", noise(1, (6, 7, 8)))
    assert weights(site_of(tmp_path / "volume", plane="axial")) == [8] * 8
    save(folder(tmp_path / "slices", seeds=[8, 9]) / "train/a/s.png", volume[:, 3])
    volumes = archive(tmp_path / "a.npz", np.stack([volume, noise(2, (6, 7, 8))]))
    for root, data in ((tmp_path / "volume", {"plane": "coronal"}), (tmp_path / "slices", {}), (volumes, {})):
        with pytest.raises(BudgetError):
            train(site_of(root, **data))


@pytest.mark.slow
def test_a_patient_is_charged_for_experiments_on_different_classes(tmp_path):
    root = listed(tmp_path / "data")
    train(site_of(root, label_map={"b": None}))
    for path in (root / "train/a").iterdir():
        path.unlink()
    with pytest.raises(BudgetError):
        train(site_of(root, label_map={"a": None}))


def charge_as_released(ledger, root, share=1.0):
    """Spend a share of epsilon 3 in the format of degan 0.3.0."""
    history = dataset(folder_of(root)).history
    contents = [entry.content for entry in history.entries if not entry.is_test]
    names = [name for one in contents for name in (one, history.pixels.get(one, one))]
    content = np.unique([np.uint64(xxhash.xxh3_64_intdigest(name.encode())) for name in names]).astype("<u8").tobytes()
    ledger.mkdir()
    account = hashlib.sha256(content).hexdigest()[:32]
    (ledger / f"{account}.images").write_bytes(content)
    (ledger / f"{account}.json").write_text(json.dumps({"0": share * squared(3)}))


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("before", [".png", "-rgb.png", "-wide.png", ".dcm", ".nii.gz", ".npz"])
def test_a_released_ledger_keeps_its_charges_after_a_conversion(tmp_path, ledger, before):
    def data(name, ending):
        images = np.stack([noise(0), noise(1)])
        return (
            archive(tmp_path / f"{name}.npz", images) if ending == ".npz" else folder(tmp_path / name, ending, [0, 1])
        )

    charge_as_released(ledger, data("before", before))
    for number, after in enumerate([".bmp", ".dcm", ".nii.gz", ".npz", before]):
        with pytest.raises(BudgetError):
            train(site_of(data(str(number), after), **WINDOW))
        for path in ledger.glob("*.links"):
            path.unlink()
    train(site_of(folder(tmp_path / "others", seeds=[5, 6])))


@pytest.mark.slow
def test_a_released_ledger_learns_the_pixels_of_large_files_when_it_sees_them(tmp_path, ledger):
    shape = (400, 390)
    charge_as_released(ledger, folder(tmp_path / "before", seeds=[0, 1], shape=shape))
    for root in (tmp_path / "before", folder(tmp_path / "after", ".bmp", [0, 1], shape)):
        with pytest.raises(BudgetError):
            site_of(root).check_budget()


@pytest.mark.slow
def test_a_run_holds_its_budget_and_returns_what_it_has_not_spent(tmp_path):
    root = folder(tmp_path / "data")
    with running(site_of(root)) as first:
        with pytest.raises(BudgetError, match="reserved"):
            train(site_of(root, tmp_path / "second", epsilon=0.1, budget=3))
        first.release(0, {})
        assert first.ledger.spent() == pytest.approx(SHARES[0] * squared(3))
    train(site_of(root, tmp_path / "second", epsilon=2, budget=3))


def test_of_simultaneous_reservations_exactly_one_succeeds():
    ledgers = [Ledger(np.array([[1], [n + 2]], np.uint64), np.arange(2), "", 0, 3, 1e-5) for n in range(6)]
    start, results = threading.Barrier(len(ledgers)), []

    def reserve(ledger):
        start.wait()
        results.append(ledger.try_reserve(squared(3)))

    threads = [threading.Thread(target=reserve, args=[ledger]) for ledger in ledgers]
    for step in (threading.Thread.start, threading.Thread.join):
        list(map(step, threads))
    list(map(Ledger.close, ledgers))
    assert sorted(results) == [False] * 5 + [True]


@pytest.mark.slow
def test_the_reservation_of_a_killed_process_is_void(tmp_path, ledger):
    root = folder(tmp_path / "data")
    with running(site_of(root)):
        (reservation,) = ledger.glob("*.reserved")
        content = reservation.read_bytes()
    reservation.write_bytes(content)
    hold = (
        f"import fcntl; file = open({str(reservation)!r}); fcntl.flock(file, fcntl.LOCK_EX); print(flush=True); input()"
    )
    with subprocess.Popen([sys.executable, "-S", "-c", hold], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        with pytest.raises(BudgetError):
            site_of(root).check_budget()
        process.kill()
    train(site_of(root))


def test_a_later_worker_waits_for_a_rival_that_gives_up(tmp_path):
    root = folder(tmp_path / "data")
    with contextlib.ExitStack() as rival:
        rival.enter_context(running(site_of(root, worker=1)))
        with site_of(root, tmp_path / "other", worker=1).reserving_budget(check_cancelled=rival.close):
            pass


def stopped_after_one_stage(root, home):
    with running(site_of(root, home)) as site:
        site.release(0, {})
    (home / "checkpoints/000001").mkdir(parents=True)


@pytest.mark.slow
def test_a_resume_reserves_the_rest_and_is_refused_if_another_run_has_taken_it(tmp_path):
    root, home = folder(tmp_path / "data"), tmp_path / "w0"
    stopped_after_one_stage(root, home)
    with running(site_of(root, home)) as site:
        assert not any("warning" in line for line in site.lines())
        with pytest.raises(BudgetError):
            site_of(root, epsilon=0.1, budget=3).check_budget()
    train(site_of(root, epsilon=0.1, budget=3))
    with pytest.raises(BudgetError), running(site_of(root, home)):
        pass


@pytest.mark.slow
def test_a_resume_names_the_budget_for_a_round_whose_answer_is_lost(tmp_path, ledger):
    root, home = folder(tmp_path / "data"), tmp_path / "w0"
    stopped_after_one_stage(root, home)
    with running(site_of(root, home)) as site:
        site.release(1, {})
    shutil.rmtree(ledger / "answers")
    (warning,) = (line for line in site_of(root, home).lines() if "warning" in line)
    budget = float(warning.split()[-1])

    with pytest.raises(BudgetError):
        site_of(root, home, budget=budget - 0.01).ledger.check(sum(SHARES[1:]) * mu_of(3, 1e-5) ** 2)
    with running(site_of(root, home, budget=budget)) as site:
        assert not any("warning" in line for line in site.lines())
        for stage in range(1, len(SHARES)):
            site.release(stage, {})


@pytest.mark.slow
@pytest.mark.parametrize("others", [0, 2])
def test_a_resume_enters_its_charges_into_a_ledger_that_lacks_them(tmp_path, ledger, others):
    root, home = folder(tmp_path / "data"), tmp_path / "w0"
    stopped_after_one_stage(root, home)
    shutil.rmtree(ledger)
    if others:
        train(site_of(root, epsilon=others))
    for is_first in (True, False):
        site = site_of(root, home, budget=9)
        assert any("warning" in line and "DEGAN_LEDGER" in line for line in site.lines()) == is_first
        with running(site):
            assert site.ledger.spent() == pytest.approx(SHARES[0] * squared(3) + (others and squared(others)))


@pytest.mark.slow
@pytest.mark.parametrize("is_same_seat", [True, False])
def test_a_site_enters_the_charges_of_its_other_runs_into_a_new_ledger(tmp_path, ledger, is_same_seat):
    root = folder(tmp_path / "data")
    train(site_of(root, tmp_path / "runs/1/w0", is_invited=True))
    peers = ["redis://relay#" + seat for seat in ("01" if is_same_seat else "10")]
    (tmp_path / "runs/1/experiment.yaml").write_text(json.dumps({"peers": peers, "security": STUDY}))
    shutil.rmtree(ledger)
    for _ in range(2):
        site = site_of(root, tmp_path / "runs/2/w0", budget=9, is_invited=True)
        assert f"epsilon {3 if is_same_seat else 0}.00 of" in site.lines()[1]
        with running(site):
            assert site.ledger.spent() == pytest.approx(squared(3) if is_same_seat else 0)


def test_a_run_of_an_earlier_release_keeps_its_weights_and_says_so(tmp_path):
    (tmp_path / "w0/checkpoints/000001").mkdir(parents=True)
    site = site_of(listed(tmp_path / "data"), tmp_path / "w0", is_invited=True, group_by="none")
    assert "each of 6 images" in site.lines()[0] and "DEGAN_LEDGER" in site.lines()[2]
    with running(site):
        assert site.release(1, {}).tolist() == [1] * 6
    assert site.ledger.epsilon() == pytest.approx(3)


@pytest.mark.parametrize("answered", [1, 2])
def test_a_run_without_a_record_is_charged_once_for_the_stages_in_its_ledger(tmp_path, ledger, answered):
    root, home = folder(tmp_path / "data"), tmp_path / "w0"
    charge_as_released(ledger, root, sum(SHARES[:answered]))
    (home / "checkpoints/000001").mkdir(parents=True)
    for _ in range(2):
        with running(site_of(root, home)) as site:
            site.write_record()
        assert site.ledger.spent() == pytest.approx(sum(SHARES[:answered]) * squared(3))
        assert site.needed() == pytest.approx(sum(SHARES[answered:]) * squared(3))
    assert privacy_record.read(home).epsilon(1e-5) is None

    shutil.rmtree(ledger)
    with running(site_of(root, home)) as site:
        assert site.ledger.spent() == pytest.approx(sum(SHARES[:answered]) * squared(3))


def test_a_lowered_budget_in_the_policy_stops_a_running_site(tmp_path, monkeypatch):
    policy = tmp_path / "policy.yaml"
    monkeypatch.setenv(site_module.POLICY, str(policy))
    policy.write_text("min_sites: 2\nbudget: 3\n")
    with running(site_of(folder(tmp_path / "data"))) as site:
        site.release(0, {})
        for text in ("budget: 2.5", "budget: [damaged"):
            policy.write_text(text)
            with pytest.raises(BudgetError):
                site.release(1, {})
        policy.write_text("budget: 4")
        site.release(1, {})


# --- sequences, against a model that knows each file's image and patient --------------------------------


class File(NamedTuple):
    path: Path
    image: int
    label: str
    patient: str


def merged(sets):
    """The unions of the sets that overlap."""
    unions = []
    for one in sets:
        unions = [other for other in unions if not other & one] + [one.union(*(o for o in unions if o & one))]
    return unions


class Model:
    """A site's files, and each charged or running experiment as its amount and its units, which are sets of images."""

    def __init__(self):
        self.files, self.charged, self.running = [], [], []

    def units(self, classes):
        """The training files of each unit, and the images of its patients."""
        trained = [file for file in self.files if file.label in classes]
        keys = [{file, file.image, file.patient or file} for file in trained]
        units = [[file for file in trained if file in one] for one in merged(keys)]
        images = [
            {
                other.image
                for file in unit
                for other in self.files
                if other == file or other.patient == file.patient != ""
            }
            for unit in units
        ]
        return units, images

    def highest(self, images, amount):
        experiments = [*self.charged, *self.running]
        people = merged([*images, *(one for _, units in experiments for one in units)])
        return amount + max(
            sum(spent for spent, units in experiments if any(person & one for one in units))
            for person in people
            if any(person & one for one in images)
        )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_weights_and_refusals_agree_with_a_model_over_sequences(tmp_path, seed):
    chance, model, names = random.Random(seed), Model(), itertools.count()
    root, outcomes, budget = tmp_path / "data", set(), 2.0
    write(root / "test/a/t", ".png", noise(10**6))
    write(root / "test/b/t", ".png", noise(10**6 + 1))
    write(root / "test/c/t", ".png", noise(10**6 + 2))

    def add(image, label, patient):
        path = write(root / "train" / label / f"f{next(names)}", chance.choice(list(WRITERS)), noise(image))
        model.files.append(File(path, image, label, patient))

    def remove(file):
        file.path.unlink()
        model.files.remove(file)

    def change():
        file, label = chance.choice(model.files), chance.choice("abc")
        patient = chance.choice(["", f"P{next(names)}", chance.choice(model.files).patient])
        match chance.choice(["new", "new", "copy", "convert", "convert", "replace", "remove"]):
            case "new":
                add(next(names), label, patient)
            case "copy":
                add(file.image, label, patient)
            case "convert":
                remove(file)
                add(*file[1:])
            case "replace":
                remove(file)
                add(next(names), file.label, file.patient)
            case "remove" if sum(one.label == file.label for one in model.files) > 1:
                remove(file)

    for number, label in enumerate("aabbbcc"):
        add(next(names), label, f"P{number // 2}")
    with contextlib.ExitStack() as others:
        for _ in range(12):
            for _ in range(3):
                change()
            rows = [f"{file.path.relative_to(root)},{file.patient}" for file in model.files]
            rows += [f"test/{label}/t.png,T{label}" for label in "abc"]
            (root / "labels.csv").write_text("\n".join(["file_name,patient_id", *rows]))

            classes, epsilon = chance.sample("abc", chance.choice([1, 1, 2, 3])), chance.choice([0.5, 0.8, 1.3])
            data = chance.choice([{}, {"group_by": "none"}, {"exclude": ["labels.csv"]}, {"size": 16, "channels": 3}])
            data |= {"classes": [*classes, "z"], "extra_images": ["secondary_captures"], **WINDOW}
            site = site_of(root, tmp_path / f"run{next(names)}", epsilon, budget, is_invited=True, **data)
            units, images = model.units(classes)
            assert site.counts.units == len(units)

            outcome = chance.choice(["finished", "finished", "crashed", "running"])
            if model.highest(images, squared(epsilon)) > squared(budget):
                outcome = "refused"
                with pytest.raises(BudgetError):
                    train(site)
                budget += 0.2
            elif outcome == "running":
                others.enter_context(running(site))
                model.running.append((squared(epsilon), images))
            else:
                stages = range(2 if outcome == "finished" else 1)
                with running(site):
                    sums = [site.release(stage, {}) for stage in stages]
                expected = {str(file.path.relative_to(root)): 1 / len(unit) for unit in units for file in unit}
                assert dict(zip(site.origins, sums[0].tolist(), strict=True)) == pytest.approx(expected)
                model.charged.append((squared(epsilon) * sum(SHARES[: len(stages)]), images))
            outcomes.add(outcome)

            if chance.random() < 0.4:
                others.close()
                model.running.clear()
            if not model.running:
                assert site.ledger.spent() == pytest.approx(model.highest(images, 0.0))
    assert {"refused", "finished"} <= outcomes
