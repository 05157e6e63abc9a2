"""`python -m benchmarks.more_workers.gan_speed.ddp FILE RANK URL HOOK STEPS`: one gloo rank of `real.ddp`.

PyTorch's DDP holds the generator, and the discriminator is local. The last line has the mean seconds of the forward and
backward passes, without and with the all-reduce.
"""

import json
import os
import sys
import time

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

import degan.settings
from benchmarks.support.namespaces import DEVICE
from degan import models
from degan.utils.allocator import reuse_large_blocks

POWER_SGD_RANK = 2
# PowerSGD begins with two plain all-reduces.
SKIPPED_STEPS = 3


def main(file: str, rank: int, url: str, hook: str, steps: int) -> None:
    reuse_large_blocks()
    settings = degan.settings.load(file)
    os.environ["GLOO_SOCKET_IFNAME"] = DEVICE
    dist.init_process_group("gloo", init_method=url, rank=rank, world_size=settings.workers)
    shape = settings.data.channels, settings.image_size, settings.image_size
    module, discriminator = models.pair_of(settings, shape, len(settings.data.classes))
    # One bucket has the fewest round trips.
    generator = DistributedDataParallel(module, broadcast_buffers=False, bucket_cap_mb=100)
    if hook == "fp16":
        generator.register_comm_hook(None, default_hooks.fp16_compress_hook)
    else:
        state = powerSGD_hook.PowerSGDState(None, POWER_SGD_RANK, start_powerSGD_iter=2)
        generator.register_comm_hook(state, powerSGD_hook.powerSGD_hook)

    def step_s(count: int) -> float:
        began_s = time.perf_counter()
        for _ in range(count):
            generator.zero_grad()
            discriminator(generator(torch.randn(settings.data.batch_size, settings.gan.latent))).mean().backward()
        return (time.perf_counter() - began_s) / count

    step_s(SKIPPED_STEPS)
    with_s = step_s(steps)
    with generator.no_sync():
        without_s = step_s(steps)
    dist.destroy_process_group()
    print(json.dumps({"without_s": without_s, "with_s": with_s, "values": sum(map(torch.numel, module.parameters()))}))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), sys.argv[3], sys.argv[4], int(sys.argv[5]))
