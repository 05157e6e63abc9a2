"""A private study of degan 0.8.0 opens, reports and keeps its charges; so do folders with less in them.

The release itself has written `ARCHIVE`, which never changes. Its keys are made up, and have protected nothing.

| in the archive | content |
| --- | --- |
| organiser/ | `study.yaml`, its folder `study.study`, and the `results` of `degan report` |
| hamburg/ | one of two sites: its invitation, `images`, finished `run` and `ledger` |

Afterwards the paths were made relative, and the pages, one checkpoint and most paid answers were removed.
"""

import shutil
import tarfile
from pathlib import Path

import msgspec
import pytest
import torch

import degan
from degan.cli import record, report
from degan.features.privacy import command as privacy
from degan.features.privacy.ledger import BudgetError
from degan.features.privacy.lost_charges import receipt_of, recorded_charges
from degan.features.study import invitation
from degan.features.study.organiser import earlier, study_folder
from degan.features.study.site import join
from degan.storage.artifacts.checkpoints import STUDY, Checkpoint, check_same_experiment
from degan.storage.runs import provenance
from degan.utils.logs import Log
from peers.bus.redis.cipher import Cipher
from tests.degan.features.privacy.private_sites import site_of, squared, train

ARCHIVE = Path(__file__).parents[2] / "golden" / "private_study_0_8.tar.xz"
FILE, FOLDER, RESULTS = "organiser/study.yaml", Path("organiser/study.study"), Path("organiser/results")
INVITATION, RUN, LEDGER = Path("hamburg/hamburg.invite"), Path("hamburg/run"), Path("hamburg/ledger")


@pytest.fixture(autouse=True)
def stored(tmp_path, monkeypatch):
    with tarfile.open(ARCHIVE) as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DEGAN_LEDGER", str(tmp_path / LEDGER))
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))


def new_run(**options):
    return site_of(Path("hamburg/images").absolute(), classes=["dark", "light"], **options)


def test_the_organiser_recognises_its_results_and_the_marks_at_the_relay():
    settings = study_folder.organiser_settings(FILE)
    assert not earlier.has_other_experiment(RESULTS, settings, {})

    saved = msgspec.json.decode((FOLDER / "relay/marks.json").read_bytes(), type=dict[str, bytes])
    _, run_key = study_folder.organiser_login(FILE)
    keys = [f"degan:cells:{slot}:finished" for slot in (0, 1)]
    plain = [Cipher(run_key, key).open_field("", saved[key]) for key in keys]
    marks = provenance.read_marks(settings, dict(enumerate(plain)))
    found = [(mark.fits, mark.provenance.seat, mark.provenance.epsilon) for mark in marks.values()]
    assert found == [(True, "hamburg", 3), (True, "paris", 3)]


def test_the_invitation_fits_the_study_the_run_and_its_receipt():
    invited, settings = invitation.read(INVITATION), study_folder.organiser_settings(FILE)
    assert invited.identity == settings.security.study == invitation.study_of(RUN / "experiment.yaml")
    assert invited.inputs == settings.security.inputs
    assert recorded_charges([RUN / "w0"]) == {receipt_of(settings, "hamburg"): pytest.approx(squared(3))}


@pytest.mark.slow
def test_the_site_and_the_organiser_have_the_same_model():
    images = torch.linspace(-1, 1, 2 * 16 * 16).reshape(2, 1, 16, 16)
    at_site, at_organiser = (degan.load(run)(images) for run in (RUN, RESULTS))
    assert at_site.shape == (2, 2) and at_site.isfinite().all() and torch.equal(at_site, at_organiser)


@pytest.mark.slow
@pytest.mark.parametrize(("run", "fact"), [(RUN, "each of 11 images"), (RESULTS, "3.00 at hamburg, 3.00 at paris")])
def test_a_report_states_the_guarantee(run, fact, capsys):
    assert report.main([str(run)]) == privacy.main([str(run)]) == 0
    assert fact in (run / "report.html").read_text()
    assert "epsilon 3 and delta 1e-05" in capsys.readouterr().out


def test_the_audit_log_is_shown(capsys):
    assert record.main([str(RUN)]) == 0
    assert "hamburg" in capsys.readouterr().out


@pytest.mark.slow
def test_the_ledger_keeps_its_charges():
    with pytest.raises(BudgetError, match=r"epsilon 3\.00 has been spent"):
        train(new_run())
    site = new_run(budget=10)
    train(site)
    assert site.ledger.spent() == pytest.approx(2 * squared(3))


@pytest.mark.slow
def test_the_run_restores_a_lost_ledger():
    shutil.rmtree(LEDGER)
    site = new_run(home=RUN / "w0")
    with site.reserving_budget(lambda: None):
        assert site.needed() == 0 and site.ledger.spent() == pytest.approx(squared(3))


def test_a_study_without_an_identity_gets_the_same_one_at_the_organiser_and_the_sites():
    (FOLDER / study_folder.IDENTITY).unlink()
    INVITATION.write_text(msgspec.structs.replace(invitation.read(INVITATION), identity="").text())
    assert invitation.read(INVITATION).identity == study_folder.identity_of(FOLDER) != ""


def test_only_a_study_without_an_identity_takes_a_run_that_names_none():
    recent = invitation.read(INVITATION)
    (FOLDER / study_folder.IDENTITY).unlink()
    old = msgspec.structs.replace(recent, identity=study_folder.identity_of(FOLDER))
    (RUN / "experiment.yaml").write_text("name: cells\n")
    checkpoint = Checkpoint(1, {}, {}, {}, {})

    join._check_folder(RUN, old)
    check_same_experiment(checkpoint, {STUDY: old.identity}, "here")
    with pytest.raises(degan.UsageError, match="different study"):
        join._check_folder(RUN, recent)
    with pytest.raises(degan.UsageError, match="another study"):
        check_same_experiment(checkpoint, {STUDY: recent.identity}, "here")


def test_a_folder_without_inputs_keeps_serving_its_experiment():
    (FOLDER / study_folder.INPUTS).unlink()
    study_folder.store_inputs(FOLDER, "second", None, "", Log())
    assert msgspec.json.decode((FOLDER / study_folder.INPUTS).read_bytes()).keys() == {"cells", "second"}
