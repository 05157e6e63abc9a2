"""Each worker shards its model over its ranks: `torchrun --standalone --nproc-per-node 2 average_fsdp.py 0 URL URL`."""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from peers.averaging import Averaging

worker, urls = int(sys.argv[1]), sys.argv[2:]
device = "cuda" if torch.cuda.is_available() else "cpu"
mesh = init_device_mesh(device, (int(os.environ["WORLD_SIZE"]),))

torch.manual_seed(0)
centres = 2 * torch.randn(4, 20)
net = nn.Sequential(nn.Linear(20, 64), nn.ReLU(), nn.Linear(64, 4))
fully_shard(net[0], mesh=mesh)
fully_shard(net, mesh=mesh)

# A worker has no points of one class, and learns it from the others.
torch.manual_seed(1 + 100 * worker + dist.get_rank())
labels = torch.arange(4000) % 4
points, labels = (centres[labels] + 2 * torch.randn(4000, 20)).to(device), labels.to(device)
is_own = labels != worker % 4

optimiser = torch.optim.Adam(net.parameters(), lr=1e-3)
with Averaging("sharded", worker, urls, module=net, carry=[optimiser]) as mean:
    while mean.round < 30:
        for _ in range(5):
            batch = torch.multinomial(is_own.float(), 64)
            optimiser.zero_grad()
            nn.functional.cross_entropy(net(points[batch]), labels[batch]).backward()
            optimiser.step()
        mean.average()

is_right = net(points).argmax(dim=1) == labels
print(f"{is_right[~is_own].float().mean():.0%} right of the class that was never seen here")
dist.destroy_process_group()
