"""The measurements of `busy_device.py` in one checkout, which is the working directory; the arguments name cases.

The last line is JSON: the figures of each case, and those of its plain loop. Only the simulated device is of this
file's checkout. `--small` tries all cases at small sizes.
"""

from __future__ import annotations

import contextlib
import copy
import importlib.util
import inspect
import io
import json
import resource
import statistics
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

import config
import degan
from benchmarks import plain_loop
from degan import user_code
from degan.assemble import build_setup, program_of
from degan.settings.schema.data import Data
from peers.exchange.auto import queued_s
from tests.support.fleets import close, in_threads, meet_at_sync_points, memory_buses
from tests.support.memory_bus import MemoryHub
from tests.support.runners import new_runner

_SPEC = importlib.util.spec_from_file_location("fake", Path(__file__).parents[1] / "tests/support/fake_device.py")
fake_device = importlib.util.module_from_spec(_SPEC)
_SPEC.loader.exec_module(fake_device)
DEVICE = fake_device.install()

ITEM_S, LOADERS, BATCH = 0.005, 4, 32
WIDE, PARTS, WARM = 5000, 16, 3
QUIET = {"evaluate_every": 0, "snapshot_every": 0}
Figures = dict[str, float]


class Slow(Dataset):
    """Items that take a time, as from slow storage."""

    def __init__(self, data: Dataset, size: int):
        self.data, self.size, self.item_s = data, size, 0.0

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, number: int):
        time.sleep(self.item_s)
        return self.data[number % len(self.data)]


def slow_data(steps: int = 24) -> Figures:
    """The elapsed milliseconds of a step of the U-Net, after the first steps; also without the time in which the
    training thread was ready and other programs had the cores."""
    network, tensors = plain_loop.task("unet")
    data, times = Slow(tensors, BATCH * (steps + WARM)), []

    def loss(model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
        times.append((time.monotonic(), time.monotonic() - queued_s()))
        return plain_loop.loss(model, batch)

    def step_ms(side: str = "") -> Figures:
        both = (1000 * (last - first) / (steps - 1) for first, last in zip(times[-steps], times[-1], strict=True))
        return dict(zip((f"{side}ms", f"{side}ms less queueing"), both, strict=True))

    loading = {"num_workers": LOADERS} if "num_workers" in inspect.signature(Data).parameters else {}
    run = {**QUIET, "steps": steps + WARM}
    settings = {"device": "cpu", "data": {"batch_size": BATCH, **loading}, "mode": {"name": "local"}, "run": run}
    parts = {"model": network, "loss": loss, "optimiser": plain_loop.optimiser, "data": (data, Slow(tensors, 2))}
    with tempfile.TemporaryDirectory() as folder, _silent():
        # The look at the data before the first step is not measured.
        degan.train(settings, **parts, at_sync=lambda at: setattr(data, "item_s", ITEM_S), worker=0, out=folder)
    found = step_ms()

    network = copy.deepcopy(network)
    adamw = plain_loop.optimiser(network.parameters())
    with _silent():
        for batch in DataLoader(data, BATCH, shuffle=True, num_workers=LOADERS):
            adamw.zero_grad()
            loss(network, batch).backward()
            adamw.step()
    return found | step_ms("plain ")


@contextlib.contextmanager
def _silent() -> Iterator[None]:
    with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
        yield


def tiny_mlp(steps: int = 1000, turns: int = 3) -> Figures:
    found = plain_loop.compare("mlp", steps, turns)
    return {"ms": found["worker ms"], "plain ms": found["plain ms"], "ratio": found["ratio"]}


def _task(network: nn.Module, inputs: int, mode: dict, device: object, steps: int) -> config.Experiment:
    rows = torch.randn(16, inputs, generator=torch.Generator().manual_seed(0))
    user_code.give({"model": network, "loss": _loss, "dataset": ((rows, rows[:, 0]), (rows + 1, rows[:, 0]))})
    blocks = {"data": {"name": "own", "batch_size": 4}, "classifier": {"name": "task"}, "mode": mode}
    blocks |= {"optimiser": {"algorithm": "sgd", "lr": 0.01}, "run": {**QUIET, "steps": WARM + steps + 1}}
    return _on(config.build({"name": "bench", "peers": 2, "bus": {"lease_s": 600}, **blocks}), device)


def _on(settings: config.Experiment, device: object) -> config.Experiment:
    """Older checkouts accept no other accelerator than CUDA in a file."""
    return msgspec.structs.replace(settings, device=str(device))


def _loss(model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
    return model(batch[0]).square().mean()


def _timed(function: Callable, spent: list[float]) -> Callable:
    def call(*arguments):
        began = time.thread_time()
        try:
            return function(*arguments)
        finally:
            spent[0] += time.thread_time() - began

    return call


def _steps(settings: config.Experiment, steps: int) -> Figures:
    """Of a step of the last of some workers that are threads: its training thread's waits and CPU time outside gradient
    and optimiser, and the bytes of all threads for each worker."""
    setups = [build_setup(settings, worker) for worker in range(settings.workers)]
    hub, workers = MemoryHub(), settings.workers
    in_rounds = hasattr(settings.mode, "fraction")
    buses = (
        [hub.bus(w, program_of(settings).followed_peers(w), f"a{w}") for w in range(workers)]
        if in_rounds
        else memory_buses(workers)
    )
    runners = [new_runner(settings, one.learner, bus, one.peer_info) for one, bus in zip(setups, buses, strict=True)]
    inside, outside_s, waits, totals = [0.0], [], [], []
    learner, barrier = setups[-1].learner, threading.Barrier(workers, lambda: totals.append(fake_device.totals()))
    learner.gradients, learner.apply = _timed(learner.gradients, inside), _timed(learner.apply, inside)

    def live(worker: int) -> None:
        runner, me = runners[worker], threading.get_ident()
        runner.begin([], {}, None)
        for step in range(1, WARM + steps + 1):
            before, began = fake_device.totals(me)["wait"], time.thread_time() - inside[0]
            runner.step(step, setups[worker].shard.next_batch, False)
            if step > WARM and worker == workers - 1:
                outside_s.append(time.thread_time() - inside[0] - began)
                waits.append(fake_device.totals(me)["wait"] - before)
            if step in (WARM, WARM + steps):
                barrier.wait()

    try:
        if in_rounds:
            meet_at_sync_points(runners)
        in_threads([lambda worker=worker: live(worker) for worker in range(workers)])
    finally:
        close(runners)
    counts = Counter(totals[1]) - Counter(totals[0])
    copied = (counts["bytes_to_host"] + counts["bytes_to_device"]) / steps / workers
    return {
        "waits": statistics.mean(waits),
        "models copied": copied / (4 * learner.size),
        "outside ms": 1000 * statistics.median(outside_s),
    }


def _plain(network: nn.Module, inputs: int, device: object, steps: int = 3) -> Figures:
    """The same of a plain loop that reads no loss."""
    network, rows = copy.deepcopy(network).to(device), torch.randn(4, inputs)
    sgd, inside, outside_s = torch.optim.SGD(network.parameters(), lr=0.01), [0.0], []
    before = fake_device.totals()
    for _ in range(steps):
        began = time.thread_time() - inside[0]
        batch = [rows.to(device, non_blocking=True)]
        _timed(lambda batch=batch: (sgd.zero_grad(), _loss(network, batch).backward(), sgd.step()), inside)()
        outside_s.append(time.thread_time() - inside[0] - began)
    counts = fake_device.totals() - before
    return {
        "plain waits": counts["wait"] / steps,
        "plain models copied": (counts["bytes_to_host"] + counts["bytes_to_device"])
        / (steps * 4 * sum(one.numel() for one in network.parameters())),
        "plain outside ms": 1000 * statistics.median(outside_s),
    }


def _beside_plain(network: nn.Module, inputs: int, mode: dict, device: object = DEVICE, steps: int = 8) -> Figures:
    return _steps(_task(network, inputs, mode, device, steps), steps) | _plain(network, inputs, device)


def _mlp(*middle: nn.Module) -> nn.Module:
    return nn.Sequential(nn.Linear(8, 256), *middle, nn.ReLU(), nn.Linear(256, 256))


def _recipe(size: int, *changes: str) -> config.Experiment:
    """The recipe for images with classes, past its warm start, on the bundled digits."""
    words = ["data={name: digits, batch_size: 16}", f"model.image_size={size}", "regularisation.warm_start=0"]
    return config.load("blood", [*words, "run.metrics=[]", "run.baseline=false", "bus.lease_s=600", *changes])


def recipe_on_cpu(steps: int = 6, size: int = 128) -> Figures:
    """Of a step at `size` pixels: the CPU time, and the share of the kernel."""
    settings, usage = _recipe(size, "peers=1", "mode={name: local, updates: alternating}", "device=cpu"), []
    setup = build_setup(settings, 0)
    runner = new_runner(settings, setup.learner, memory_buses(1)[0])
    for step in range(1, WARM + steps + 1):
        runner.step(step, setup.shard.next_batch, False)
        usage.append(resource.getrusage(resource.RUSAGE_SELF))
    user_s, kernel_s = (usage[-1][field] - usage[WARM - 1][field] for field in (0, 1))
    return {
        "ms": 1000 * (user_s + kernel_s) / steps,
        "kernel share": kernel_s / (user_s + kernel_s),
        "page faults": (usage[-1].ru_minflt - usage[WARM - 1].ru_minflt) / steps,
        "peak MB": usage[-1].ru_maxrss / 1024,
    }


IN_PARTS = {"name": "partial_exchange", "parts": PARTS, "codec": "int8"}
CASES: dict[str, Callable[[], Figures]] = {
    "slow_data": slow_data,
    "tiny_mlp": tiny_mlp,
    "mlp": lambda: _beside_plain(_mlp(), 8, IN_PARTS),
    "batch_norm": lambda: _beside_plain(_mlp(nn.BatchNorm1d(256)), 8, IN_PARTS),
    "gradients": lambda: _beside_plain(_mlp(), 8, IN_PARTS | {"exchange": "gradients"}),
    "scaffold": lambda: _beside_plain(_mlp(), 8, {"name": "scaffold", "local_steps": 5, "fraction": 1.0}),
    "recipe": lambda: _steps(_on(_recipe(32, "peers=2", "mode={name: partial_exchange, parts: 16}"), DEVICE), 2),
    "large_cpu": lambda: _beside_plain(nn.Linear(WIDE, WIDE), WIDE, IN_PARTS, "cpu"),
    "large": lambda: _beside_plain(nn.Linear(WIDE, WIDE), WIDE, IN_PARTS),
    "recipe_on_cpu": recipe_on_cpu,
}
SMALL_CASES = CASES | {
    "slow_data": lambda: slow_data(steps=2),
    "tiny_mlp": lambda: tiny_mlp(steps=10, turns=1),
    "large_cpu": lambda: _beside_plain(nn.Linear(64, 64), 64, IN_PARTS, "cpu"),
    "large": lambda: _beside_plain(nn.Linear(64, 64), 64, IN_PARTS),
    "recipe_on_cpu": lambda: recipe_on_cpu(steps=1, size=32),
}

if __name__ == "__main__":
    torch.set_num_threads(1)
    chosen = SMALL_CASES if sys.argv[1:] == ["--small"] else {name: CASES[name] for name in sys.argv[1:]}
    print(json.dumps({name: case() for name, case in chosen.items()}))
