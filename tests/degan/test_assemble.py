"""What a worker in plain partial exchange does not import."""

import subprocess
import sys
from pathlib import Path

import pytest

SMOKE = Path(__file__).parents[2] / "config" / "experiments" / "smoke.yaml"
WORKER = """
import sys
# The modules by the time of the report, which comes after the last checkpoint.
sys.addaudithook(lambda event, args: event == "import" and args[0].endswith(".run_page") and print(*sys.modules))
from degan.worker.__main__ import main

assert main(sys.argv[1:]) == 0
"""
UNUSED = (
    "degan.features",
    "degan.core.runtime.newcomers",
    "degan.core.runtime.rounds",
    "degan.core.runtime.graph",
    "degan.core.runtime.final_exchange",
    "degan.metrics.task_evaluator",
    "degan.models.custom",
    "degan.models.dcgan",
    "degan.models.projected",
    "degan.reports",
    "degan.training.tasks.task",
    "launch",
    "peers.membership.directory",
    "peers.rounds",
    "peers.neighbours",
    "peers.graphs",
    "jinja2",
    "scipy",
    "sklearn",
    "torch._dynamo",
    "torchvision",
)


@pytest.mark.costly
def test_a_plain_worker_imports_no_feature_no_other_runner_and_no_reports_before_its_end(redis_url, tmp_path):
    words = ["0", "--config", str(SMOKE), "--out", str(tmp_path / "run")]
    for setting in (f"peers=['{redis_url}']", "device=cpu", "run.steps=2", "run.evaluate_every=0"):
        words += ["--set", setting]
    done = subprocess.run([sys.executable, "-c", WORKER, *words], capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr

    modules = done.stdout.split()
    assert {"degan.core.runtime.partial_exchange.runner", "peers.bus.redis.bus"} <= set(modules)
    assert [name for name in modules if name.startswith(UNUSED)] == []
