"""Two hosts as network namespaces: a Redis with a password, a folder and a worker by hand on each; then one run.

Run by root on Linux: pytest -m slow tests/launch/hosts/test_two_hosts.py. The folders stay in pytest's temporary
folder, and their pages can be looked at.
"""

import contextlib
import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

import degan.settings
from benchmarks.support.namespaces import Namespaces
from degan.cli import report
from degan.storage.runs import facts
from degan.storage.runs.folder import read_run
from launch.__main__ import main
from launch.local.servers import find
from tests.support.plans import text_of
from tests.support.run_folders import Page
from tests.support.wheels import CHECKOUT_PATH

CAN_MAKE_HOSTS = sys.platform.startswith("linux") and os.geteuid() == 0 and shutil.which("ip") is not None
CHANGES = ("run.steps=300", "run.evaluate_every=100", "run.snapshot_every=100", "run.evaluate_samples=256")


def start(hosts: Namespaces, k: int, command: list, folder: Path) -> subprocess.Popen:
    with open(folder / "output.txt", "ab") as output:
        return subprocess.Popen(
            [*hosts.prefix(k), *map(str, command)],
            cwd=folder,
            stdout=output,
            stderr=output,
            env=os.environ | {"PYTHONPATH": CHECKOUT_PATH, "OMP_NUM_THREADS": "1"},
        )


@contextlib.contextmanager
def running(processes: list[subprocess.Popen]):
    """Processes that are ended after the block."""
    try:
        yield processes
    finally:
        for process in processes:
            process.kill()
            process.wait(10)


@pytest.fixture
def hosts():
    """Two network namespaces that reach each other."""
    made = Namespaces(2)
    try:
        made.open(is_distant=False, seed=0)
        yield made
    except subprocess.CalledProcessError as error:
        pytest.skip(f"no network namespaces here: {error.stderr.strip()}")
    finally:
        made.close()


def page_of(folder: Path) -> str:
    return Page(report.write_report(folder).read_text(encoding="utf-8")).text


@pytest.mark.release
@pytest.mark.skipif(not CAN_MAKE_HOSTS, reason="network namespaces need Linux, root and iproute2")
def test_two_hosts_leave_two_folders_that_become_one_run(hosts, tmp_path, capsys):
    peers = [f"redis://:secret@{hosts.address(k)}:6379" for k in (0, 1)]
    redis = [find("redis").path, "--bind", "0.0.0.0", "--requirepass", "secret", "--save", ""]
    redis += ["--maxmemory-policy", "noeviction"]
    homes = [tmp_path / f"host{k}" for k in (0, 1)]
    for home in homes:
        (home / "redis").mkdir(parents=True)
        (home / "experiment.yaml").write_text(text_of("two", "digits", None, "partial_exchange", peers))
    changes = [word for change in CHANGES for word in ("--set", change)]
    worker = [sys.executable, "-m", "degan.worker"]
    with running([start(hosts, k, redis, homes[k] / "redis") for k in (0, 1)]):
        words = [[*worker, k, "--config", "experiment.yaml", *changes] for k in (0, 1)]
        with running([start(hosts, k, words[k], homes[k]) for k in (0, 1)]) as workers:
            deadline = time.monotonic() + 500
            for process, home in zip(workers, homes, strict=True):
                assert process.wait(deadline - time.monotonic()) == 0, (home / "output.txt").read_text()

    folders = [home / "runs" / "two" for home in homes]
    for number, folder in enumerate(folders):
        assert {path.name for path in folder.iterdir()} >= {
            "experiment.yaml",
            "reals.png",
            "shards.json",
            "metrics.jsonl",
        }
        record = (folder / f"w{number}" / "environment.json").read_text()
        assert "secret" not in record and json.loads(record)["redis"]["version"]
        text = page_of(folder)
        assert f"worker {1 - number} not in this folder ({hosts.address(1 - number)}:6379)" in text
        assert "sent by the 1 of 2 workers whose records are here" in text and "no worker lost" in text
        assert "Step 300" in text and "secret" not in text

    assert main(["collect", *map(str, reversed(folders)), "--out", str(tmp_path / "whole")]) == 0
    assert capsys.readouterr().out.count("step 300 of 300") == 2
    whole, parts = read_run(tmp_path / "whole"), [read_run(folder) for folder in folders]
    assert not whole.absent and facts.total(whole, "sent_bytes") == sum(
        facts.total(part, "sent_bytes") for part in parts
    )
    assert set(whole.measures["fid256_classifier"]) == {0, 1}
    text = page_of(tmp_path / "whole")
    assert "sent by all workers" in text and "not in this folder" not in text and "no worker lost" in text
    assert degan.settings.load(tmp_path / "whole").peers == peers
    assert main(["compare", str(tmp_path / "whole"), str(folders[0]), "--out", str(tmp_path / "compare.html")]) == 0
    page = Page((tmp_path / "compare.html").read_text()).text
    assert "1 of 2" in page and "2 of 2" not in page
