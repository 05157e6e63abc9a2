"""Real agents of torchrun, with no addresses in the experiment."""

import contextlib
import os
import subprocess
import sys

import pytest
import torch
import torch.distributed as dist
from safetensors.numpy import load_file

import degan
from degan.features.script import lone_ranks
from launch.placement import checkpoints_of
from tests.launch.cluster.test_batch import until
from tests.support import commands
from tests.support.servers import free_port

# Rank r adds 1 + 2 r, so the mean of n workers adds n.
SCRIPT = """
import os, time, torch, degan
assert not {"RANK", "WORLD_SIZE", "MASTER_ADDR", "DEGAN_SECRET"} & set(os.environ)
model = torch.nn.Linear(2, 1)
model.bias.data.zero_()
for epoch in degan.rounds(model, samples=4, rounds=40):
    model.bias.data += 1 + 2 * int(os.environ["DEGAN_WORKER"])
    time.sleep(1 if os.path.exists("slow") else 0.05)
"""
GAN = ["--config", "smoke", *(f"--set=run.{one}" for one in ("steps=900", "checkpoint_every=50", "evaluate_every=0"))]


@pytest.fixture
def agents(tmp_path):
    """Starts one agent for each run folder. A worker notices the death of its agent only on an `unforked` node."""
    (tmp_path / "train.py").write_text(SCRIPT)

    def start(folders, words, *options, unforked=None):
        command = [sys.executable, "-m", "torch.distributed.run", f"--nnodes={len(folders)}", *options]
        command += ["--master-addr=127.0.0.1", f"--master-port={free_port()}"]
        started = []
        for rank, folder in enumerate(folders):
            own = [f"--node-rank={rank}", "-m", "degan.worker", "--out", folder, *words]
            variables = {"DEGAN_SECRET": "x" * 16} | ({commands.SOCKET: ""} if rank == unforked else {})
            agent = subprocess.Popen([*command, *own], cwd=tmp_path, env=os.environ | variables)
            started.append(stack.enter_context(agent))
            stack.callback(agent.terminate)
        return started

    with contextlib.ExitStack() as stack:
        yield start


def weights(home, step):
    return load_file(checkpoints_of(home)[step] / "model.safetensors")


@pytest.mark.costly
@pytest.mark.parametrize(
    ("first", "second"),
    [("ab", "b"), *(pytest.param(*one, marks=pytest.mark.release) for one in [("ab", "cba"), ("aa", "aaa")])],
)
def test_after_a_killed_agent_a_script_resumes_on_other_nodes(agents, tmp_path, first, second):
    (tmp_path / "slow").touch()
    survivor, victim = agents(first, ["--script", "train.py"], unforked=1)
    until(lambda: checkpoints_of(tmp_path / first[1] / "w1"))
    victim.kill()
    assert survivor.wait(200)
    stopped = max(checkpoints_of(tmp_path / "a/w0"))

    (tmp_path / "slow").unlink()
    assert [one.wait(300) for one in agents(second, ["--script", "train.py"])] == [0] * len(second)
    (bias,) = {weights(home, 40)["classifier.bias"].item() for one in second for home in tmp_path.glob(f"{one}/w[0-9]")}
    # A new worker misses the rounds during its join.
    assert bias == 2 * stopped + (40 - stopped) if len(second) == 1 else 80 < bias < 120.01 - stopped
    assert all((tmp_path / one / "report.html").exists() for one in second)


@pytest.mark.slow
def test_nodes_that_get_other_ranks_keep_their_workers(agents, tmp_path):
    for folders, steps in (("ab", 2), ("ba", 4)):
        started = agents(folders, ["--script", "train.py", f"--set=run.steps={steps}"])
        assert [one.wait(200) for one in started] == [0, 0]
    homes = sorted(tmp_path.glob("[ab]/w[0-9]"))
    assert homes == [tmp_path / "a/w0", tmp_path / "b/w1"]
    assert [weights(home, 4)["classifier.bias"].item() for home in homes] == [8, 8]


@pytest.mark.release
def test_torchrun_restarts_a_gan_whose_worker_was_killed(agents, tmp_path):
    elastic = "--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{free_port()}", "--local-addr=127.0.0.1"
    both = agents("aa", GAN, "--max-restarts=3", *elastic)
    until(lambda: checkpoints_of(tmp_path / "a/w1"))
    os.kill(int((tmp_path / "a/w1/pid").read_text()), 9)
    assert [one.wait(500) for one in both] == [0, 0] and (tmp_path / "a/report.html").exists()
    assert all(900 in checkpoints_of(home) for home in tmp_path.glob("a/w[01]"))
    assert (tmp_path / "a/w1/log.txt").read_text().count("begins at step 0") == 1


def refusal_of(capsys, step=1.0):
    model = torch.nn.Linear(1, 1, bias=False)
    try:
        for _ in degan.rounds(model, samples=1, rounds=3):
            model.weight.data.fill_(step)
    except SystemExit as stop:
        assert stop.code == 2
        return capsys.readouterr().err
    return ""


@pytest.mark.parametrize("names", [("RANK", "WORLD_SIZE"), ("SLURM_PROCID", "SLURM_NTASKS")])
@pytest.mark.parametrize("size", [1, 2])
def test_ranks_that_train_alone_get_the_right_command(monkeypatch, capsys, names, size):
    monkeypatch.setenv(names[0], "0")
    monkeypatch.setenv(names[1], str(size))
    monkeypatch.setattr(sys, "argv", ["a b.py", "--lr", "1"])
    assert refusal_of(capsys).count("-m degan.worker --script 'a b.py' -- --lr 1\n") == size - 1


@pytest.mark.skipif(not hasattr(dist.ProcessGroup, "get_group_store"), reason="this PyTorch hides its store")
def test_ranks_with_a_process_group_are_refused_only_for_different_weights(monkeypatch, capsys):
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "3")
    monkeypatch.setattr(lone_ranks, "_COMPARISONS", iter([0, 0, 0]))
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        monkeypatch.setattr(dist, "get_world_size", lambda: 3)
        assert ["degan.worker" in refusal_of(capsys, step) for step in (1, 1, 2)] == [False, False, True]
    finally:
        dist.destroy_process_group()
