"""The ledger follows the images, whatever runs, folders and workers they are in."""

import os

import numpy as np
import pytest

from degan.errors import UsageError
from degan.features.privacy.gaussian import mu_of
from degan.features.privacy.ledger import BudgetError, Ledger

WHOLE = mu_of(3, 1e-5) ** 2


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_LEDGER", str(tmp_path / "ledger"))
    return tmp_path / "ledger"


def ledger_of(images, patients=None, division="", worker=0, budget=3.0):
    digests = np.array(images, np.uint64).reshape(len(images), -1)
    return Ledger(digests, np.array(patients or range(len(images))), division, worker, budget, 1e-5)


def test_the_shares_of_a_run_empty_the_budget_and_no_more():
    ledger = ledger_of([1, 2, 3])
    for _ in range(7):
        ledger.charge(WHOLE / 7)
    assert ledger.epsilon() == pytest.approx(3)
    with pytest.raises(BudgetError, match=r"3\.00 has been spent.*privacy\.budget=4\.4[67]"):
        ledger.charge(WHOLE / 1e6, planned=WHOLE)
    assert ledger_of([3, 2, 1]).epsilon() == pytest.approx(3)
    ledger_of([1, 2, 3], budget=4.47).check(WHOLE)


@pytest.mark.parametrize("images", [[1, 2, 3, 4, 5], [2], [9, 3], [[7, 1], [8, 8]]])
def test_data_that_has_grown_shrunk_or_been_saved_again_keeps_its_charges(images):
    ledger_of([1, 2, 3]).charge(WHOLE)
    with pytest.raises(BudgetError):
        ledger_of(images).check(WHOLE / 100)
    ledger_of([4, 5]).charge(WHOLE)


def test_a_patient_has_the_charges_of_all_their_images():
    ledger_of([1, 2]).charge(WHOLE / 2)
    ledger_of([3, 4]).charge(WHOLE / 2)
    assert ledger_of([1, 2, 3, 4], [0, 0, 1, 1]).epsilon(WHOLE / 2) == pytest.approx(3)
    assert ledger_of([1, 2, 3, 4], [0, 1, 1, 2]).epsilon() == pytest.approx(3)


def test_workers_that_divide_a_dataset_spend_it_once_and_another_division_again():
    for worker in range(3):
        ledger_of([1, 2, 3], division="iid 1", worker=worker).charge(WHOLE / 2)
    ledger_of([1, 2, 3], division="iid 2", worker=1).charge(WHOLE / 2)
    with pytest.raises(BudgetError):
        ledger_of([1, 2, 3], division="iid 1", worker=2).charge(WHOLE / 100)


def test_a_crash_within_a_charge_never_lowers_it(monkeypatch):
    ledger_of([1]).charge(WHOLE / 2)

    def crash(*arguments):
        raise OSError("No space left")

    with monkeypatch.context() as patch, pytest.raises(UsageError, match="DEGAN_LEDGER"):
        patch.setattr(os, "fsync", crash)
        ledger_of([1]).charge(WHOLE / 4)
    assert ledger_of([1]).epsilon(WHOLE / 2) == pytest.approx(3)


@pytest.mark.parametrize(("ending", "content"), [("json", b""), ("json", b'{"0": -1}'), ("images", b"")])
def test_a_damaged_ledger_stops_the_site(folder, ending, content):
    ledger_of([1]).charge(WHOLE / 2)
    next(folder.glob(f"*.{ending}")).write_bytes(content)
    with pytest.raises(UsageError, match="DEGAN_LEDGER"):
        ledger_of([1, 2]).check(0.0)
