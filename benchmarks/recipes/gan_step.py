"""The speed of the recipe's step for photos on a GPU, eager and captured.

    python -m benchmarks.recipes.gan_step
    python -m benchmarks.recipes.gan_step --sizes 128 --set data.batch_size=32 --set model.width=64

The images are random, in ten classes. `host` is the time in which the training thread starts a step, while the device
is free. `waits` are the operators that make the host wait for the device. On a CPU there is only the eager step.
"""

import argparse
import statistics
import time
from collections import Counter
from typing import Any

import numpy as np
import torch
from torch.utils._python_dispatch import TorchDispatchMode

import degan.settings
from benchmarks.more_workers.gan_speed.runs import values_of
from degan.core.runtime.training import Training
from degan.data.base import ImageSource
from degan.data.shard import Shard
from degan.settings.dotted import Values, with_values
from degan.training import build
from degan.training.device import device_memory
from degan.training.device.choice import name_of, pick_device
from degan.training.loading.loader import Loader
from degan.utils.allocator import reuse_large_blocks
from tests.support import fake_device

IMAGES, CLASSES, WARM_UP_STEPS = 64, 10, 8
PLAN: Values = {
    "name": "step",
    "recipe": "photos",
    "conditional": True,
    "mode.name": "local",
    "data": {"name": "digits", "batch_size": 16},
    "model": {"name": "projected", "width": 32, "two_stages": False},
    "regularisation.warm_start": 0,
}
# As `degan new` writes them for a step of a few milliseconds.
ON_A_GPU: Values = {"optimiser.refresh_every": 80, "optimiser.refresh_delay": 60}


class Operators(TorchDispatchMode):
    """Counts the operators that compute, and those among them whose result goes to the host."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.counts: Counter[str] = Counter()

    def __torch_dispatch__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = op(*args, **(kwargs or {}))
        if not op.is_view and not op.__name__.startswith(("empty", "_unsafe_view")):
            self.counts["operators"] += 1
        is_from_device = bool(args) and torch.is_tensor(args[0]) and not args[0].is_cpu
        if is_from_device and (isinstance(result, int | float) or (torch.is_tensor(result) and result.is_cpu)):
            self.counts["waits"] += 1
        return result


def measure(values: Values, device: torch.device, seconds: float) -> list[str]:
    """The cells of a row: images a second, the step's and the host's milliseconds, operators and waits."""
    settings = degan.settings.build(with_values({}, values))
    side, batch = settings.image_size, settings.data.batch_size
    pixels = np.random.default_rng(0).integers(256, size=(IMAGES, 3, side, side))
    source = ImageSource(pixels, np.arange(IMAGES) % CLASSES, list(map(str, range(CLASSES))))
    shard = Shard(source, np.arange(IMAGES), 0, 0, batch)
    shard.reader = Loader(settings, 0, source, device)
    learner = build.of_source(settings, source, 0, device)
    learner.adapt_to(shard)
    training = Training(settings, learner, print)
    training.copies = False
    training.may_lag = True

    def step_s() -> float:
        began_s = time.perf_counter()
        training.begin(shard.next_batch)
        training.train()
        training.end()
        return time.perf_counter() - began_s

    def alone_s() -> float:
        learner.weight_norm()  # It waits for the device.
        return step_s()

    for _ in range(WARM_UP_STEPS):
        step_s()
    host_s = statistics.median(alone_s() for _ in range(5))
    with Operators() as operators:
        step_s()

    began_s = time.perf_counter()
    steps = 0
    while time.perf_counter() - began_s < seconds:
        step_s()
        steps += 1
    learner.weight_norm()
    each_s = (time.perf_counter() - began_s) / steps
    counts = operators.counts
    return [
        f"{batch / each_s:,.0f}",
        f"{1000 * each_s:.1f}",
        f"{1000 * host_s:.2f}",
        f"{counts['operators']:,}",
        f"{counts['waits']}",
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--device", default="auto", help="`simulated` only counts; its times mean nothing")
    parser.add_argument("--sizes", type=int, nargs="+", default=[64, 128, 256])
    parser.add_argument("--precisions", nargs="+", default=["float32", "bfloat16"])
    parser.add_argument("--seconds", type=float, default=3, help="for each row")
    parser.add_argument("--set", action="append", default=[], metavar="a.b=c", help="a change to the recipe")
    options = parser.parse_args()
    device = fake_device.install() if options.device == "simulated" else pick_device(options.device)
    is_cpu = device.type == "cpu"
    reuse_large_blocks()

    print(f"{name_of(device)}, PyTorch {torch.__version__}\n")
    print("| pixels | precision | step | images/s | step, ms | host, ms | operators | waits |")
    print("| --- | --- | --- | --- | --- | --- | --- | --- |")
    for size in options.sizes:
        for precision in options.precisions:
            for name in ["eager"] if is_cpu else ["eager", "captured"]:
                values = PLAN | ({} if is_cpu else ON_A_GPU) | {"model.image_size": size, "capture": name == "captured"}
                values["optimiser.mixed_precision"] = False if precision == "float32" else precision
                cells = measure(values | values_of(options.set), device, options.seconds)
                print(f"| {size} | {precision} | {name} | {' | '.join(cells)} |", flush=True)
                device_memory.release()


if __name__ == "__main__":
    main()
