"""The training of one GAN pair on several workers, by degan or by torch's DistributedDataParallel over Gloo.

    with_pair.py ddp|degan SETTINGS NUMBER STEPS ADDRESS OUT

Both have the same networks, data, shards and optimisers, and one thread a worker. The time is that of the steps after
the first tenth of them; the distance is that of the samples after the last step.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

os.environ["OMP_NUM_THREADS"] = "1"
sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import config
from degan import assemble
from degan.assemble import build_setup
from degan.assemble_outgoing import outgoing_of
from degan.core.runtime.context import Context
from degan.core.worker.setup import Setup
from degan.training import losses


def by_ddp(setup: Setup, address: str) -> tuple[Callable[[int], None], Callable[[], None]]:
    """A step of synchronous training as a person writes it with torch alone, and the end."""
    settings, pair = setup.settings, setup.learner
    dist.init_process_group("gloo", init_method=address, rank=setup.worker, world_size=settings.workers)
    # The running statistics are each worker's own, as in degan between two evaluations.
    generator, discriminator = (
        DistributedDataParallel(network, broadcast_buffers=False)
        for network in (pair.modules["generator"], pair.modules["discriminator"])
    )
    rates = settings.optimiser.generator_lr, settings.optimiser.discriminator_lr
    betas = settings.optimiser.betas
    optimisers = [
        torch.optim.Adam(network.parameters(), lr=rate, betas=betas)
        for network, rate in zip((generator, discriminator), rates, strict=True)
    ]

    def step(number: int) -> None:
        real = setup.shard.next_batch().samples
        fake = generator(torch.randn(len(real), settings.model.latent))
        for optimiser in optimisers:
            optimiser.zero_grad()
        losses.discriminator_loss(settings.loss, discriminator(real), discriminator(fake.detach())).backward()
        discriminator.requires_grad_(False)
        losses.generator_loss(settings.loss, discriminator.module(fake)).backward()
        discriminator.requires_grad_(True)
        for optimiser in optimisers:
            optimiser.step()
        pair.average((0, pair.size))

    return step, dist.destroy_process_group


def by_degan(setup: Setup, address: str) -> tuple[Callable[[int], None], Callable[[], None]]:
    """A step of the mode in the settings, and the end."""
    context = Context(
        setup.settings,
        setup.worker,
        setup.learner,
        setup.facts,
        setup.peer_info,
        lambda line: None,
        outgoing_of(setup.settings),
    )
    mode = assemble.build(context)
    mode.begin([], {}, None)

    def end() -> None:
        mode.finish()
        mode.close()

    return lambda number: mode.step(number, setup.shard.next_batch, False) and None, end


def main(way: str, settings: str, number: int, steps: int, address: str, out: Path) -> None:
    torch.set_num_threads(1)
    setup = build_setup(config.load(settings), number)
    step, end = {"ddp": by_ddp, "degan": by_degan}[way](setup, address)
    warm = steps // 10
    for at in range(1, steps + 1):
        if at == warm + 1:
            began = time.monotonic()
        step(at)
    took_s = time.monotonic() - began
    end()
    images = (steps - warm) * setup.settings.data.batch_size
    found = {"images_per_s": images / took_s, "seconds": took_s}
    if number == 0:
        found |= {
            metric.name: metric.value
            for metric in setup.learner.measure(setup.evaluator.evaluate)
            if metric.name.startswith("fid") and not metric.name.endswith("floor")
        }
    out.write_text(json.dumps(found))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]), sys.argv[5], Path(sys.argv[6]))
