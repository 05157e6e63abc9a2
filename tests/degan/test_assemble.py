"""What `degan.assemble` leaves out of a worker that does not need it."""

from __future__ import annotations

import subprocess
import sys

import pytest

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
