"""A worker of release 0.5.0 among current ones, with real processes and a real Redis. It needs the git history."""

import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT, RELEASE = Path(__file__).parents[2], "5b3cfc4a"
# Worker 0 restarts, and then worker 1. At last, the training of worker 1 explodes.
PROGRAM = """
import json, sys, time
import numpy as np
from peers.averaging import Averaging

run, worker, url, options = json.loads(sys.argv[1])
values, state, joins, has_exploded = np.ones(300), None, 0, False
for last in [[10, 200], [60, 200], [200]][worker]:
    with Averaging(run, worker, [url] * 3, values, resume=state, timeout_s=60, **options) as mean:
        joins += mean.has_joined
        while mean.round < last:
            explodes = worker == 1 and mean.round >= 130 and not has_exploded
            has_exploded |= explodes
            mean.values = (mean.values + 1) * (1e8 if explodes else 1)
            time.sleep(0.1)
            mean.average()
            joins += mean.has_joined
        values, state = mean.values.copy(), mean.state()
print(json.dumps([joins, len(mean.peers), float(mean.values.max())]))
"""


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    archive = subprocess.run(["git", "archive", RELEASE, "peers"], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"this clone lacks the commit {RELEASE}")
    folder = tmp_path_factory.mktemp("released")
    subprocess.run(["tar", "x"], input=archive.stdout, cwd=folder, check=True)
    return folder


@pytest.mark.release
@pytest.mark.parametrize("old", [0, 1])
@pytest.mark.parametrize("stream", [{}, {"parts": 2, "slack": 2}], ids=["plain", "stream"])
@pytest.mark.parametrize("route", ["direct", "all_reduce"])
def test_both_versions_train_together_and_rejoin_each_other(released, redis_url, route, stream, old):
    run, workers = os.urandom(6).hex(), []
    with contextlib.ExitStack() as stack:
        for worker in range(3):
            code = released if worker == old else ROOT
            command = [sys.executable, "-c", PROGRAM, json.dumps([run, worker, redis_url, stream | {"route": route}])]
            workers.append(stack.enter_context(subprocess.Popen(command, cwd=code, stdout=subprocess.PIPE, text=True)))
            stack.callback(workers[-1].kill)
        outputs = [worker.communicate(timeout=200)[0] for worker in workers]
    assert [worker.returncode for worker in workers] == [0, 0, 0], outputs

    joins, peers, largest = zip(*(json.loads(output.splitlines()[-1]) for output in outputs), strict=True)
    assert (joins, peers) == ((1, 2, 0), (2, 2, 2)) and largest == pytest.approx([201] * 3, abs=2)
