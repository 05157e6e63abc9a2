"""`python -m degan.planning.reference_step DEVICE WORKERS`: prints the seconds of a fixed computation on this host.

The ratio of two hosts' times stands for that of their training steps. The computation is a pass of the recipe's
generator, which needs neither data nor pretrained weights. It is timed by the wall clock, so that a CPU quota and other
programs count.
"""

import sys
import time

import torch

from degan.models.projected import Generator
from degan.settings.schema.models import Projected
from degan.storage.runs.environment import usable_cores
from degan.training.device.choice import accelerators, take_device
from degan.utils import console
from degan.utils.allocator import reuse_large_blocks

MODEL = Projected(image_size=64, width=16, depth=2)
BATCH = 4
# Many periods of a CPU quota.
TIMED_S = 1.5


def step_s(device_name: str, workers: int) -> float:
    """The time for each of so many workers that share this host. Raises UsageError: it lacks the device."""
    device = take_device(device_name)
    torch.set_num_threads(max(1, min(torch.get_num_threads(), usable_cores() // workers)))
    generator = Generator(MODEL, 3).to(device)
    latents = torch.randn(BATCH, MODEL.latent, device=device)

    def step() -> None:
        loss = generator(latents).square().mean()
        loss.backward()
        loss.item()

    # The first step prepares the kernels.
    step()
    steps = 0
    began_s = time.perf_counter()
    while (spent_s := time.perf_counter() - began_s) < TIMED_S:
        step()
        steps += 1
    processors = usable_cores() if device.type == "cpu" else len(accelerators())
    return spent_s / steps * max(1.0, workers / processors)


def main() -> int:
    reuse_large_blocks()
    print(step_s(sys.argv[1], int(sys.argv[2])))
    return 0


if __name__ == "__main__":
    sys.exit(console.run("degan", main))
