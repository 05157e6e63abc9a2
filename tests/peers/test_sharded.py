"""`Averaging` with FSDP2 on Gloo: two workers of two ranks each."""

import contextlib
import json
import subprocess
import sys
import uuid

import pytest
import torch
from torch.distributed import fsdp

from peers.averaging import Averaging
from peers.errors import SetupError


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(fsdp, "fully_shard"), reason="this PyTorch has no FSDP2")
def test_the_ranks_of_a_sharded_model_are_one_worker(redis_url, tmp_path):
    command = [sys.executable, "-m", "tests.peers.sharded_worker", uuid.uuid4().hex, redis_url, str(tmp_path)]
    with contextlib.ExitStack() as stack:
        children = []
        for place in ("00", "01", "10", "11"):
            children.append(stack.enter_context(subprocess.Popen([*command, *place], stdout=subprocess.PIPE)))
            stack.callback(children[-1].kill)
        outputs = [child.communicate(timeout=300)[0].splitlines() for child in children]
    ranks = a0, a1, b0, b1 = [dict(json.loads(one) for one in lines if one.startswith(b'["')) for lines in outputs]

    for first, second in ((a0, a1), (b0, b1)):
        assert first["sharded"] == second["sharded"] == first["whole"] and len(first["whole"]) == 3
        assert first["by_the_clock"] == second["by_the_clock"] and first["rejoin"] == second["rejoin"]
    assert a1["by_the_clock"][1:] == [[1], b1["by_the_clock"][2]]

    (joined,) = (round for round, seen in b1["rejoin"].items() if seen[0])
    assert b1["rejoin"][joined][2:] == a1["rejoin"][joined][2:]
    assert all(one["unequal"][0] == "DisagreementError" and "mesh" in one["unequal"][1] for one in ranks)
    assert a0["death"] == a1["death"] == [4, []] and b0["death"][0] == "PeersError"


def test_flattened_shards_are_refused():
    net = torch.nn.Linear(2, 2)
    net.weight._fsdp_flattened = True
    with pytest.raises(SetupError, match="fully_shard"):
        Averaging("run", 0, ["redis://unused"], module=net)
