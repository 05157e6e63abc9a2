"""User code whose annotations name types that exist only for a type checker. Python defers them, as in this file."""

import functools
import pathlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import pytest
import torch
from torch import nn

import degan
from degan import user_code
from degan.algorithms import OnGraph
from degan.cli import export
from degan.features.script import declared_rates, score_statistics
from degan.trained import export_formats
from tests.support import tasks

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from torch import Tensor
    from torch.optim import Optimizer

    from degan.algorithms import Fraction

SETTINGS = {"peers": 1, "device": "cpu", "mode": {"name": "local"}, "run": {"steps": 2, "evaluate_every": 0}}
LABELLED = torch.rand(24, 4) * 2 - 1, torch.arange(24) % 2
CODE = """
from typing import TYPE_CHECKING
import torch
if TYPE_CHECKING:
    from missing_package import Batch, Gan, Tensor
class Network(torch.nn.Linear):
    def forward(self, inputs: Tensor) -> Tensor:
        return super().forward(inputs).tanh()
def generator() -> Network:
    return Network(8, 4)
def discriminator() -> Network:
    return Network(4, 1)
def generator_loss(gan: Gan) -> Tensor:
    return -gan.score_fake().mean()
def discriminator_loss(gan: Gan) -> Tensor:
    return (gan.score_fake() - gan.score_real()).mean()
def dataset(part: str) -> Batch:
    return torch.rand(40, 4) * 2 - 1
"""


@pytest.fixture(autouse=True)
def nothing_stays():
    yield
    user_code.give({})


class Network(nn.Linear):
    scale: Tensor | None = None

    def __init__(self, like: Tensor | None = None):
        super().__init__(4, 2)

    def forward(self, inputs: Tensor) -> Tensor:
        return super().forward(inputs)


class Decorated(Network):
    @torch.no_grad()
    def forward(self, inputs: Tensor) -> Tensor:
        return super().forward(inputs)


class Lightning(Network):
    def training_step(self, batch: tuple[Tensor, Tensor], batch_idx: int) -> Tensor:
        return self(batch[0]).square().mean()

    def validation_step(self, batch: tuple[Tensor, Tensor]) -> Tensor:
        return self(batch[0]).square().mean()

    def configure_optimizers(self) -> Optimizer:
        return torch.optim.SGD(self.parameters(), 0.1)


class Descent(torch.optim.SGD):
    def step(self, closure: Tensor | None = None) -> Tensor | None:
        return super().step()


@dataclass
class Samples:
    inputs: Tensor


class Pair(NamedTuple):
    inputs: Tensor
    targets: Tensor


class Momentum(OnGraph):
    beta: Fraction = 0.9

    def step(self) -> Tensor | None:
        self.train()
        self.model = self.exchange(model=self.model).mean("model")


def loss(model: nn.Module, batch: Samples | Pair) -> Tensor:
    return model(batch.inputs).square().mean()


def squared(outputs: Tensor, targets: Tensor) -> Tensor:
    return outputs.square().mean()


def metrics(outputs: Tensor, targets: Tensor) -> dict[str, Tensor]:
    return {"mse": squared(outputs, targets)}


def optimiser(parameters: Iterable[Tensor], lr: float) -> Optimizer:
    return Descent(parameters, lr)


def as_dataclass(items: list[Tensor]) -> Samples:
    return Samples(torch.stack([item[0] for item in items]))


def as_pair(items: list[Tensor]) -> Pair:
    return Pair(*torch.utils.data.default_collate(items))


def dataset(part: str) -> Iterable[Tensor]:
    return tasks.DATA[part == "test"]


PARTS = {
    "task": {"loss": squared, "metrics": functools.partial(metrics), "optimiser": optimiser, "dataset": dataset},
    "dataclass": {"loss": loss, "collate_fn": as_dataclass},
    "named tuple": {"loss": functools.wraps(loss)(lambda *arguments: loss(*arguments)), "collate_fn": as_pair},
    "lightning": {"model": Lightning, "loss": None},
}


@pytest.mark.parametrize("name", PARTS)
def test_a_task_trains_and_is_evaluated(name):
    setup = tasks.set_up(**{"model": Network} | PARTS[name])
    before = tasks.weights(setup)
    assert not torch.equal(tasks.weights(tasks.train(setup, 2)), before)
    assert setup.learner.measure(setup.evaluator.evaluate)


def test_a_root_is_a_path_also_if_only_the_type_checker_imports_that():
    def dataset(root: Path) -> Tensor:
        return root

    assert user_code.DatasetFactory(dataset)("images") == [pathlib.Path("images")]


def test_a_file_gives_its_parts(tmp_path):
    (file := tmp_path / "my.py").write_text(CODE)
    user_code.use(str(file))
    assert user_code.optional_part("generator_loss") is not None
    assert user_code.signature_problem("loss", {"loss": squared}) == ""


def test_a_script_has_its_scheduler_and_metrics_inspected():
    class Steps(torch.optim.lr_scheduler.StepLR):
        def __init__(self, optimizer: Optimizer, step_size: int):
            super().__init__(optimizer, step_size)

    assert declared_rates._options(Steps(Descent(Network().parameters(), 0.1), 7))["Steps.step_size"] == "7"
    assert score_statistics._metric_functions(metrics, {})


@pytest.mark.slow
@pytest.mark.parametrize("ending", export.KINDS)
def test_a_network_with_a_decorator_is_written(tmp_path, ending):
    export_formats.write(Decorated(), {"inputs": torch.rand(5, 4)}, tmp_path / f"model{ending}", {})


@pytest.mark.costly
@pytest.mark.parametrize("role", ["classifier", "model"])
def test_a_run_trains_predicts_and_exports(tmp_path, role):
    # An export turns the annotations into text, so each case has its own class.
    class Fresh(Network):
        def forward(self, inputs: Tensor) -> Tensor:
            return super().forward(inputs)

    parts = {role: Fresh, "loss": squared}
    run = degan.train(SETTINGS, **parts, data=LABELLED, out=tmp_path / "run", processes=False)
    assert run.predict(LABELLED[0]) is not None
    assert export.main([str(run.folder), "--out", str(tmp_path / "model.onnx")]) == 0


@pytest.mark.costly
def test_a_gan_of_a_file_trains_with_a_custom_algorithm_and_exports(tmp_path):
    (file := tmp_path / "my.py").write_text(CODE)
    names = {}
    exec(CODE, names)
    parts = {name: names[name] for name in ("generator", "discriminator", "generator_loss", "discriminator_loss")}
    settings = {"peers": 2, "device": "cpu", "model": {"latent": 8}, "run": SETTINGS["run"]}
    run = degan.train(
        settings, **parts, data=names["dataset"], algorithm=Momentum, out=tmp_path / "run", processes=False
    )
    assert export.main([str(run.folder), "--code", str(file), "--out", str(tmp_path / "generator.onnx")]) == 0
