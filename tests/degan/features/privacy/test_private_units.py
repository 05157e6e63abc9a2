"""Whole private runs: each statement of the unit comes from what ran, and a run resumes after a renaming."""

import json

import numpy as np
import pytest

import degan
import degan.settings
from degan.assemble_outgoing import outgoing_of
from degan.cli import export, generate, record
from degan.datasets import dataset
from degan.features.privacy import command as privacy
from degan.features.privacy import protection, run_units
from degan.features.privacy.gaussian import mu_of
from degan.features.privacy.site import PrivateSite
from degan.features.study.records import sites
from degan.features.study.records.sites import SiteRecord, Study
from degan.storage.runs import provenance
from launch.local.plan import check_same_settings
from tests.support.pictures import save
from tests.support.pretrained import RANDOM, random_resnet

PER_PATIENT, PER_IMAGE = "1e-05, for each patient;", "1e-05, for each image or volume"


@pytest.fixture(autouse=True)
def ledger(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("DEGAN_LEDGER", str(tmp_path / "ledger"))
    return tmp_path / "ledger"


def images(root, seed, has_patients):
    """40 images; perhaps of 10 patients."""
    random, rows = np.random.default_rng(seed), ["file_name,label,patient_id"]
    for number in range(40):
        label = "ab"[number % 2]
        save(root / f"{label}/{number}.png", random.integers(0, 256, (8, 8), dtype=np.uint8))
        rows.append(f"{label}/{number}.png,{label},P{number // 4}")
    if has_patients:
        (root / "labels.csv").write_text("\n".join(rows))
    return root


def experiment(*roots, name="cells"):
    data = {"name": "folder", "root": list(map(str, roots)), "split": {"kind": "own"}, "channels": 1}
    return {
        "name": name,
        "peers": len(roots),
        "data": data | {"classes": ["a", "b"]},
        "model": {"name": "private", "features": RANDOM, "refine_steps": 0},
        "privacy": {"epsilon": 3, "tick_s": 0},
        "run": {"record": True, "evaluate_every": 0, "snapshot_every": 0, "steps": 5},
    }


@pytest.mark.parametrize(
    ("reported", "unit"),
    [
        (["patient", "patient"], "patient"),
        (["patient", "image"], "mixed"),
        (["image", "image"], "image"),
        (["patient", None], "unknown"),
    ],
)
def test_the_organiser_states_the_units_that_the_sites_report(tmp_path, reported, unit):
    settings = degan.settings.build(experiment("a", "b"))
    marks = [provenance.of(settings, worker, unit=one) for worker, one in enumerate(reported)]
    sites.write(tmp_path, Study([SiteRecord(n, str(n), "finished", 5, None, one) for n, one in enumerate(marks)]))
    units = run_units.read(tmp_path, settings)
    assert units.unit == unit
    assert (PER_PATIENT in protection.statement(outgoing_of(settings), units)[0]) == (unit == "patient")


@pytest.mark.costly
@pytest.mark.parametrize("both", [True, False], ids=["patients", "mixed"])
def test_report_record_and_cards_state_the_unit_that_ran(tmp_path, capsys, both):
    random_resnet(tmp_path / "cache", below="layer4")
    roots = images(tmp_path / "one", 1, True), images(tmp_path / "two", 2, both)
    run = degan.train(experiment(*roots), out=tmp_path / "run", processes=False).folder
    assert export.main([str(run), "--out", str(tmp_path / "a.safetensors")]) == 0
    assert export.main([str(tmp_path / "a.safetensors"), "--out", str(tmp_path / "b.safetensors")]) == 0
    assert generate.main([str(run), "--dataset", "--count", "4", "--out", str(tmp_path / "set")]) == 0
    cards = [(tmp_path / name).read_text() for name in ("a.safetensors.md", "b.safetensors.md", "set/README.md")]

    at_site = [(run / "report.html").read_text()]
    for command in (record, privacy):
        capsys.readouterr()
        assert command.main([str(run)]) == 0
        at_site.append(capsys.readouterr().out)
    for text in (*cards, *at_site):
        assert (PER_PATIENT in text, PER_IMAGE in text) == (both, not both)
    trained = sum(json.loads((run / "w0/data.json").read_text())["train"])
    counts = f"each of {trained // 4} patients with {trained} images"
    assert all(counts in text for text in at_site) and not any(counts in card for card in cards)


@pytest.mark.costly
def test_a_run_resumes_after_everything_is_renamed(tmp_path, ledger, monkeypatch):
    random_resnet(tmp_path / "cache", below="layer4")
    root, release = images(tmp_path / "data", 1, False), PrivateSite.release

    def failing(site, stage, state):
        if stage == 2:
            raise degan.errors.UsageError("the power has failed")
        return release(site, stage, state)

    with monkeypatch.context() as patch, pytest.raises(degan.RunError, match="power"):
        patch.setattr(PrivateSite, "release", failing)
        degan.train(experiment(root), out=tmp_path / "run", processes=False)
    tested = {
        one.file.path for one in dataset(degan.settings.build(experiment(root)).at_site(0).data).read("test").records
    }

    for path in list(root.rglob("*.png")):
        path.rename(path.with_name(f"scan-{path.name}"))
    root, run = root.rename(tmp_path / "moved"), (tmp_path / "run").rename(tmp_path / "kept")
    settings = experiment(root, name="renamed")
    check_same_settings(degan.settings.build(experiment(root)), degan.settings.build(settings), run)
    degan.train(settings, out=run, processes=False, resume=True)

    now = dataset(degan.settings.build(settings).of_run(run).at_site(0).data).read("test").records
    assert {one.file.path.replace("scan-", "") for one in now} == tested != set()
    spent = sum(json.loads(path.read_text())["0"] for path in ledger.glob("*.json"))
    assert spent == pytest.approx(mu_of(3, 1e-5) ** 2) and "lacks" not in (run / "w0/log.txt").read_text()
