"""`weight_copies`: what is sent, resumed and loaded. `tests/wiring/test_joint_optimum.py` has what is learnt."""

import contextlib

import pytest
import torch
from torch import nn

from degan.errors import UsageError
from degan.features.script.averages import declare
from degan.features.script.script_model import ScriptModel
from degan.features.script.tensors import ScriptTensors
from tests.degan.features.script.scripts import Sites

MODEL = nn.Sequential(nn.Linear(2, 3, bias=False), nn.Linear(3, 1, bias=False))
MASTERS = [one.detach().clone() for one in MODEL.parameters()]

# Each step is far below the resolution of bfloat16, and the sites begin apart.
SCRIPT = """
import os, torch, degan
site, model = int(os.environ["DEGAN_WORKER"]), torch.nn.Linear(1, 1, bias=False).bfloat16()
master = torch.full((1, 1), 1.0 + site)
model.weight.data.copy_(master)
for _ in degan.rounds(model, samples=1, weight_copies=[master]):
    master += (1 + 2 * site) / 8192
    model.weight.data.copy_(master)
torch.save(master, degan.out() / "master")
"""


def sent(given, *keep_local):
    networks = declare(MODEL)
    networks.add_weight_copies(given)
    return [one.shape for one in ScriptTensors(networks, keep_local).layout.trained]


@pytest.mark.parametrize("pattern", ["last_layer", "model.1"])
def test_the_copy_of_a_local_parameter_is_never_sent(pattern):
    assert sent([dict(zip(MODEL.parameters(), MASTERS, strict=True)).get], pattern) == [(3, 2)] * 2
    with pytest.raises(UsageError, match="keep_local"):
        sent(MASTERS, pattern)


@pytest.mark.parametrize("given", ["z", MODEL, torch.arange(2), lambda p: p[0], lambda p: {}, lambda: MASTERS])
def test_an_unusable_declaration_is_refused(given):
    with pytest.raises(UsageError, match="weight_copies"):
        sent([given])


@pytest.mark.costly
def test_master_weights_keep_their_precision_across_a_resume_and_are_not_exported(tmp_path, redis_url):
    with contextlib.closing(Sites(tmp_path, redis_url, 2)) as sites:
        sites.script.write_text(SCRIPT)
        assert (
            sites.train("--set", "run.steps=2") == sites.train("--set", "run.steps=4", "--resume", "latest") == [0, 0]
        )
    assert [torch.load(sites.run / f"w{site}/out/master").item() for site in (0, 1)] == [1 + 8 / 8192] * 2
    assert list(ScriptModel.load(sites.run).tensors) == ["classifier.weight"]
