"""Folds over the life of a run: patients and their images come, go and return between its starts."""

import random

import msgspec
import numpy as np
import pytest

from degan.datasets import dataset
from degan.settings.schema.data import RunData
from tests.degan.data.test_folds import image, numbers_of
from tests.support.pictures import save

FOLDS = 3


class Clinic:
    """Numbered images of patients. A run knows a patient only by images, so the first leaves only with all others."""

    def __init__(self, root, draws, is_archive):
        self.root, self.draws, self.is_archive = root, draws, is_archive
        self.patient_of, self.absent = [], set()
        root.mkdir()

    def change(self, new_patients, absent_patients):
        """Returns the images that are there now."""
        known = len(set(self.patient_of))
        later = [number for number, patient in enumerate(self.patient_of) if patient in self.patient_of[:number]]
        self.absent = set(self.draws.sample(later, len(later) // 4))
        self.patient_of += range(known, known + new_patients)
        self.patient_of += self.draws.choices(range(known + new_patients), k=7)
        away = self.draws.sample(range(known), absent_patients)
        self.absent |= {number for number, patient in enumerate(self.patient_of) if patient in away}

        numbers = [number for number in range(len(self.patient_of)) if number not in self.absent]
        self.draws.shuffle(numbers)
        self._write(numbers, np.array(self.patient_of)[numbers])
        return set(numbers)

    def _write(self, numbers, patients):
        for path in self.root.iterdir():
            path.unlink()
        if self.is_archive:
            np.savez(self.root / "all.npz", images=list(map(image, numbers)), labels=patients % 2, who=patients)
            return
        rows = ["file,label,who"]
        for number, patient in zip(numbers, patients, strict=True):
            name = f"{self.draws.choice('xy')}{number}.png"
            save(self.root / name, image(number))
            rows.append(f"{name},{'ab'[patient % 2]},p{patient}")
        (self.root / "labels.csv").write_text("\n".join(rows))


def start(home, **settings):
    """Read the data and store what a run stores of it; returns the images by split."""
    whole = dataset(RunData(name="folder", group_by="who", folds=FOLDS, history=str(home), **settings))
    (home / "checkpoints/000001").mkdir(parents=True, exist_ok=True)
    (home / "checkpoints/000001/model.safetensors").write_text(str(home))
    (home / "samples.json").write_bytes(msgspec.json.encode(whole.history))
    (home / "data.json").write_text(whole.record("folder").as_json())
    splits = {"train": whole.read("train"), "valid": whole.valid or [], "test": whole.read("test")}
    return {name: numbers_of(source) for name, source in splits.items()}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_a_patient_stays_in_one_split_while_the_data_changes(seed, tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    draws = random.Random(seed)
    clinic = Clinic(tmp_path / "data", draws, is_archive=seed % 2)
    settings = {"root": str(clinic.root), "fold": draws.randrange(FOLDS)}
    settings |= ({}, {"validation": 0.3}, {"private": True})[seed // 2 % 3]

    def run(home, **more):
        split_of = {}
        for new_patients, absent_patients in ((10, 0), (draws.randrange(4), 3), (draws.randrange(4), 0)):
            present = clinic.change(new_patients, absent_patients)
            splits = start(home, **settings, **more)
            assert sorted(number for numbers in splits.values() for number in numbers) == sorted(present)
            for name, numbers in splits.items():
                for number in numbers:
                    assert split_of.setdefault(clinic.patient_of[number], name) == name
        assert start(home, **settings, **more) == splits and splits["test"]
        return split_of

    first = run(tmp_path / "first/w0")
    second = run(tmp_path / "second/w0", ancestor=str(tmp_path / "first"))
    allowed = {"train": {"train"}, "valid": {"train", "valid"}, "test": {"train", "valid", "test"}}
    assert all(second[patient] in allowed[name] for patient, name in first.items())
