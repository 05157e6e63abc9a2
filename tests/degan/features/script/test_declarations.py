"""What a script with peers must declare: its labels, and whether its optimiser copies the weights."""

import contextlib

import pytest
import torch
from torch import nn
from torchvision.datasets import DatasetFolder

import degan.settings
from degan.assemble_outgoing import outgoing_of
from degan.core.runtime.trained_averages import uses_trained_averages
from degan.errors import UsageError
from degan.features.script.averages import declare
from degan.features.script.labels import label_facts, undeclared_label_facts
from degan.features.script.optimisers import check_no_copies
from degan.features.script.outgoing import sends_buffer_digests
from degan.settings import code_option
from tests.degan.features.script.scripts import Sites


class Foreign(torch.optim.SGD):
    def step(self):
        pass


class Renamed(torch.optim.SGD):
    pass


def masters(model):
    return torch.optim.SGD([nn.Parameter(torch.cat([one.detach().flatten() for one in model.parameters()]))])


@pytest.mark.parametrize(
    ("make", "is_refused"),
    [
        (lambda model: Foreign(model.parameters()), True),
        (masters, True),
        (lambda model: Renamed(model.parameters()), False),
        (lambda model: (torch.optim.SGD(model.parameters()), masters(model)), False),
        (lambda model: Foreign(nn.Linear(2, 2).parameters()), False),
    ],
    ids=["foreign", "masters", "subclass", "a second network", "another network"],
)
def test_an_optimiser_that_may_copy_the_weights_needs_a_declaration(make, is_refused):
    model = nn.Linear(37, 11)
    networks, _alive = declare(model), make(model)
    with pytest.raises(UsageError, match="^weight_copies") if is_refused else contextlib.nullcontext():
        check_no_copies(networks, networks.trained)


def test_the_classes_of_an_image_folder_are_compared_without_a_declaration(tmp_path):
    for name in "bc":
        (tmp_path / name).mkdir()
        (tmp_path / name / "0.png").touch()
    data = DatasetFolder(tmp_path, print, (".png",))
    data.samples *= 10**6
    assert undeclared_label_facts(has_own_data=False) == label_facts(["b", "c"])


@pytest.mark.parametrize("is_study", [False, True])
def test_a_site_of_a_study_sends_no_digests_of_buffers(tmp_path, is_study):
    (tmp_path / "train.py").touch()
    peers = "{relay: 'rediss://localhost:1', seats: [a, b]}" if is_study else "2"
    code = code_option.as_script(f"{tmp_path}/train.py")
    settings = degan.settings.load(None, [f"peers={peers}", "run.steps=2"], code=code)
    assert sends_buffer_digests(settings) != is_study and uses_trained_averages(settings, outgoing_of(settings))


FOREIGN = """\
class Foreign(torch.optim.Optimizer):
    def __init__(self): self.param_groups = [dict(params=list(model.parameters()))]
    def step(self): pass
foreign = Foreign()"""


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("name", "before", "setting"),
    [("labels", "", "data.root=[.,..]"), ("weight_copies", FOREIGN, "seed=1")],
    ids=["labels", "weight_copies"],
)
def test_a_new_run_needs_the_declaration(tmp_path, redis_url, name, before, setting):
    def sites(folder, arguments):
        settings = setting, "run.baseline=false"
        return contextlib.closing(Sites(tmp_path / folder, redis_url, 2, *settings, before=before, arguments=arguments))

    with sites("undeclared", "rounds=1") as run:
        assert run.start(0).end() == 2 and f"{name}=False" in run.started[0].text and not run.has_saved("top0", 0)
    with sites("declared", f"rounds=1, {name}=False") as run:
        assert run.train() == [0, 0]


@pytest.mark.slow
def test_a_stored_run_resumes_without_the_declarations(tmp_path, redis_url):
    earlier = "degan.features.script.site.ScriptSite.is_strict = property(lambda _: False, lambda *_: None)"
    before = f"{FOREIGN}\nif not os.path.exists(HERE + '/upgraded'): {earlier}"
    settings = "data.root=[.,..]", "run.baseline=false"
    with contextlib.closing(Sites(tmp_path, redis_url, 2, *settings, before=before)) as run:
        assert run.train("--set", "run.steps=1") == [0, 0]
        (tmp_path / "upgraded").touch()
        assert run.train("--set", "run.steps=2", "--resume", "latest") == [0, 0]
