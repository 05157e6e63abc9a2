"""A worker has the parts that its settings ask for, and no others."""

from __future__ import annotations

import subprocess
import sys

import pytest

from degan.features.privacy import privacy_record
from degan.settings.private_defaults import ROUNDS
from degan.utils import service_terms
from tests.pins.test_worker_order import sites  # noqa: F401
from tests.support import clinics
from tests.support.fleets import in_threads
from tests.support.pretrained import RANDOM, random_resnet

PLAIN_WORKER = """
import sys
import degan.settings
from degan import assemble
from degan.core.worker.incarnation import Incarnation
from degan.worker import __main__

values = {"data": {"name": "digits"}, "model": {"name": "mlp"}, "mode": {"name": "partial_exchange"}}
settings = degan.settings.build({"name": "plain", "device": "cpu", "peers": 2, **values})
plan = assemble.assemble(settings)
workload = plan.workload(settings, 0, __main__.OWN_PROCESS)
assemble.needs(settings, workload.learner)
print(*sys.modules)
"""
UNUSED = (
    "degan.features",
    "degan.core.runtime.on_rounds",
    "degan.core.runtime.on_graph",
    "degan.core.runtime.on_end",
    "degan.models.dcgan",
    "degan.training.task_learner",
    "peers.rounds",
    "peers.neighbours",
)


@pytest.mark.usefixtures("processes")
def test_plain_partial_exchange_imports_no_feature_and_no_other_runner():
    modules = subprocess.run([sys.executable, "-c", PLAIN_WORKER], capture_output=True, text=True, check=True).stdout
    assert "degan.core.runtime.on_all.runner" in modules.split()
    assert [name for name in modules.split() if name.startswith(UNUSED)] == []


def test_only_the_first_worker_records_the_guarantee_of_the_noise(sites):  # noqa: F811
    mode = {"name": "gossip", "noise": {"kind": "gaussian", "std": 0.5, "clip": 1.0}}
    sites.run(sites.settings(is_study=False, mode=mode))
    assert [steps[-1] for steps in sites.trace.steps.values()] == ["exit 0"] * 2
    assert [path.parent.name for path in sites.root.glob("*/privacy.json")] == ["oslo"]


def test_a_private_dry_run_counts_its_units_and_reserves_nothing(sites, tmp_path_factory, monkeypatch):  # noqa: F811
    random_resnet(cache := tmp_path_factory.mktemp("cache"), below="layer4")
    monkeypatch.setenv("DEGAN_CACHE", str(cache))
    monkeypatch.setenv(service_terms.UNITS_FOLDER, str(units := tmp_path_factory.mktemp("units")))
    monkeypatch.setitem(ROUNDS, "classifier", 2)
    blocks = {
        "data": clinics.data_of(sites.root / "private", clinics.CLINICS[:2], ("train", "test")),
        "classifier": {"name": "private", "features": RANDOM, "image_size": clinics.SIDE},
        "privacy": {"epsilon": 7},
    }
    settings = sites.settings(run={"evaluate_every": 0}, mode=None, optimiser=None, **blocks)
    in_threads([lambda: sites.work(settings, 1, "--dry-run")])
    assert sites.trace.steps[1][-1] == "exit 0" and not list(sites.root.rglob("*.reserved"))
    (counts,) = privacy_record.read(units).units

    monkeypatch.setenv(service_terms.MIN_PATIENTS, str(counts.units + 1))
    in_threads([lambda: sites.work(settings, 1, "--dry-run")])
    assert sites.trace.steps[1][-1] == "exit 2" and (sites.root / "berlin" / service_terms.TOO_FEW_PATIENTS).exists()
