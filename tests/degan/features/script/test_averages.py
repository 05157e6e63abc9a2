"""EMA copies and toggled parameters: which tensors are sent, which weights count as tested, and how they load."""

import copy
import itertools

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel

import degan
from degan.core.runtime.trained_averages import keep_trained
from degan.errors import UsageError
from degan.features.script import evidence, rounds
from degan.features.script.averages import declare
from degan.features.script.iterations import Iterations
from degan.features.script.learner import ScriptLearner
from degan.features.script.schedules import Schedules
from degan.features.script.script_model import ScriptModel, ScriptOrigin
from degan.features.script.tensors import ScriptTensors, tensors_of

PARAMETERS = ["0.weight", "0.bias", "1.weight", "1.bias"]


@pytest.fixture(autouse=True)
def no_loop():
    yield
    rounds.forget()


def network() -> nn.Sequential:
    return nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 1))


def frozen_copy(model):
    return copy.deepcopy(model).requires_grad_(False)


class WithOnlineModel(nn.Module):
    """Holds the trained network beside its copy, and counts in buffers."""

    def __init__(self, model):
        super().__init__()
        self.online_model, self.ema_model = model, frozen_copy(model)
        self.register_buffer("initted", torch.tensor(False))
        self.register_buffer("step", torch.tensor(0))


class WithShadows:
    def __init__(self, model):
        self.shadow_params = [one.detach().clone() for one in model.parameters()]
        self.optimization_step = 0


FORMS = [frozen_copy, AveragedModel, WithOnlineModel, WithShadows, lambda model: WithShadows(model).shadow_params]


def learner_of(model, *keep_local, **declared) -> ScriptLearner:
    return ScriptLearner(ScriptTensors(declare(model, **declared), keep_local), samples=5, own_pass=dict)


def sent(learner) -> tuple[list[str], ...]:
    return tuple([one.names[0] for one in group] for group in (learner.layout.trained, learner.layout.statistics))


def named(prefix, paths=PARAMETERS):
    return [f"{prefix}.{path}" for path in paths]


@pytest.mark.parametrize("form", FORMS)
def test_an_ema_is_only_averaged_and_loads_into_itself_or_a_plain_network(form):
    model = network()
    learner = learner_of(model, ema=form(model))
    assert sent(learner) == (named("classifier"), named("ema"))
    learner.load_statistics(torch.arange(13.0))
    learner.push()
    assert tensors_of(learner.modules)["ema.1.bias"].item() == 12

    saved = ScriptModel(learner.model_tensors(), ScriptOrigin(0, 1, None, is_single=False))
    fresh, plain, exported = network(), network(), network()
    saved.into(fresh, ema := form(fresh))
    saved.into(None, plain)
    saved.only("ema").into(exported)
    torch.testing.assert_close(tensors_of(declare(fresh, ema)), tensors_of(learner.modules))
    assert plain[1].bias.item() == exported[1].bias.item() == 12


@pytest.mark.parametrize("form", FORMS)
def test_the_ema_of_a_frozen_or_local_layer_is_not_sent_and_the_organiser_loads_the_rest(form):
    def adapted():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(2, 2).requires_grad_(False), *network())

    model = adapted()
    learner = learner_of(model, "last_layer", ema=form(model))
    assert sent(learner) == (named("classifier", PARAMETERS[2:]), named("ema", PARAMETERS[2:]))
    mirror = tensors_of(learner.modules)["ema.0.bias"]
    mirror.data *= 1 + 1e-6
    learner.pull()
    learner.push()
    assert torch.equal(mirror, model[0].bias)

    shared = {name: torch.ones_like(tensors_of(learner.modules)[name]) for group in sent(learner) for name in group}
    origin = ScriptOrigin(0, 1, None, False, learner.layout.frozen, is_shared_only=True, keep_local=("model.2",))
    ScriptModel(shared, origin).into(fresh := adapted(), ema := form(fresh))
    assert tensors_of(declare(fresh, ema))["ema.1.bias"].tolist() == [1, 1, 1]


@pytest.mark.parametrize("form", [frozen_copy, AveragedModel])
def test_an_ema_that_fits_several_networks_keeps_each_tensor_that_is_local_in_one_of_them(form):
    networks = {name: network() for name in ("first", "second", "third")}
    ema = form(networks["second"])
    tensors = list(itertools.product(networks, ("0.weight", "1.bias")))
    for local in (*itertools.combinations(tensors, 1), *itertools.combinations(tensors, 2), tensors[::2]):
        learner = learner_of(networks, *map(".".join, local), ema=ema)
        assert sent(learner)[1] == named("ema", [path for path in PARAMETERS if path not in {one for _, one in local}])


def test_shadows_that_the_ema_has_replaced_are_found():
    model = network()
    learner = learner_of(model, ema=(ema := WithShadows(model)))
    ema.shadow_params = [torch.ones_like(one) for one in ema.shadow_params]
    learner.pull()
    assert learner.statistics().tolist() == [1] * 13


def test_an_ema_inside_the_model_keeps_its_names():
    gan = nn.ModuleDict({"G": network(), "GE": network().requires_grad_(False)})
    assert sent(learner_of(gan, ema=gan["GE"])) == (named("classifier.G"), named("classifier.GE"))


def test_a_frozen_copy_among_the_networks_is_an_ema_but_a_teacher_is_not():
    networks = {"student": network(), "teacher": network().requires_grad_(False)}
    networks["slow"] = frozen_copy(networks["student"])
    assert sent(learner_of(networks)) == (named("student"), named("slow"))
    # As in a run of an earlier release.
    assert sent(learner_of(networks, copies=[])) == (named("student"), [])


@pytest.mark.parametrize(
    "form", [lambda one: one, nn.Module.parameters, lambda one: [torch.optim.SGD(one.parameters())]]
)
def test_networks_that_are_frozen_between_their_updates_are_sent_if_declared(form):
    networks = {name: network().requires_grad_(False) for name in ("G", "features")}
    with pytest.raises(UsageError, match=r"G\.0\.bias.*trained="):
        learner_of(networks)
    learner = learner_of(networks, trained=form(networks["G"]), ema={"G_ema": frozen_copy(networks["G"])})
    assert sent(learner) == (named("G"), named("G_ema"))

    networks["features"][1].bias.data += 1
    with pytest.raises(UsageError, match=r"^features\.1\.bias .*trained=.*ema="):
        learner.tensors.check_frozen(is_thorough=False)


@pytest.mark.parametrize(
    "declared",
    [{"ema": 0.999}, {"ema": [torch.ones(7)]}, {"ema": {"a.b": network()}}, {"trained": network()}, {"trained": "G"}],
)
def test_an_unusable_declaration_is_refused(declared):
    with pytest.raises(UsageError):
        declare(network(), **declared)


def test_a_late_site_continues_the_update_count():
    model = network()
    emas = AveragedModel(model), WithOnlineModel(model), WithShadows(model)
    Schedules(declare(model, emas).counts, Iterations()).begin(range(300, 400))
    assert [emas[0].n_averaged, emas[1].step, emas[1].initted, emas[2].optimization_step] == [300, 300, True, 300]


@pytest.mark.parametrize("how", ["itself", "copy", "copied into the model", "earlier copy"])
def test_a_test_of_the_final_ema_counts(how):
    model = network()
    ema = frozen_copy(model)
    loop = degan.rounds(model, samples=1, rounds=2, ema=ema)
    for _ in loop:
        earlier = copy.deepcopy(ema)
        model[1].bias.data += 2
        ema[1].bias.data += 1
    if how == "copied into the model":
        model.load_state_dict(ema.state_dict())
    tested = {"itself": ema, "copy": copy.deepcopy(ema), "earlier copy": earlier}.get(how, model)
    values = degan.score({"dice": tested(torch.ones(2, 2))[:, 0]})

    if how == "earlier copy":
        assert (loop.evidence.test, loop.evidence.why_no_test) == (None, evidence.SCORED_COPY)
    else:
        assert loop.evidence.test.values == values


@pytest.mark.parametrize("has_updated", [True, False])
def test_a_joiner_keeps_its_ema_only_if_it_is_trained_and_its_helpers_is_not(has_updated):
    model = network()
    learner = learner_of(model, ema=(ema := frozen_copy(model)))
    learner.push()
    ema[1].bias.data += has_updated
    learner.pull()
    for helper_mask in (0, 1):
        keep_trained(learner, statistics := np.zeros(13, np.float32), helper_mask)
        assert np.array_equal(statistics, learner.statistics()) == bool(has_updated and helper_mask)
