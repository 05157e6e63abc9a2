"""For each launcher: no byte that leaves a site has a marker of its names, labels, pixels, code or local tensors."""

import base64
import contextlib
import gzip
import hashlib
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import zlib

import numpy as np
import pytest
from safetensors.numpy import load_file

from tests.support import markers
from tests.support.markers import PRIVATE, found, found_in
from tests.support.secured import tls_server
from tests.support.wheels import CHECKOUT_PATH
from tests.support.workers import wait_for

needs_tls = pytest.mark.skipif(tls_server() is None, reason="no redis-server >= 7 with TLS on PATH")
NETWORK = f"""
import os, pathlib, numpy as np, torch

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.head = torch.nn.Linear(256, 4), torch.nn.Linear(4, 2)
        self.control = torch.nn.Parameter(torch.tensor({markers.SHARED.tolist()}))
        file = pathlib.Path.home() / "local.npy"
        self.head.register_buffer("site", torch.from_numpy(np.load(file)) if file.exists() else torch.zeros(4))

    def forward(self, images):
        return self.head(self.body(images.flatten(1))) + 0 * self.control.sum()
"""
CODE = f"""{NETWORK}
def classifier():
    print("reading", list(pathlib.Path.home().glob("images/*/*")), os.environ.get("SITE_KEY"), flush=True)
    return Net()
"""
SCRIPT = f"""{NETWORK}
import degan
model = Net()
optimiser = torch.optim.Adam(model.parameters())
names = os.listdir(os.path.expanduser("~/images/ill"))
for epoch in degan.rounds(model, samples=12, keep=[optimiser], labels=["healthy", "ill"]):
    print(epoch, names, flush=True)
    model(torch.rand(4, 256)).sum().backward()
    optimiser.step()
    (degan.out() / "predictions.txt").write_text(str(names))
    if (pathlib.Path.home() / "fail").exists():
        raise ValueError(f"cannot read {{names[0]}}")
"""
EXPERIMENT = """
name: marked
peers: {peers}
data: {{name: folder, root: ~/images, classes: [healthy, ill], channels: 1, batch_size: 4, split: {{kind: own}}}}
classifier: {{name: own, image_size: 16}}
keep_local: [classifier.head]
mode: {{name: federated, local_steps: 2}}
run: {{steps: 2, evaluate_every: 1, log: [tensorboard]}}
"""
# It records both directions of each connection.
SSH = """#!/bin/bash
host=${{@: -2:1}}
cd {folder}/$host && export HOME=$PWD DEGAN_CACHE=$PWD/cache SITE_KEY={key} || exit 255
exec sh -c "${{@: -1}}" < <(tee {folder}/tap/$host.$$.received) > >(tee {folder}/tap/$host.$$.sent)
"""


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


class World:
    """The sites `a` and `b`, the folder `here` of a launcher or organiser, and a record of all that is sent."""

    def __init__(self, folder, stack):
        self.folder, self.here, self.tap, self._stack = folder, folder / "here", folder / "tap", stack
        for name in ("here", "tap", "startup"):
            (folder / name).mkdir()
        for seed, site in enumerate("ab"):
            markers.plant(folder / site, seed)
        (folder / "startup" / "sitecustomize.py").write_text(markers.TAP)
        (folder / "ssh").write_text(SSH.format(folder=folder, key=markers.KEY))
        (folder / "ssh").chmod(0o755)

    def write(self, peers, *homes):
        for home in homes or ["here"]:
            for name, text in {"experiment.yaml": EXPERIMENT.format(peers=peers), "net.py": CODE}.items():
                (self.folder / home / name).write_text(text)

    def start(self, home, *words, **variables):
        variables |= {"HOME": self.folder / home, "DEGAN_CACHE": self.folder / home / "cache", "TAP": self.tap}
        variables |= {"PYTHONPATH": f"{self.folder / 'startup'}:{CHECKOUT_PATH}", "SITE_KEY": markers.KEY}
        variables |= {"DEGAN_LEDGER": self.folder / home / "ledger"}
        environment = os.environ | {name: str(value) for name, value in variables.items()}
        command = [sys.executable, "-m", *words] if words[0] != tls_server() else words
        with open(self.folder / home / "output.txt", "ab") as output:
            process = subprocess.Popen(command, cwd=self.folder / home, env=environment, stdout=output, stderr=output)
        self._stack.callback(process.wait, 60)
        self._stack.callback(process.terminate)
        return process

    def finish(self, *processes, code=0):
        outputs = [process.wait(400) for process in processes]
        assert outputs == [code] * len(processes), [one.read_text() for one in self.folder.glob("*/output.txt")]

    def hosts(self, sites, *words, code=0):
        lines = ",".join(f"{site} address=127.0.0.1" for site in sites)
        options = "--hosts", lines, "--ssh", str(self.folder / "ssh"), "--python", sys.executable
        self.finish(self.start("here", "degan", "hosts", *words, *options), code=code)

    def sent(self, pattern="*.sent"):
        """The markers in the record, without the frames of an agent's messages."""
        records = (re.sub(rb"\ndegan:\d+\n", b"", path.read_bytes()) for path in self.tap.glob(pattern))
        return set().union(*map(found, records))


@pytest.fixture
def world(tmp_path):
    with contextlib.ExitStack() as stack:
        yield World(tmp_path, stack)


def newest(run, worker):
    return load_file(max(run.glob(f"w{worker}/checkpoints/*/model.safetensors")))


@pytest.mark.parametrize("encode", [bytes, zlib.compress, gzip.compress, base64.encodebytes, base64.b64encode])
def test_the_search_finds_each_marker_in_a_sites_files(tmp_path, encode):
    markers.plant(tmp_path, 0)
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    content = b"".join(bytes(path) + path.read_bytes() for path in files)
    content += hashlib.sha256(markers.FILES[3].encode()).hexdigest().encode()
    assert found(b"x" + encode(content)) == PRIVATE and not found(encode(os.urandom(1000)))


@pytest.mark.release
@needs_tls
def test_hosts_with_a_tracker_an_extension_and_a_move(world):
    run = world.here / "runs" / "marked"
    world.write(2)
    world.hosts("ab", "--code", "net.py")
    assert world.sent() == found_in(world.here) == {"shared"}
    assert "left out: 1 suffix .pdf (***)" in (run / "w1" / "log.txt").read_text()
    assert list(run.glob("w0/tensorboard/*"))

    # The hosts continue with what they have kept, and not with what their code builds.
    for site in "ab":
        (world.folder / site / "local.npy").unlink()
    world.hosts("ab", "runs/marked", "--code", "net.py", "--resume", "--set", "run.steps=3")
    assert world.sent() == found_in(world.here) == {"shared"}
    world.finish(world.start("here", "degan", "collect", "runs/marked", "--real-images"))
    assert world.sent() > PRIVATE - {"key"} and found_in(run) > PRIVATE - {"key"}
    assert np.array_equal(newest(run, 0)["classifier.head.site"], markers.LOCAL)

    # Although the launcher now has everything. One new host has the data of `a`.
    digest = json.loads((run / "w0" / "data.json").read_text())["digest"]
    for old, new in ("ac", "bd"):
        shutil.copytree(world.folder / old / "images", world.folder / new / "images")
    world.hosts("cd", "runs/marked", "--code", "net.py", "--resume", "--set", "run.steps=4")
    assert world.sent("[cd].*.received") == {"shared"}
    assert json.loads((run / "w0" / "data.json").read_text())["digest"] == digest
    assert (run / "w0/checkpoints/000004").is_dir() and (run / "w1/checkpoints/000004").is_dir()


@pytest.mark.release
@needs_tls
def test_hosts_with_a_script_that_prints_writes_moves_and_fails(world):
    (world.here / "train.py").write_text(SCRIPT)
    words = "--script", "train.py", "--out", "run", "--set", "data.root=~/images", "--set", "keep_local=[model.head]"
    world.hosts("ab", *words, "--set", "run.steps=2")
    assert world.sent() == found_in(world.here) == {"shared"}
    assert found_in(world.folder / "a" / ".degan") >= {"name", "local"}

    for seed, site in enumerate("cd"):
        markers.plant(world.folder / site, seed)
    world.hosts("cd", *words, "--set", "run.steps=3", "--resume")
    assert (world.here / "run/w0/checkpoints/000003").is_dir()

    for site in "cd":
        (world.folder / site / "fail").touch()
    world.hosts("cd", *words, "--set", "run.steps=4", "--resume", code=2)
    assert "ValueError: cannot read" in (world.here / "output.txt").read_text()
    assert world.sent("*") == found_in(world.here) == {"shared"}


@pytest.mark.release
@needs_tls
def test_workers_started_by_hand(world):
    port = free_port()
    world.start("here", tls_server(), "--bind", "127.0.0.1", "--port", str(port), "--save", "")
    wait_for(lambda: "Ready" in (world.here / "output.txt").read_text(), "Redis")
    world.write([f"redis://127.0.0.1:{port}/{number}" for number in (0, 1)], "a", "b")
    world.finish(*(world.start(site, "degan.worker", str(n), "--code", "net.py") for n, site in enumerate("ab")))
    assert world.sent() == {"shared"}

    run = world.folder / "a" / "runs" / "marked"
    assert found_in(run) > PRIVATE - {"key"}
    readable = [path for path in run.rglob("*") if path.is_file() and path.stat().st_mode & 0o077]
    assert run / "report.html" in readable
    assert set().union(*(found(path.read_bytes()) for path in readable)) == {"shared", "local"}


@pytest.mark.release
@needs_tls
def test_cluster_tasks(world):
    world.write(2, "a", "b")
    words = "torch.distributed.run", "--nnodes", "2", "--master-addr", "127.0.0.1", "--master-port", str(free_port())
    worker = "-m", "degan.worker", "--", "--code", "net.py"
    secret = {"DEGAN_SECRET": "the secret of this test"}
    world.finish(*(world.start(site, *words, "--node-rank", str(n), *worker, **secret) for n, site in enumerate("ab")))
    assert world.sent() == {"shared"}


@pytest.mark.release
@needs_tls
def test_a_study_and_its_invitations(world):
    world.write(f"{{relay: 'rediss://127.0.0.1:{free_port()}', seats: [a, b]}}")
    shutil.copy(world.folder / "a" / "site_notes.py", world.here)
    world.start("here", "degan", "relay", "experiment.yaml", "--code", "net.py")
    wait_for(lambda: "Ready" in (world.here / "output.txt").read_text(), "the relay")
    for site in "ab":
        invitation = world.folder / site / "site.invite"
        words = "--site", site, "--code", "net.py", "--out", str(invitation)
        world.finish(world.start("here", "degan", "invite", "experiment.yaml", *words))
        # The control is in the code.
        assert found(invitation.read_bytes()) == {"shared"}

    for site in "ab":
        shutil.copy(world.here / "net.py", world.folder / site)
    join = "degan", "join", "site.invite", "--root", "images", "--code", "net.py"
    world.finish(*(world.start(site, *join) for site in "ab"))
    world.finish(world.start("here", "degan", "report", "experiment.yaml"))
    assert world.sent() == found_in(world.here / "runs") == {"shared"}
