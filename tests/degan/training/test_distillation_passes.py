"""`optimiser.accumulate` and `optimiser.mixed_precision` in the distillation of `one_shot`."""

import msgspec
import pytest
import torch
from torch import nn

from degan.features.one_shot.student import Student
from tests.support.devices import counted, on_device
from tests.support.distilled import CLASSES, CPU, SHAPE, World, experiment

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def world():
    return World(experiment(), steps=1)


def settings_of(student=None, **optimiser):
    settings = experiment(student={"epochs": 1, "epoch_steps": 2, "first_batches": 1, **(student or {})})
    return msgspec.structs.replace(settings, optimiser=msgspec.structs.replace(settings.optimiser, **optimiser))


def weights(student):
    return nn.utils.parameters_to_vector(student.network.parameters()).detach()


def test_the_student_steps_on_the_mean_gradient_of_its_batches(world, tmp_path):
    stages = world.stages(tmp_path / "pool", settings_of())
    stages.run("synthesise")

    def trained(batch, accumulate):
        # Without BatchNorm two batches are one of twice the size.
        settings = settings_of({"batch": batch, "augment": "none"}, accumulate=accumulate)
        settings = msgspec.structs.replace(
            settings, classifier=msgspec.structs.replace(settings.classifier, norm="group")
        )
        student = Student(settings, tmp_path / f"{batch}-{accumulate}", SHAPE, CLASSES, None, CPU)
        return student.train(stages._pool, stages._ensemble)["loss"], weights(student)

    (loss, found), (whole_loss, whole), (_, half) = trained(8, 2), trained(16, 1), trained(8, 1)
    torch.testing.assert_close(found, whole, rtol=0, atol=1e-5)
    assert loss == pytest.approx(whole_loss, rel=1e-4) and (found - half).abs().max() > 1e-3


@on_device
def test_a_step_of_the_student_waits_once(device, tmp_path):
    stages = World(experiment(), steps=0).stages(tmp_path, settings_of())
    stages.run("synthesise")
    waits = []
    for steps in (1, 2):
        settings = settings_of({"epoch_steps": steps}, accumulate=2)
        student = Student(settings, tmp_path / str(steps), SHAPE, CLASSES, None, device)
        with counted() as counts:
            student.train(stages._pool, stages._ensemble)
        waits.append(counts["wait"])
    assert waits[1] - waits[0] == 1


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("name", [False, "bfloat16", "float16"])
def test_inversion_and_student_compute_in_the_precision_of_the_settings(world, tmp_path, name):
    settings = settings_of(mixed_precision=name)
    stages, seen = world.stages(tmp_path, settings), set()

    def note(layer, inputs, outputs):
        if outputs.requires_grad:
            seen.add((layer, outputs.dtype))

    networks = stages._student.network, stages._teachers[0].network
    layers = [next(one for one in network.modules() if isinstance(one, nn.Linear)) for network in networks]
    for layer in layers:
        layer.register_forward_hook(note)
    assert stages.run("student")

    assert {layer for layer, _ in seen} >= {*layers}
    assert {dtype for _, dtype in seen} == {getattr(torch, name or "float32")}
    assert weights(stages._student).isfinite().all()
    state = stages._student._scaler.state_dict()
    assert bool(state) == (name == "float16")
    assert Student(settings, tmp_path, SHAPE, CLASSES, None, CPU)._scaler.state_dict() == state
