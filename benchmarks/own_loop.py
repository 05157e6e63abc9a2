"""The user's own loop: the changed lines of each example, the MONAI example in a study, and beside NVFlare.

    python -m benchmarks.own_loop lines
    python -m benchmarks.own_loop study                        needs a redis-server with TLS on PATH
    python -m benchmarks.own_loop nvflare --nvflare build/loop-nvflare

`study` runs three sites over a relay, the first with two ranks over Gloo. It runs twice, and in the second run one site
is killed and started again; both runs must end with bitwise the same model. The organiser's table has the verdicts.

`nvflare` trains the same script on three sites by FedAvg, with `degan local` and with NVFlare's Client API in its
simulator, which has no TLS and no provisioning. The time counts from the command to the first pass after which the
sites' mean validation Dice reaches the target. NVFlare needs an environment that also sees torch and MONAI:

    python3 -m venv --system-site-packages build/loop-nvflare && build/loop-nvflare/bin/pip install nvflare==2.9.0
"""

from __future__ import annotations

import argparse
import contextlib
import difflib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import psutil

from benchmarks.table import finish, show
from degan.storage.runs.lines import read_lines
from launch.processes import environment_for_degan
from tests.support.servers import free_port
from tests.support.workers import read_text

ROOT = Path(__file__).resolve().parents[1]
EXAMPLES = ROOT / "examples"
ENVIRONMENT = environment_for_degan() | {"PYTHONSAFEPATH": "", "OMP_NUM_THREADS": "1"}
DEGAN = [sys.executable, "-m", "degan"]
SITES, TARGET, TIMEOUT_S = ("site0", "site1", "site2"), 0.8, 1800

STUDY = """\
name: lesions
peers: {{relay: "rediss://localhost:{port}", seats: [site0, site1, site2]}}
connect_timeout_s: 600
bus: {{min_peers: 2, on_isolation: wait}}
run: {{steps: {rounds}, share_verdict: {verdict}}}
"""
# From the plain script to NVFlare's Client API, which gets the number of rounds from its job.
TO_NVFLARE = {
    "import os\n": "import os\nimport sys\n",
    "import torch\n": "import nvflare.client as flare\nimport torch\n",
    'Path("data/site0")': "Path(sys.argv[1]) / flare.get_site_name()",
    "root = ": "flare.init()\nroot = ",
    "for epoch in range(10):\n": (
        "while flare.is_running():\n    received = flare.receive()\n"
        "    net.load_state_dict(received.params)\n    epoch = received.current_round\n"
    ),
    "\ndice = dice_of(test)": (
        '    flare.send(flare.FLModel(params=net.state_dict(), meta={"NUM_STEPS_CURRENT_ROUND": len(data)}))\n'
        "\ndice = dice_of(test)"
    ),
}
NVFLARE_JOB = """\
import sys

import torch
from monai.networks.nets import UNet
from nvflare.app_opt.pt.recipes.fedavg import FedAvgRecipe
from nvflare.recipe import SimEnv

folder, rounds = sys.argv[1], int(sys.argv[2])
torch.manual_seed(0)
sizes = dict(spatial_dims=3, in_channels=1, out_channels=1, channels=[8, 16, 32], strides=[2, 2], num_res_units=1)
torch.save(UNet(**sizes).state_dict(), "first.pt")
model = {"class_path": "monai.networks.nets.UNet", "args": sizes}
recipe = FedAvgRecipe(model=model, initial_ckpt=f"{folder}/first.pt", min_clients=3, num_rounds=rounds,
                      train_script="train.py", train_args=f"{folder}/data")
recipe.execute(SimEnv(clients=["site0", "site1", "site2"], num_threads=3, workspace_root=f"{folder}/workspace"))
"""
NOTE = """\
    import json, time
    with open({file!r}, "a") as noted:
        noted.write(json.dumps(dict(epoch=epoch, dice=float(dice.mean()), time_s=time.time())) + "\\n")
"""
# NVFlare learns its own address from a socket towards another network; each of its processes is told it instead.
ON_LOOPBACK = """\
from nvflare.private.fed import authenticator

assert hasattr(authenticator, "_get_client_ip")
authenticator._get_client_ip = lambda: "127.0.0.1"
"""


def changed(plain: str, script: str) -> dict[str, int]:
    """The lines that are not empty."""
    lines = difflib.ndiff(plain.splitlines(), script.splitlines())
    marks = [line[0] for line in lines if line[2:].strip()]
    return {"new or changed": marks.count("+"), "gone or changed": marks.count("-")}


def for_nvflare() -> str:
    text = (EXAMPLES / "plain" / "loop_monai.py").read_text()
    for old, new in TO_NVFLARE.items():
        assert text.count(old) == 1, old
        text = text.replace(old, new)
    return text


def lines() -> int:
    rows = [
        {"example": plain.name, **changed(plain.read_text(), (EXAMPLES / plain.name).read_text())}
        for plain in sorted((EXAMPLES / "plain").glob("*.py"))
    ]
    plain = (EXAMPLES / "plain" / "loop_monai.py").read_text()
    rows.append({"example": "loop_monai.py on NVFlare, without its job and scores", **changed(plain, for_nvflare())})
    show("lines beside the plain script", rows)
    return finish("own_loop_lines", [], {"rows": rows})


def wait_until(condition, what: str) -> None:
    deadline_s = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline_s, f"no {what}"
        time.sleep(0.05)


def prepare(folder: Path) -> Path:
    folder.mkdir()
    subprocess.run([sys.executable, EXAMPLES / "loop_data.py"], cwd=folder, check=True, capture_output=True)
    return folder


def start(stack: contextlib.ExitStack, folder: Path, name: str, words: list, **variables: str) -> subprocess.Popen:
    with open(folder / f"{name}.log", "ab") as log:
        child = subprocess.Popen(
            list(map(str, words)),
            cwd=folder,
            stdout=log,
            stderr=log,
            env=ENVIRONMENT | variables,
            start_new_session=True,
        )
    stack.callback(kill, child)
    return child


def kill(child: subprocess.Popen) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(child.pid, signal.SIGKILL)
    child.wait()


def one_study(folder: Path, rounds: int, has_fault: bool) -> bytes:
    """Run a study, and print the organiser's report; returns the organiser's model."""
    shutil.copy(EXAMPLES / "loop_monai.py", prepare(folder))
    (folder / "study.yaml").write_text(STUDY.format(port=free_port(), rounds=rounds, verdict=has_fault))
    script = ["--script", "loop_monai.py"]

    def command(*words: str) -> str:
        done = subprocess.run([*DEGAN, *words], cwd=folder, env=ENVIRONMENT, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    with contextlib.ExitStack() as stack:

        def join(site: str) -> subprocess.Popen:
            ranks = ["--set", "script.ranks=2"] if site == SITES[0] else []
            words = ["join", f"{site}.invite", *script, "--root", f"data/{site}", "--out", site, *ranks]
            return start(stack, folder, site, [*DEGAN, *words])

        start(stack, folder, "relay", [*DEGAN, "relay", "study.yaml", *script])
        wait_until(lambda: "Ready to accept" in read_text(folder / "relay.log"), "relay")
        for site in SITES:
            command("invite", "study.yaml", "--site", site)
        sites = {site: join(site) for site in SITES}

        if has_fault:
            saved = folder / SITES[1] / "w1" / "checkpoints" / f"{rounds // 2:06d}"
            wait_until(lambda: saved.exists() or sites[SITES[1]].poll() is not None, "checkpoint")
            kill(sites[SITES[1]])
            print(f"{SITES[1]} is killed after round {rounds // 2}")
            sites[SITES[1]] = join(SITES[1])
        for site, child in sites.items():
            assert child.wait(TIMEOUT_S) == 0, read_text(folder / f"{site}.log")
        print(command("report", "study.yaml", "--out", "report"))
    return (folder / "report" / "w0" / "checkpoints" / f"{rounds:06d}" / "model.safetensors").read_bytes()


def study(folder: Path, rounds: int) -> int:
    is_same = one_study(folder / "whole", rounds, False) == one_study(folder / "killed", rounds, True)
    return finish("own_loop_study", [("bitwise the same model after a kill", is_same, 1, is_same)], {"rounds": rounds})


def timed(folder: Path, system: str, script: str, words: list, target: float, **variables: str) -> dict[str, object]:
    """Run a system to its end. Both scripts get the same line, which notes each validation."""
    note = NOTE.format(file=str(folder / "dice.jsonl"))
    (folder / "train.py").write_text(
        script.replace("    dice = dice_of(valid)\n", f"    dice = dice_of(valid)\n{note}")
    )

    began_s, cpu_s, by_time = time.time(), dict[int, float](), []
    with contextlib.ExitStack() as stack:
        child = start(stack, folder, system, words, **variables)
        while child.poll() is None:
            assert time.time() < began_s + TIMEOUT_S, read_text(folder / f"{system}.log")
            with contextlib.suppress(psutil.Error):
                for process in (first := psutil.Process(child.pid), *first.children(recursive=True)):
                    cpu_s[process.pid] = sum(process.cpu_times()[:2])
            by_time.append((time.time(), sum(cpu_s.values())))
            time.sleep(0.2)
    assert child.returncode == 0, read_text(folder / f"{system}.log")

    noted = read_lines(folder / "dice.jsonl")
    for epoch in sorted({line["epoch"] for line in noted}):
        found = [line for line in noted if line["epoch"] == epoch]
        dice, reached_s = float(np.mean([line["dice"] for line in found])), max(line["time_s"] for line in found)
        if len(found) == len(SITES) and dice >= target:
            cpu = float(np.interp(reached_s, *zip(*by_time, strict=True)))
            return {"system": system, "passes": epoch + 1, "Dice": dice, "seconds": reached_s - began_s, "CPU-s": cpu}
    raise AssertionError(f"{system} has not reached a Dice of {target}; give it more --rounds")


def on_nvflare(theirs: Path, rounds: int, target: float, environment: Path) -> dict[str, object]:
    (theirs / "job.py").write_text(NVFLARE_JOB)
    (theirs / "loopback").mkdir()
    (theirs / "loopback" / "sitecustomize.py").write_text(ON_LOOPBACK)

    # Python only warns of a sitecustomize that fails.
    check = "from nvflare.private.fed import authenticator as a; assert a._get_client_ip.__module__ == 'sitecustomize'"
    on_loopback = os.environ | {"PYTHONPATH": str(theirs / "loopback")}
    subprocess.run([environment / "bin" / "python", "-c", check], env=on_loopback, check=True)

    job = [environment.absolute() / "bin" / "python", "job.py", theirs, rounds]
    return timed(theirs, "NVFlare", for_nvflare(), job, target, PYTHONPATH=str(theirs / "loopback"))


def nvflare(folder: Path, rounds: int, target: float, environment: Path) -> int:
    rows = []
    if environment.exists():
        rows.append(on_nvflare(prepare(folder / "nvflare"), rounds, target, environment))
    else:
        print(f"NVFlare is left out: there is no {environment}; see --help")

    settings = ["--set", f"run.steps={rounds}", "--set", f"data.root=[{', '.join(f'data/{one}' for one in SITES)}]"]
    command = [*DEGAN, "local", "--script", "train.py", *settings]
    rows.append(timed(prepare(folder / "degan"), "degan", (EXAMPLES / "loop_monai.py").read_text(), command, target))
    show(f"to a validation Dice of {target}", rows)
    return finish("own_loop_nvflare", [], {"rows": rows})


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=("lines", "study", "nvflare"))
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--dice", type=float, default=TARGET, help="the target of `nvflare`")
    parser.add_argument("--nvflare", type=Path, default=ROOT / "build" / "loop-nvflare")
    parser.add_argument("--keep", type=Path, help="a new folder that keeps the runs")
    words = parser.parse_args()
    if words.what == "lines":
        return lines()

    with tempfile.TemporaryDirectory(prefix="degan-") as temporary:
        folder = (words.keep or Path(temporary)).absolute()
        folder.mkdir(exist_ok=True)
        if words.what == "study":
            return study(folder, words.rounds)
        return nvflare(folder, words.rounds, words.dice, words.nvflare)


if __name__ == "__main__":
    sys.exit(main())
