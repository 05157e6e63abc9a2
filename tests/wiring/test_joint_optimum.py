"""Every way to average reaches the optimum of two sites' joint loss, and loses no step on the way.

Alone, the sites' first weight ends at 1 and at 0; together at 0.1, which is not their mean. The second weight has a
constant gradient, so it counts the steps that have entered the model.
"""

import contextlib
import json
import uuid
from functools import partial

import pytest
import torch
import yaml
from safetensors.torch import load_file

from degan.storage.runs import events
from peers.averaging import Averaging
from tests.degan.features.script.scripts import Sites
from tests.support import copying_optimisers
from tests.support.fleets import in_threads
from tests.support.tiers import release_except
from tests.support.workers import Worker

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("empty_cwd")]

ROUNDS, RATE, OPTIMUM = 80, 0.06, 0.1
# A script's pass has several small steps, because a copy harms only from the second on.
STEPS = 4
# Local steps between two means move the fixed point, by about 0.009 for each round of delay.
TOLERANCE = 0.04
# So short that each pass has one step.
CLOCK_S = 1e-9

PROBLEM = f"""\
import os, sys, torch, degan

def model():
    network = torch.nn.Linear(2, 1, bias=False)
    torch.nn.init.constant_(network.weight, 0.5)
    return network

def site_loss(network, site):
    first, second = network.weight[0]
    return (0.1, 0.9)[site] * (first - (1, 0)[site]) ** 2 - second / {ROUNDS * RATE}
"""
TASK = f"""{PROBLEM}
def dataset():
    return torch.randn(20, 2), torch.randn(20, 1)

def loss(model, batch):
    return site_loss(model, int(os.environ["SITE"]))
"""
SCRIPT = f"""{PROBLEM}
from tests.support import copying_optimisers

site, network = int(os.environ["DEGAN_WORKER"]), model()
optimiser = copying_optimisers.%s(network.weight, {RATE / STEPS})
for _ in degan.rounds(network, samples=1, rounds={ROUNDS}, %s):
    for _ in range({STEPS}):
        network.zero_grad()
        site_loss(network, site).backward()
        optimiser.step()
torch.save(optimiser.evaluated()[0], degan.out() / "result")
"""
COPIES = "weight_copies=lambda p: optimiser.state['copy']"


def averaging(folder, url, **options):
    run, problem = uuid.uuid4().hex, {}
    exec(PROBLEM, problem)

    def train(site):
        network = problem["model"]()
        with Averaging(run, site, [url] * 2, module=network, lease_s=60, timeout_s=60, **options) as mean:
            for _ in mean.steps(ROUNDS) if "seconds" in options else range(ROUNDS):
                network.weight.data -= (
                    RATE * torch.autograd.grad(problem["site_loss"](network, site), network.weight)[0]
                )
                if "seconds" not in options:
                    mean.average()
        return network.weight.detach()[0]

    return in_threads([partial(train, site) for site in (0, 1)])


def script(folder, url, optimiser="Plain", arguments="", **mode):
    overrides = f"mode={json.dumps(mode)}", f"run.checkpoint_every={ROUNDS}", "bus.lease_s=60"
    with contextlib.closing(Sites(folder, url, 2, *overrides)) as sites:
        sites.script.write_text(SCRIPT % (optimiser, arguments))
        assert sites.train() == [0, 0], sites.started[0].text
    return [torch.load(sites.run / f"w{site}/out/result") for site in (0, 1)]


def workers(folder, url, task=TASK, **mode):
    mode = ({} if mode["name"] == "partial_exchange" else {"local_steps": 1}) | mode
    settings = {"name": f"r{uuid.uuid4().hex}", "peers": [url] * 2, "mode": mode}
    settings |= {"data": {"batch_size": 2, "split": {"kind": "iid"}}, "bus": {"lease_s": 60}}
    settings |= {"optimiser": {"algorithm": "sgd", "lr": RATE}, "run": {"steps": ROUNDS}}
    (folder / "task.py").write_text(task)
    (folder / "task.yaml").write_text(yaml.dump(settings))
    words = ["--config", folder / "task.yaml", "--code", folder / "task.py", "--out", folder / "run"]
    started = [Worker([site, *words], folder / f"log{site}", SITE=str(site)) for site in (0, 1)]
    try:
        assert [one.end(90) for one in started] == [0, 0], started[0].text
    finally:
        for one in started:
            one.kill()
    files = (folder / f"run/w{site}/checkpoints/{ROUNDS:06}/model.safetensors" for site in (0, 1))
    return [load_file(file)["classifier.weight"][0] for file in files]


FEDERATED = {"name": "federated", "fraction": 1.0}
STREAM = {"name": "streaming_diloco", "parts": 2, "slack": 2, "outer_momentum": 0.0}
WEIGHTS = {"name": "partial_exchange", "exchange": "parameters", "parts": 2, "slack": 2}
GOSSIP = {"name": "gossip", "graph": {"kind": "complete"}}
REDUCED, CLOCK = {"route": "all_reduce"}, {"local_time_s": CLOCK_S}
MODES = [
    GOSSIP,
    *(mode | route for mode in (FEDERATED, WEIGHTS, STREAM, STREAM | {"slack": 0}) for route in ({}, REDUCED)),
]
CLOCKED = [GOSSIP, FEDERATED, STREAM, STREAM | REDUCED]
OPTIONS = [
    *({"slack": slack} for slack in (0, 1, 2)),
    {"slack": 2, "codec": "float16"},
    {"parts": 2},
    {"parts": 2, "slack": 3},
    {"parts": 2, "slack": 2, "seconds": CLOCK_S},
]
WAYS = [
    *((averaging, options | route) for options in OPTIONS for route in ({}, REDUCED)),
    *((way, mode) for way in (workers, script) for mode in MODES),
    *(
        (workers, WEIGHTS | {"exchange": "gradients", "own": "delayed", "reduce": "mean"} | one)
        for one in ({}, REDUCED)
    ),
    *((workers, mode | CLOCK) for mode in CLOCKED),
    *((script, mode | {"arguments": f"seconds={CLOCK_S}"}) for mode in CLOCKED),
    *(
        (script, mode | {"optimiser": optimiser, "arguments": COPIES})
        for optimiser in ("Masters", "Lookahead", "ScheduleFree")
        for mode in (FEDERATED, STREAM | {"parts": 1})
    ),
]


def name_of(way, options):
    return "-".join([way.__name__, *(f"{key}={one}" for key, one in options.items() if one != COPIES)])


@pytest.mark.parametrize(
    ("way", "options"),
    release_except(
        WAYS,
        (averaging, {"slack": 2}),
        (script, STREAM | {"arguments": f"seconds={CLOCK_S}"}),
        (script, FEDERATED | {"optimiser": "ScheduleFree", "arguments": COPIES}),
    ),
    ids=[name_of(*one) for one in WAYS],
)
@pytest.mark.learning
def test_each_way_reaches_the_joint_optimum_with_all_steps(tmp_path, redis_url, way, options):
    # The same optimiser on the joint loss. Lookahead and an average take longer to arrive.
    weight = torch.full((2,), 0.5)
    pooled = getattr(copying_optimisers, options.get("optimiser", "Plain"))(weight, RATE / STEPS)
    for _ in range(ROUNDS * STEPS):
        weight.grad = torch.tensor([weight[0] - OPTIMUM, -1 / (ROUNDS * RATE)])
        pooled.step()
    assert pooled.evaluated()[0] == pytest.approx(OPTIMUM, abs=0.05)

    for result in way(tmp_path, redis_url, **options):
        assert result[0] == pytest.approx(pooled.evaluated()[0].item(), abs=TOLERANCE)
        assert result[1] == pytest.approx(pooled.evaluated()[1].item(), abs=0.5 / ROUNDS)
    assert not events.run_warnings(tmp_path / "run", (0, 1))


OPTIMISER = f"""
class Masters(torch.optim.Optimizer):
    def step(self):
        for one in self.param_groups[0]["params"]:
            one.data.copy_(self.state[one].setdefault("copy", one.data.clone()).sub_({RATE} * one.grad))

def optimiser(parameters):
    return Masters(parameters, dict())
"""


@pytest.mark.release
def test_a_custom_optimisers_copy_can_be_averaged(tmp_path, redis_url):
    results = workers(tmp_path, redis_url, TASK + OPTIMISER, **FEDERATED, optimiser_state="average", local_steps=2)
    assert results[0][0] == pytest.approx(OPTIMUM, abs=0.1)
