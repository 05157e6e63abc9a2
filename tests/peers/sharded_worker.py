"""A rank of a worker whose model FSDP2 shards, for `test_sharded.py`. It prints one line of JSON for each scenario."""

import hashlib
import json
import os
import sys
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from peers.averaging import Averaging
from peers.errors import PeersError

OPTIONS = [
    {},
    {"route": "all_reduce", "codec": "int8", "slack": 1},
    {"parts": 3, "slack": 2, "codec": "float16", "outer_momentum": 0.5},
]


def network(mesh=None):
    """Its shards are uneven, and those of the last layer are empty on the second rank."""
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(3, 5), nn.BatchNorm1d(5), nn.Tanh(), nn.Linear(5, 1))
    if mesh is not None:
        fully_shard(net[0], mesh=mesh)
        fully_shard(net, mesh=mesh)
    return net, torch.optim.SGD(net.parameters(), 0.05, momentum=0.9)


def step(net, optimiser, seed):
    """Both ranks have the same batch, so their mean gradient is exactly that of one process."""
    points = torch.randn(8, 3, generator=torch.Generator().manual_seed(seed))
    optimiser.zero_grad()
    (net(points) - points[:, :1]).square().mean().backward()
    optimiser.step()
    # After a forward pass without a backward pass, FSDP keeps the root's weights unsharded.
    net(points)


def digest(tensors):
    whole = [one.full_tensor() if hasattr(one, "full_tensor") else one for one in tensors if one.is_floating_point()]
    return hashlib.sha256(b"".join(one.numpy().tobytes() for one in whole)).hexdigest()[:12]


def connect(name, net, **options):
    return Averaging(f"{run}-{name}", worker, [url, url], module=net, timeout_s=120, log=log, **options)


def log(line):
    print(line, file=sys.stderr)


def train(name, mesh, options):
    net, optimiser = network(mesh)
    with connect(name, net, **options) as mean:
        while mean.round < 7:
            step(net, optimiser, 2 * mean.round + worker)
            mean.average()
    return [mean.round, digest(net.state_dict().values())]


def by_the_clock():
    net, optimiser = network(mesh)
    with connect("clock", net, seconds=0.1, slack=1) as mean:
        for count in mean.steps(4):
            step(net, optimiser, worker)
            time.sleep(0.02 * rank * (count % 2))
    return [count, mean.joint_with, digest(net.state_dict().values())]


def rejoin():
    """Worker 1 leaves, and returns with a new model. Returns the peers, the weights and the momentum by round."""
    seen = {}
    for is_last in [False, True][1 - worker :]:
        net, optimiser = network(mesh)
        with connect("rejoin", net, carry=[optimiser], route="all_reduce") as mean:
            while True:
                momentum = [one["momentum_buffer"] for one in optimiser.state.values()]
                seen[mean.round] = [mean.has_joined, mean.peers, digest(net.state_dict().values()), digest(momentum)]
                if mean.round > 2 and mean.peers if is_last else mean.round == 2:
                    break
                step(net, optimiser, worker)
                time.sleep(0.02)
                mean.average()
    return seen


def unequal():
    other = init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicas", "shards"))
    connect("unequal", network(other if worker else mesh)[0])


def death():
    with connect("death", network(mesh)[0], lease_s=5) as mean:
        while mean.round < 4:
            if (mean.round, worker, rank) == (2, 1, 1):
                os._exit(0)
            mean.average()
    return [mean.round, mean.peers]


if __name__ == "__main__":
    run, url, folder = sys.argv[1:4]
    worker, rank = map(int, sys.argv[4:])
    dist.init_process_group("gloo", f"file://{folder}/store{worker}", rank=rank, world_size=2)
    mesh = init_device_mesh("cpu", (2,))
    scenarios = {
        "sharded": lambda: [train(f"s{index}", mesh, one) for index, one in enumerate(OPTIONS)],
        "whole": lambda: [train(f"w{index}", None, one) for index, one in enumerate(OPTIONS) if not rank],
        **{one.__name__: one for one in (by_the_clock, rejoin, unequal, death)},
    }
    for name, scenario in scenarios.items():
        try:
            result = scenario()
        except PeersError as error:
            result = [type(error).__name__, str(error)]
        print(json.dumps([name, result]), flush=True)
    os._exit(0)
