"""`carry=`: a joiner takes the state that the script names from a peer."""

import signal

import numpy as np
import pytest
import safetensors.torch
import torch
from torch import nn

from degan.errors import UsageError
from degan.features.script.carried_state import CarriedState
from degan.features.script.iterations import Iterations
from degan.features.script.kept_state import KeptState, Variables
from degan.features.script.schedules import Schedules, step_quietly
from degan.features.script.tensors import ScriptTensors, networks_of
from degan.training.tasks import state_tree
from tests.degan.features.script.scripts import assert_equal
from tests.degan.features.script.test_workers import sites  # noqa: F401
from tests.support.workers import wait_for


class Site:
    """A model with Adam, which has taken some steps."""

    def __init__(self, steps, carry=(True,), keep_local=(), lr=0.1, dtype=torch.float32, restored=None, more=()):
        torch.manual_seed(steps)
        self.model = nn.Sequential(nn.Linear(3, 5), nn.Linear(5, 1)).to(dtype)
        self.adam = torch.optim.Adam(self.model.parameters(), lr=lr, weight_decay=lr)
        self.scope = {"count": 2**60 + steps, "own": steps, "momentum": torch.rand(3, dtype=torch.float64)}
        self.kept = [self.adam, Variables(self.scope, list(self.scope)), *more]
        tensors = ScriptTensors(networks_of(self.model), keep_local)
        self.carried = CarriedState(carry, self.kept, tensors, lambda: restored)
        for _ in range(steps):
            self.model(torch.randn(4, 3, dtype=dtype)).sum().backward()
            self.adam.step()
            self.adam.param_groups[0]["k"] = steps
        self.carried.note()

    def take(self, helper):
        self.carried.receive(helper.carried.pack())
        self.carried.load(self.carried.received)
        return self

    @property
    def state(self):
        return self.adam.state_dict()["state"]


@pytest.mark.parametrize(("steps", "dtype"), [(0, torch.float32), (1, torch.bfloat16), (0, torch.float64)])
def test_the_named_state_arrives_exactly_and_the_rest_stays(steps, dtype):
    carry = [True, "count", "momentum"]
    helper = Site(3, carry, dtype=dtype)
    joiner = Site(steps, carry, lr=0.5, dtype=dtype).take(helper)

    assert_equal(joiner.state, helper.state)
    assert joiner.scope["count"] == 2**60 + 3 and joiner.scope["own"] == steps
    assert torch.equal(joiner.scope["momentum"], helper.scope["momentum"])
    assert [joiner.adam.param_groups[0][key] for key in ("lr", "weight_decay", "k")] == [0.5, 0.5, 3]


def test_the_state_of_local_parameters_does_not_leave():
    helper, joiner = (Site(steps, keep_local=["model.1"]) for steps in (3, 1))
    packed = helper.carried.pack().tobytes()
    joiner.take(helper)

    assert helper.state[0]["exp_avg"].numpy().tobytes() in packed
    assert helper.state[2]["exp_avg"].numpy().tobytes() not in packed
    assert [int(joiner.state[key]["step"]) for key in range(4)] == [3, 3, 1, 1]
    assert joiner.adam.param_groups[0]["k"] == 1


def test_a_helper_gives_the_state_that_its_script_is_about_to_load():
    trained = Site(3)
    resumed = Site(0, restored=[KeptState(trained.kept, torch.device("cpu")).saved()])
    joined = Site(0)
    joined.carried.receive(trained.carried.pack())

    for helper in (resumed, joined):
        assert_equal(Site(1).take(helper).state, trained.state)


class Accountant(nn.Module):
    is_accountant = True


def test_what_cannot_be_carried_is_refused():
    scheduler = torch.optim.lr_scheduler.StepLR(Site(0).adam, 1)
    generator, large = torch.Generator(), nn.Embedding(2**12, 2**10 + 1)
    for arguments in (
        *({"carry": [one], "more": [one]} for one in (scheduler, generator, large)),
        {"more": [Accountant()]},
        {"carry": ["momentum"], "keep_local": ["model.1"]},
    ):
        with pytest.raises(UsageError, match="^carry: "):
            Site(1, **arguments)


@pytest.mark.parametrize(
    "tree", [b"{", b'{"dtype": "load"}', b'{"list": [{"tensor": "0"}, {"tensor": "0"}]}', b'{"tensor": "1"}', None]
)
def test_an_invalid_state_is_rejected(tree):
    tensors = {"0": torch.ones(2), state_tree.TREE: torch.tensor(list((tree or b"").ljust(64)), dtype=torch.uint8)}
    data = safetensors.torch.save(tensors) if tree else bytes(16)
    with pytest.raises((ValueError, KeyError)):
        Site(0).carried.receive(np.frombuffer(data, np.float32))


# Worker 0 trains slowly until worker 1 has trained again. Each saves its optimiser's state.
SAVES = """\
import time
from degan.training.tasks import state_tree
def save(name):
    state = optimiser.state_dict()
    tensors = state_tree.flatten(state.get("state", state))
    save_file(tensors, f"{HERE}/state-{name}-{W}-{RANK}")
"""
ENDS = """\
if (epoch, W) == (1, 1) and os.path.exists(f'{HERE}/kill'):
    os.remove(f'{HERE}/kill'); os.kill(os.getpid(), signal.SIGKILL)
if W == 1 and epoch > 1: open(f'{HERE}/joined', 'a').write(f'{epoch} ')
if W == 0: time.sleep(0.1)
"""
MODES = {
    "direct": ["mode.name=partial_exchange", "mode.slack=0"],
    "reduced": ["mode.name=partial_exchange", "mode.route=all_reduce", "mode.slack=1"],
    "leader": ["mode.name=diloco"],
    "reduced rounds": ["mode.name=diloco", "mode.route=all_reduce"],
    "gossip": ["mode.name=gossip"],
}


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("mode", "is_restart", "carry"),
    [
        ("direct", True, "[optimiser]"),
        ("reduced", False, "optimiser"),
        ("leader", False, "True"),
        ("reduced rounds", True, "optimiser"),
        ("gossip", False, "optimiser"),
        ("leader", True, "None"),
    ],
)
def test_a_joiner_begins_with_its_helpers_optimiser_only_if_it_is_named(sites, mode, is_restart, carry):  # noqa: F811
    settings = ["run.steps=100000", "run.record=true", "bus.lease_s=3", *MODES[mode]]
    settings += [] if is_restart else ["connect_timeout_s=0.5", "bus.begin_with=1"]
    # Once with Adam, whose import takes seconds.
    before = SAVES + ("optimiser = torch.optim.Adam(model.parameters(), lr=0.01)" if carry == "True" else "")
    run = sites(2, *settings, before=before, inside=ENDS, arguments=f"rounds=9, keep=[optimiser], carry={carry}")
    run.start(0)
    if is_restart:
        (run.folder / "kill").touch()
        assert run.start(1).end() == -signal.SIGKILL
    wait_for(lambda: run.has_saved("state-top3", 0), "the fourth pass")
    run.start(1, *(["--resume", "latest"] if is_restart else []))
    joined = run.folder / "joined"
    wait_for(lambda: joined.exists() and joined.read_text(), "the joiner's pass")
    first = int(joined.read_text().split()[0])
    wait_for(lambda: run.has_saved(f"state-end{first}", 0), "the helper's pass")

    expected = run.saved("state-end0", 1) if carry == "None" else run.saved(f"state-top{first}", 0)
    assert len(expected) > 6
    assert_equal(run.saved(f"state-top{first}", 1), expected)
    assert ('"joiner"' in (run.run / "w0" / "sent.jsonl").read_text()) == (carry != "None")


@pytest.mark.release
def test_every_rank_of_a_joiner_gets_the_state(sites):  # noqa: F811
    before = SAVES + "if W: torch.distributed.init_process_group('gloo')"
    settings = "run.steps=100000", "connect_timeout_s=0.5", "bus.begin_with=1"
    run = sites(2, *settings, before=before, inside=ENDS, arguments="rounds=9, carry=optimiser")
    run.start(0)
    wait_for(lambda: run.has_saved("state-top3", 0), "the fourth pass")
    run.start(1, "--set", "script.ranks=2")
    joined = run.folder / "joined"
    wait_for(lambda: joined.exists() and len(set(joined.read_text().split())) > 1, "the joiner's second pass")

    first = f"state-top{joined.read_text().split()[0]}"
    for rank in (0, 1):
        assert_equal(run.saved(first, 1, rank), run.saved(first, 0))


@pytest.mark.slow
def test_workers_that_name_different_state_do_not_meet(sites):  # noqa: F811
    run = sites(2, arguments="rounds=2, keep=[optimiser], carry=[optimiser] * W")
    assert run.train() == [2, 2] and "carry" in run.started[0].text


@pytest.mark.slow
def test_a_script_that_carries_is_refused_with_a_secure_sum(sites):  # noqa: F811
    run = sites(3, "privacy.secure_sum=3", arguments="rounds=2, carry=[optimiser]")
    assert run.start(0).end() == 2
    assert f"{run.line_of('carry=')}: carry: " in run.started[0].text.splitlines()[-1]


def test_a_helper_that_resumes_gives_the_schedule_of_its_checkpoint():
    def site(restored=None, done=0):
        model = nn.Linear(2, 2)
        optimiser = torch.optim.SGD(model.parameters(), lr=1.0)
        kept = [optimiser, torch.optim.lr_scheduler.ExponentialLR(optimiser, 0.5)]
        schedules = Schedules(kept, Iterations(steps=1))
        tensors = ScriptTensors(networks_of(model))
        carried = CarriedState([], kept, tensors, lambda: restored, schedules, lambda: done)
        carried.note()
        return kept, schedules, carried

    earlier, _, _ = site()
    step_quietly(earlier[1], 3)
    _, _, helper = site([KeptState(earlier, torch.device("cpu")).saved()], done=70)
    (optimiser, _), schedules, joiner = site()
    joiner.receive(helper.pack())
    joiner.load(joiner.received)
    joiner.load_schedules(joiner.received_schedules)
    schedules.begin(range(70, 71))
    assert optimiser.param_groups[0]["lr"] == 0.5**3 and not joiner.facts
