"""A study of five unlike sites in network namespaces, with the commands of docs/study.md and docs/site.md.

    hamburg   trains on two of the classes, and tests on all
    lyon      spells the classes in French, in a label list
    porto     holds DICOM files without a suffix
    tromso    has twelve images
    zurich    has no route to the relay, only an HTTP proxy with a password

The relay listens on port 443, and the leader has no seat. Each of them has a namespace and a folder of its own. The
study runs once for each task, and ends with the organiser's table. It needs root, iproute2, pydicom, the weights of the
projected GAN in the cache, and the blood cells of Acevedo et al. as DIR/train/CLASS/*.jpg and DIR/test/CLASS/*.jpg.
"""

from __future__ import annotations

import argparse
import contextlib
import csv
import math
import random
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import Image
from pydicom.dataset import Dataset, FileMetaDataset
from pydicom.uid import ExplicitVRLittleEndian, SecondaryCaptureImageStorage, generate_uid

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.namespaces import Namespaces, namespaces
from benchmarks.table import finish
from launch.processes import environment_for_degan
from tests.support.workers import read_text, wait_for

SITES = ("hamburg", "lyon", "porto", "tromso", "zurich")
MACHINES = ("relay", "proxy", "leader", *SITES)
FRENCH = {
    "basophil": "basophile",
    "eosinophil": "éosinophile",
    "erythroblast": "érythroblaste",
    "immature_granulocyte": "granulocyte immature",
    "lymphocyte": "lympho",
    "monocyte": "mono",
    "neutrophil": "neutrophile",
    "platelet": "plaquette",
}
CLASSES = list(FRENCH)
PROXY_PORT, PROXY_LOGIN = 3128, "zurich:s3cret"
PATIENCE_S = 3600
# Of each class at a site. With fewer the intervals are wider than the gains.
TEST_IMAGES = 90

STUDY = """\
name: blood
peers: {{relay: "rediss://{relay}:443", seats: [{seats}]}}
connect_timeout_s: 600
data: {{name: folder, root: data, classes: [{classes}], channels: 3, batch_size: 16, split: {{kind: own}}}}
bus: {{begin_with: 3, on_isolation: wait, lease_s: 120}}
run: {{steps: {steps}, evaluate_every: 0, snapshot_every: 0, checkpoint_every: 50, share_verdict: true}}
"""


class Task(NamedTuple):
    """The batches of a site, those of one step, its training images of a class, and the rest of the study's file."""

    batches: int
    batches_a_step: int
    per_class: int
    settings: str


TASKS = {
    "classifier": Task(
        600,
        10,
        20,
        "classifier: {name: gn_lenet, image_size: 16}\n"
        "optimiser: {lr: 0.002, betas: [0.9, 0.999], schedule: cosine}\n"
        "mode: {name: federated, local_steps: 10, fraction: 1}\n",
    ),
    "gan": Task(
        300,
        1,
        10,
        "model: {name: projected, pixel_head: 2, class_gain: 10}\n"
        "conditional: true\nclass_statistics: true\nkeep_local: [discriminator]\nloss: hinge\n"
        "regularisation: {reconstruction: 14, warm_start: 100}\n"
        "optimiser: {generator_lr: 2e-3, discriminator_lr: 2e-3, betas: [0, 0.99], ema_decay: 0.99, "
        "schedule: late_linear}\n"
        "mode: {name: mixture}\n",
    ),
}
PROXY = """\
import sys
from tests.support.http_proxy import HttpProxy
proxy = HttpProxy((sys.argv[1], 443), sys.argv[2], ("", int(sys.argv[3])))
print("ready", flush=True)
proxy.serve_forever()
"""


def deal(cells: Path, folder: Path, per_class: int, test_images: int) -> None:
    """Give each site its own images in its own way, in SITE/data. No image is at two sites."""
    labels = [("file", "type", "split")]
    for index, name in enumerate(CLASSES):
        files = sorted(cells.glob(f"*/{name}/*.jpg"))
        random.Random(index).shuffle(files)
        shares = {(site, "test"): test_images for site in SITES if site != "tromso"}
        shares |= {(site, "train"): per_class for site in ("lyon", "porto", "zurich")}
        shares |= {("hamburg", "train"): per_class * (index < 2), ("tromso", ""): 3 * (index % 2)}
        if len(files) < sum(shares.values()):
            raise SystemExit(f"{cells} has {len(files)} images of {name}, and the sites need {sum(shares.values())}")

        for (site, part), share in shares.items():
            for file in (files.pop() for _ in range(share)):
                data = folder / site / "data"
                if site == "lyon":
                    labels.append((f"{len(labels):05}.jpg", FRENCH[name], part))
                    target = data / labels[-1][0]
                else:
                    target = data / part / name / f"{len(files):05}.jpg"
                target.parent.mkdir(parents=True, exist_ok=True)
                _write_dicom(file, target.with_suffix("")) if site == "porto" else shutil.copy(file, target)
    with open(folder / "lyon" / "data" / "labels.csv", "w", encoding="utf-8-sig", newline="") as listed:
        csv.writer(listed, delimiter=";").writerows(labels)


def _write_dicom(image: Path, target: Path) -> None:
    file = Dataset()
    file.file_meta = FileMetaDataset()
    file.file_meta.TransferSyntaxUID = ExplicitVRLittleEndian
    file.SOPClassUID, file.PatientID = SecondaryCaptureImageStorage, generate_uid()
    file.set_pixel_data(np.asarray(Image.open(image).convert("RGB")), "RGB", 8)
    file.save_as(target, enforce_file_format=True)


class Machines(contextlib.ExitStack):
    """Starts commands on the machines, and ends those that are left."""

    def __init__(self, net: Namespaces, folder: Path):
        super().__init__()
        self.net, self.folder = net, folder

    def address(self, machine: str) -> str:
        return self.net.address(MACHINES.index(machine))

    def log(self, machine: str) -> Path:
        return self.folder / f"{machine}.log"

    def start(self, machine: str, *words: object) -> subprocess.Popen:
        """Start Python with these words; no machine but zurich has a proxy."""
        variables = {
            name: value for name, value in environment_for_degan().items() if not name.lower().endswith("_proxy")
        }
        variables |= {"OMP_NUM_THREADS": "1"}
        if machine == "zurich":
            variables["HTTPS_PROXY"] = f"http://{PROXY_LOGIN}@{self.address('proxy')}:{PROXY_PORT}"
        command = [*self.net.prefix(MACHINES.index(machine)), sys.executable, *map(str, words)]
        (self.folder / machine).mkdir(parents=True, exist_ok=True)
        with open(self.log(machine), "a") as log:
            child = subprocess.Popen(command, cwd=self.folder / machine, env=variables, stdout=log, stderr=log)
        self.callback(child.wait)
        self.callback(child.terminate)
        return child

    def degan(self, machine: str, *words: object) -> subprocess.Popen:
        print(f"{machine}$ degan", *words, flush=True)
        return self.start(machine, "-m", "degan", *words)

    def succeed(self, **children: subprocess.Popen) -> None:
        for machine, child in children.items():
            if child.wait(PATIENCE_S):
                raise SystemExit(f"{machine} has failed:\n{read_text(self.log(machine))[-2000:]}")

    def until_logged(self, machine: str, text: str) -> None:
        wait_for(lambda: text in read_text(self.log(machine)), f"{text!r} in {self.log(machine)}", 120)


def study(machines: Machines, task: str, steps: int, options: argparse.Namespace) -> list[dict[str, str]]:
    """One study from the relay to the report; returns the rows of the organiser's table."""
    folder, data = machines.folder, machines.folder / "data"
    deal(options.cells, data, options.per_class or TASKS[task].per_class, options.test_images)
    (folder / "leader").mkdir(parents=True)
    names = {"relay": machines.address("relay"), "seats": ", ".join(SITES), "classes": ", ".join(CLASSES)}
    (folder / "leader" / "study.yaml").write_text(STUDY.format(**names, steps=steps) + TASKS[task].settings)

    # The leader makes the secrets, and the relay's machine gets only the folder `relay`.
    first = machines.degan("leader", "relay", "study.yaml")
    machines.until_logged("leader", "Ready to accept")
    first.terminate()
    first.wait()
    shutil.copytree(folder / "leader" / "study.study" / "relay", folder / "relay" / "relay")
    machines.degan("relay", "relay", "relay", "--memory", "500mb")
    machines.start("proxy", "-c", PROXY, machines.address("relay"), PROXY_LOGIN, PROXY_PORT)
    machines.until_logged("relay", "Ready to accept")
    machines.until_logged("proxy", "ready")

    commands = {}
    for site in SITES:
        machines.succeed(leader=machines.degan("leader", "invite", "study.yaml", "--site", site))
        (folder / site).mkdir()
        shutil.move(folder / "leader" / f"{site}.invite", folder / site)
        commands[site] = ["join", f"{site}.invite", "--root", data / site / "data"]
    commands["lyon"] += ["--label-column", "type", *(f"--label={theirs}={ours}" for ours, theirs in FRENCH.items())]
    if options.check:
        machines.succeed(**{site: machines.degan(site, *words, "--check") for site, words in commands.items()})

    sites = {site: machines.degan(site, *words) for site, words in commands.items()}
    machines.succeed(**sites)
    machines.succeed(leader=machines.degan("leader", "status", "study.yaml"))
    machines.succeed(leader=machines.degan("leader", "report", "study.yaml"))
    if task == "gan":
        machines.succeed(leader=machines.degan("leader", "generate", "runs/blood-study", "--out", "samples.png"))

    report = folder / "leader" / "runs" / "blood-study"
    print(f"\n{(report / 'table.md').read_text()}\n{report / 'report.html'}\n")
    with open(report / "table.csv", newline="") as file:
        return list(csv.DictReader(file))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("cells", metavar="DIR", type=Path, help="the blood cells")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--batches", type=int, help="that each site trains on (default: 600, and 300 for the GAN)")
    parser.add_argument("--per-class", type=int, help="training images of a class at a site (default: 20, and 10)")
    parser.add_argument("--test-images", type=int, default=TEST_IMAGES, help="of a class at a site")
    parser.add_argument("--no-check", dest="check", action="store_false", help="leave `join --check` out")
    options = parser.parse_args()

    folder, tables = Path(tempfile.mkdtemp(prefix="degan-five-sites-")), {}
    steps = {name: math.ceil((options.batches or one.batches) / one.batches_a_step) for name, one in TASKS.items()}
    with namespaces(len(MACHINES)) as net:
        no_route = ["route", "add", "unreachable", net.address(MACHINES.index("relay"))]
        subprocess.run(["ip", "-n", net.name(MACHINES.index("zurich")), *no_route], check=True)
        for task in options.tasks:
            with Machines(net, folder / task) as machines:
                tables[task] = study(machines, task, steps[task], options)

    bars = []
    for task, rows in tables.items():
        of_sites = [row for row in rows if row["site"] in SITES]
        finished = sum(row.get("rounds", row.get("steps")) == str(steps[task]) for row in of_sites)
        bars.append((f"sites in all steps, {task}", finished, len(SITES), finished == len(SITES)))
        lost = sum(row.get("verdict") == "loss" for row in of_sites)
        bars.append((f"sites with a loss, {task}", lost, 0, not lost))
    return finish("five_sites", bars, {"tables": tables, "folder": str(folder)})


if __name__ == "__main__":
    sys.exit(main())
