"""A site pays for each stage once, whatever crashes or is lost, and never sends what it has not paid for."""

import itertools
import shutil

import numpy as np
import pytest

from degan.errors import UsageError
from degan.features.privacy import ledger as ledger_module
from degan.features.privacy import paid_answers, privacy_record
from degan.features.privacy.ledger import BudgetError
from tests.degan.features.privacy.private_sites import SHARES, noise, running, site_of, squared, write


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("DEGAN_LEDGER", str(tmp_path / "ledger"))
    return images(tmp_path / "data", range(4))


def images(root, seeds):
    for seed in seeds:
        write(root / "train" / "ab"[seed % 2] / str(seed), ".png", noise(seed))
    write(root / "test/a/t", ".png", noise(1000 + seeds[0]))
    return root


def start(root, home="w0", **settings):
    return running(site_of(root, root.parent / home, may_resume=True, **settings))


def answers(site, stages=(0, 1)):
    return [site.release(stage, {}).tobytes() for stage in stages]


@pytest.mark.costly
def test_a_crash_at_any_write_costs_nothing_and_releases_nothing_unpaid(root, tmp_path, monkeypatch):
    real = ledger_module.write_durably
    for fatal in itertools.count():
        monkeypatch.setenv("DEGAN_LEDGER", str(tmp_path / f"ledger{fatal}"))
        writes, sent = itertools.count(), []

        def failing(path, content, writes=writes, fatal=fatal):
            if next(writes) == fatal:
                raise OSError("the disk is full")
            real(path, content)

        with monkeypatch.context() as patch:
            for module in (ledger_module, paid_answers):
                patch.setattr(module, "write_durably", failing)
            try:
                with start(root, f"w{fatal}", is_invited=True) as site:
                    for stage in range(2):
                        sent += answers(site, [stage])
            except UsageError:
                pass

        with start(root, f"w{fatal}", is_invited=True) as site:
            assert answers(site)[: len(sent)] == sent
            site.write_record()
        assert site.ledger.spent() == pytest.approx(squared(3))
        assert privacy_record.read(site.home).charged == pytest.approx(squared(3))
        if len(sent) == 2:
            break
    assert fatal >= 6


def test_a_site_that_has_lost_its_folder_finds_its_answers_and_its_charges(root):
    with start(root, is_invited=True) as site:
        sent = answers(site, [0])
    shutil.rmtree(site.home)
    with start(root, is_invited=True) as site:
        assert answers(site)[:1] == sent
    assert site.ledger.spent() == privacy_record.read(site.home).charged == pytest.approx(squared(3))


def test_a_run_of_its_own_resumes_before_its_first_checkpoint_and_another_run_pays(root):
    with start(root) as site:
        sent = answers(site, [0])
    with pytest.raises(BudgetError), start(root, "other"):
        pass
    with start(root) as site:
        assert answers(site)[:1] == sent


@pytest.mark.slow
@pytest.mark.parametrize("change", ["epsilon", "classes", "seat", "patients", "damage"])
def test_an_answer_serves_no_other_experiment_or_data(root, tmp_path, change):
    settings = {"is_invited": True, "budget": 20}
    with start(root, **settings) as site:
        sent = answers(site, [0])
    before = site.ledger.spent()
    if change == "patients":
        root, before = images(tmp_path / "others", range(4, 8)), 0
    if change == "damage":
        next((tmp_path / "ledger").glob("answers/*/*.npz")).write_bytes(b"?")

    settings |= {"epsilon": {"epsilon": 2}, "classes": {"classes": ["b", "a"]}, "seat": {"worker": 1}}.get(change, {})
    with start(root, "new", **settings) as site:
        assert answers(site, [0]) != sent
    assert site.ledger.spent() == pytest.approx(before + SHARES[0] * squared(settings.get("epsilon", 3)))


def test_another_question_of_a_paid_stage_gets_the_same_bits_and_a_warning(root, caplog):
    with start(root) as site:
        sent = site.release(0, {"centre": np.ones(2)})
        assert (site.release(0, {"centre": np.ones(2) + 1e-7}) == sent).all() and not caplog.records
        assert (site.release(0, {"centre": np.zeros(2)}) == sent).all() and len(caplog.records) == 1
    assert site.ledger.spent() == pytest.approx(SHARES[0] * squared(3))


def test_shared_noise_is_repeated_only_among_the_same_answers(root, tmp_path):
    sent = []
    for others in ("bc", "bc", "bx", "", "", "bc"):
        with start(root, budget=20) as site:
            site.share_with(others and [site.noise_identity(), *others])
            sent += answers(site, [0])
    assert [sent.index(one) for one in sent] == [0, 0, 2, 3, 4, 0]
    assert site.ledger.spent() == pytest.approx(4 * SHARES[0] * squared(3))

    identity = site.noise_identity()
    shutil.rmtree(tmp_path / "ledger/answers")
    assert site.noise_identity() != identity
