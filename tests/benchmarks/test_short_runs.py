"""A short run of every benchmark, started as its users start it. It may miss a bar of speed or quality."""

import contextlib
import functools
import json
import math
import os
import shlex
import shutil
import signal
import struct
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest

from benchmarks.__main__ import NAMES, run_all
from benchmarks.support.namespaces import Unavailable, namespaces

ROOT = Path(__file__).resolve().parents[2]
BENCHMARKS = ROOT / "benchmarks"
RESNET, DINOV2 = "timm/resnet18.a1_in1k", "facebook/dinov2-small"
# Only a hang takes so long.
TIMEOUT_S, STOP_S = 540, 10


class Run(NamedTuple):
    """A row of the table.

    Attributes:
        command: `SUBJECT.NAME` and its arguments. `{given.NAME}` is one of `Inputs`.
        keeps: parts of the names of bars that hold at any size and speed.
        check: asserts more about the JSON of the last line.
        weights: the pretrained weights that it needs.
    """

    command: str
    keeps: tuple[str, ...] = ()
    check: Callable[[dict], None] | None = None
    weights: tuple[str, ...] = ()
    needs_root: bool = False

    @property
    def module(self) -> str:
        return self.command.split()[0]


def no_cell_has_failed(result):
    assert [type(row["median"]) for row in result["table"]] == [float, float]


def the_limit_is_a_round_trip_and_a_transfer(result):
    (row,) = result["rows"]
    assert row["limit"] == pytest.approx(0.02 + 4 / 3 * 50_000 * 32 / 200e6)
    assert row["slack 0"] > 0 and row["slack 2"] > 0


def steps_and_means_are_counted(result):
    (row,) = result["rows"]
    assert 0 < row["goodput"] < 1.03 and row["means"] > 0 and row["loss"] < 3.3


def all_counters_have_the_bytes_of_the_route(result):
    rows = {row["route"]: row for row in result["rows"]}
    for route, expected in (("all_reduce", 4 / 3), ("direct", 2)):
        for counter in ("received", "sent", "Redis, mean"):
            assert rows[route][counter] == pytest.approx(expected, rel=0.05), (route, counter)


def the_links_carry_the_bytes_of_the_route(result):
    carried = {row["system"]: row["M"] for row in result["rows"]}
    assert carried == pytest.approx({"all_reduce": 4 / 3, "direct": 2, "gloo": 4 / 3}, rel=0.2)


def a_round_of_degan_is_timed(result):
    assert [row["degan, ms"] > 0 for row in result["rows"]] == [True]


RUNS = (
    Run("algorithms.cellular --data {given.mnist} --rows '2 x 2' --steps 1 --set mode.batches=1 --set model.hidden=8"),
    Run(
        "algorithms.inversion --experiment {root}/config/experiments/one-shot/full-adaptive-small.yaml --seconds 0 "
        "--turns 1"
    ),
    Run(
        "algorithms.one_shot --data {given.mnist} --rows 'classes, masked' --set run.steps=2 --set mode.by.updates=1 "
        "--set 'mode.student={{epochs: 1, epoch_steps: 2, batch: 16, first_batches: 2, drops: []}}'"
    ),
    Run(
        "algorithms.unequal_sites blood={given.cells} --rows partial_exchange --splits disjoint --seeds 1 "
        "--batches 2 --set regularisation.warm_start=1",
        weights=(RESNET,),
    ),
    Run(
        "all_reduce.cities --workers 3 --ms 20 --loss 1 --weights 50000 --systems all_reduce --rounds 4",
        check=the_limit_is_a_round_trip_and_a_transfer,
        needs_root=True,
    ),
    Run(
        "all_reduce.links --workers 3 --values 300000 --mbit 200 --turns 1 --systems all_reduce direct gloo",
        check=the_links_carry_the_bytes_of_the_route,
        needs_root=True,
    ),
    Run(
        "all_reduce.traffic --workers 3 --values 300000 --rounds 2",
        keeps=("received M", "counts apart"),
        check=all_counters_have_the_bytes_of_the_route,
    ),
    Run("federated.round_time --turns 1 --rounds 2 --size 2 1000", check=a_round_of_degan_is_timed),
    Run("federated.slow_site --seeds 1 --rounds 1"),
    Run(
        "more_workers.gan_speed --data {given.two_cells} --samples 8 --minutes 0.01 --points 2 --seeds 1 "
        "--results new.jsonl --plot plot.png",
        weights=(RESNET, DINOV2),
    ),
    Run("more_workers.gan_speed --data {given.two_cells} --real ddp --steps 1", weights=(RESNET,), needs_root=True),
    Run("more_workers.gan_speed --real useful-steps --minutes 0.02", needs_root=True),
    Run(
        "more_workers.gan_speed --data {given.two_cells} --real wall-time --minutes 0.02 --samples 8 --seeds 1",
        weights=(RESNET, DINOV2),
        needs_root=True,
    ),
    Run("more_workers.script_gan --steps 2 --seeds 1 --results new.jsonl"),
    Run(
        "partial_exchange.byzantine --rules median --attacks scale --byzantine 1 --steps 2 --samples 100",
        check=no_cell_has_failed,
    ),
    Run("partial_exchange.compression --steps 4"),
    Run("partial_exchange.pool --values 1000 --steps 2 --turns 1", keeps=("bitwise",)),
    Run(
        "partial_exchange.quality --data {given.mnist} --task perceptron --settings synchronous --seeds 1 --steps 2 "
        "--samples 100",
        keeps=("runs that failed",),
    ),
    Run("partial_exchange.quality_plot {root}/benchmarks/partial_exchange/results/quality.jsonl quality.png"),
    Run("partial_exchange.scaling --workers 2 3 --rounds 40 --repeats 1 --values 1000"),
    Run(
        "partial_exchange.thin_wire --model mlp --workers 2 --parts 4 --mbit 100 --seconds 0 --steps 1", needs_root=True
    ),
    Run("privacy.audit --epsilon 1 --trials 10", weights=(RESNET,)),
    Run("privacy.copies cells={given.two_cells} --images 20 --new 10 --copies 5 --means 5"),
    Run(
        "privacy.gossip_noise --images {given.two_cells} --rows 'zip, std 0.1' --workers 3 --page noise.html "
        "--set mode.graph.degree=2 --set run.steps=2 --set mode.record.every=1"
    ),
    Run("privacy.recipes classifier {given.two_cells} --epsilon 8 --runs 1 --sites 2", weights=(RESNET,)),
    Run(
        "privacy.recipes generator {given.two_cells} --epsilon 8 --runs 1 --sites 2 --refine-steps 1", weights=(RESNET,)
    ),
    Run("privacy.secure_sum --sites 3 --values 1000 --turns 1"),
    Run("recipes.bad_samples --data {given.two_cells} --samples 8", weights=(DINOV2,)),
    Run("recipes.long_run --data {given.two_cells} --steps 1 --points 1 --samples 8", weights=(RESNET, DINOV2)),
    Run("recipes.gan_step --sizes 32 --precisions float32 --seconds 0.1 --set model.width=2", weights=(RESNET,)),
    Run("more_workers.long_passes"),
    Run(
        "more_workers.long_passes --data {given.two_cells} --passes 2 --steps 2 --samples 8 --results new.jsonl",
        weights=(RESNET, DINOV2),
    ),
    Run("recipes.shapes shapes"),
    Run("resources.commands {given.two_cells} --images 40 --only generate status", weights=(RESNET, DINOV2)),
    Run("resources.failover --modes partial_exchange --starts hand"),
    Run("resources.memory --millions 0.01 --passes 2 --modes streaming_diloco"),
    Run("resources.overlap --millions 0.01 --passes 6 --pass-s 0.05 --transfer-s 0.05"),
    Run("resources.read_archives --images 100 --forms folder parquet", keeps=("different samples",)),
    Run("resources.saving --sizes 0.1 --setups streaming", ("checkpoints read",)),
    Run("resources.step_wait --millions 0.01 --passes 54 --step-s 0 --devices simulated"),
    Run("resources.startup --workers 2 --only default --readings 1"),
    Run(
        "streaming.goodput --systems streaming --seeds 1 --seconds 8 --weights 60000",
        keeps=("ends equal",),
        check=steps_and_means_are_counted,
        needs_root=True,
    ),
    Run("streaming.goodput_tables"),
    Run("streaming.quality --data {given.mnist} --trial 4"),
    Run("verdict.intervals --trials 4 --patients 20 --images 1"),
    Run("verdict.personal --tasks regression-outliers --seeds 1", keeps=("stored models",)),
)
# Programs without a row, and the benchmark that starts each.
STARTED_BY = {
    "all_reduce.averagers": "all_reduce.links",
    "federated.round_flower": "federated.round_time",
    "federated.round_worker": "federated.round_time",
    "more_workers.gan_speed.ddp": "more_workers.gan_speed",
    "privacy.secure_sum_flower": "privacy.secure_sum",
    "streaming.goodput_worker": "streaming.goodput",
}


class Inputs:
    """Folders with small parts of the data in DEGAN_TEST_DATA. A test that asks for a missing one is skipped."""

    def __init__(self, folder: Path):
        self._folder = folder

    def _source(self, name: str) -> Path:
        root = os.environ.get("DEGAN_TEST_DATA")
        if not root or not Path(root, name).exists():
            pytest.skip(f"DEGAN_TEST_DATA names no folder with {name}")
        return Path(root, name).absolute()

    @functools.cached_property
    def mnist(self) -> Path:
        """The first 256 images of each part, so that the metrics' classifier trains in seconds."""
        source, raw = self._source("MNIST/raw"), self._folder / "MNIST" / "raw"
        raw.mkdir(parents=True)
        for path in source.glob("*-ubyte"):
            with path.open("rb") as file:
                magic = file.read(4)
                sizes = struct.Struct(f">{magic[3]}I")
                shape = 256, *sizes.unpack(file.read(sizes.size))[1:]
                (raw / path.name).write_bytes(magic + sizes.pack(*shape) + file.read(math.prod(shape)))
        return self._folder

    @functools.cached_property
    def cells(self) -> Path:
        """Of each class of blood cells, 16 training and 4 test images."""
        with tarfile.open(self._source("blood-cells.tar.xz")) as archive:
            for member in (one for one in archive if one.name.endswith(".jpg")):
                part, label, name = Path(member.name).parts[-3:]
                folder = self._folder / "cells" / part / label
                folder.mkdir(parents=True, exist_ok=True)
                if len(os.listdir(folder)) < {"train": 16, "test": 4}[part]:
                    (folder / name).write_bytes(archive.extractfile(member).read())
        return self._folder / "cells"

    @functools.cached_property
    def two_cells(self) -> Path:
        """Two classes of `cells`."""
        for name in ("train/basophil", "train/platelet", "test/basophil", "test/platelet"):
            shutil.copytree(self.cells / name, self._folder / "two" / name)
        return self._folder / "two"


@pytest.fixture(scope="module")
def given(tmp_path_factory):
    return Inputs(tmp_path_factory.mktemp("inputs"))


def skip_unless_possible(run: Run) -> None:
    if run.weights:
        from tests.support.pretrained import need

        need(*run.weights)
    if run.needs_root:
        try:
            with namespaces(1, is_distant=True):
                pass
        except Unavailable as error:
            pytest.skip(f"needs network namespaces: {error.why}")


def execute(arguments: list[str], folder: Path) -> tuple[int, str, str]:
    """Run Python in a folder; returns its exit code, its output and its errors."""
    environment = {name: value for name, value in os.environ.items() if name != "DEGAN_TEST_DATA"}
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
    output, errors = folder / "stdout.txt", folder / "stderr.txt"

    # Below `folder`, the path of a unix socket would be too long.
    with tempfile.TemporaryDirectory() as scratch, output.open("wb") as out, errors.open("wb") as err:
        environment["TMPDIR"] = scratch
        child = subprocess.Popen([sys.executable, *arguments], cwd=folder, env=environment, stdout=out, stderr=err)
        try:
            child.wait(TIMEOUT_S)
        finally:
            # An interrupted benchmark ends its servers and workers. A shell's background job ignores SIGINT.
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGKILL):
                child.send_signal(number)
                with contextlib.suppress(subprocess.TimeoutExpired):
                    child.wait(STOP_S)
    return child.returncode, output.read_text(encoding="utf-8"), errors.read_text(encoding="utf-8")


@pytest.mark.release
@pytest.mark.parametrize("run", RUNS, ids=lambda run: run.module)
def test_a_short_run_ends(run, given, tmp_path):
    program, *arguments = (word.format(root=ROOT, given=given) for word in shlex.split(run.command))
    skip_unless_possible(run)

    code, output, errors = execute(
        [str(Path(__file__).with_name("start.py")), f"benchmarks.{program}", *arguments], tmp_path
    )
    print(output, errors)

    # A crash has the exit code of a missed bar, but no result.
    last = output.rstrip().rpartition("\n")[2]
    result = json.loads(last) if last.startswith('{"bench"') else {"ok": True, "bars": []}
    assert code == (0 if result["ok"] else 1)
    assert "Traceback" not in output + errors
    for name in run.keeps:
        assert {bar["ok"] for bar in result["bars"] if name in bar["bar"]} == {True}, name
    if run.check:
        run.check(result)


@pytest.mark.slow
def test_the_runner_reports_a_benchmark_that_fails_and_continues(capsys, monkeypatch):
    monkeypatch.chdir(ROOT)
    monkeypatch.delenv("DEGAN_TEST_DATA", raising=False)

    # Without data, `verdict.personal` ends at once.
    assert run_all(["absent", "verdict.personal"]) == 1
    output, _, bars = capsys.readouterr().out.partition("all bars")
    assert "skipped" in output and "absent" in bars and "personal" not in bars


def test_every_benchmark_is_in_a_subject_and_in_its_readme():
    assert {file.stem for file in BENCHMARKS.glob("*.py")} == {"__init__", "__main__"}
    index = (BENCHMARKS / "README.md").read_text(encoding="utf-8")
    for run in RUNS:
        subject, name = run.module.split(".")
        assert f"({subject}/README.md)" in index
        assert f"| `{name}` |" in (BENCHMARKS / subject / "README.md").read_text(encoding="utf-8"), run.module


def test_every_benchmark_has_a_short_run():
    programs = {
        ".".join(file.relative_to(BENCHMARKS).with_suffix("").parts).removesuffix(".__main__")
        for file in BENCHMARKS.glob("*/**/*.py")
        if file.stem == "__main__" or '\nif __name__ == "__main__":' in file.read_text(encoding="utf-8")
    }
    in_table = {run.module for run in RUNS}
    assert programs == in_table | STARTED_BY.keys()
    assert {*STARTED_BY.values(), *NAMES} <= in_table
