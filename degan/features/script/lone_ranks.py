"""Refuses a script that a launcher runs several times without degan's workers, so that each process trains alone."""

import contextlib
import hashlib
import itertools
import os
import shlex
import sys
from typing import NoReturn

import torch
import torch.distributed as dist

from degan.errors import UsageError
from degan.features.script.loop import Rounds, exit_with_error
from degan.features.script.tensors import bit_checksum, is_sharded
from degan.utils.rank import LAUNCHERS, Rank, launched_as

# A script may have several loops.
_COMPARISONS = itertools.count()


class LoneRounds(Rounds):
    """The loop of a script that no worker runs."""

    def _advance(self, has_trained: bool) -> None:
        if not self.index and (rank := launched_as(os.environ)) is not None and rank.size > 1:
            has_group = dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1
            if not has_group and not has_trained:
                _refuse(rank, "each of them trains alone")
            elif has_group and has_trained and self._differs():
                _refuse(rank, "after the first pass they have different weights")
        super()._advance(has_trained)

    def _differs(self) -> bool:
        """Whether another rank has shown other weights. It waits for none, because not all ranks may have this loop."""
        weights = [one for network in self.networks.values() for one in network.parameters() if one.requires_grad]
        if not all(type(one) is torch.nn.Parameter and not is_sharded(one) for one in weights):
            return False
        # The stages of a pipeline have other weights, and usually other names.
        names = [name for network in self.networks.values() for name, _ in network.named_parameters()]
        with contextlib.suppress(RuntimeError):
            own, key = _digest(list(map(bit_checksum, weights))), f"degan/{_digest(names)}/{next(_COMPARISONS)}"
            group = dist.group.WORLD
            return group is not None and group.get_group_store().compare_set(_of_start(key), "", own).decode() != own
        return False


def _of_start(key: str) -> str:
    """The store may outlive a restart by torchrun."""
    return f"{key}/{os.environ.get('TORCHELASTIC_RESTART_COUNT', 0)}"


def _digest(values: object) -> str:
    return hashlib.sha256(repr(values).encode()).hexdigest()[:16]


def _refuse(rank: Rank, finding: str) -> NoReturn:
    script, *arguments = sys.argv
    words = shlex.join(["-m", "degan.worker", "--script", script, *(["--", *arguments] if arguments else [])])
    if rank.launcher != "torchrun":
        nodes = os.environ.get("SLURM_STEP_NUM_NODES") if rank.launcher == "srun" else None
        start = f"{rank.launcher}{f' -N {nodes}' if nodes else ''} -n {rank.size} python"
    elif os.environ.get("LOCAL_WORLD_SIZE") == str(rank.size):
        start = f"torchrun --standalone --nproc-per-node {rank.size}"
    else:
        start = "torchrun YOUR_OPTIONS"
    sizes = " and ".join(name for _, _, name in LAUNCHERS if name in os.environ)
    exit_with_error(
        UsageError(
            f"this script runs as {rank.size} processes without degan's workers, and {finding}; to train them apart, "
            f"remove {sizes} from os.environ before the loop; to average them: {start} {words}"
        )
    )
