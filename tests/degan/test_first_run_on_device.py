"""What a GPU user's code does in its first run: networks and batches on the device, and too little memory."""

import collections
import copy
import dataclasses
import json
import os
import types

import pytest
import torch
from torch import nn

import degan
from degan import user_code
from degan.errors import DeviceMemoryError, UsageError
from degan.models import custom
from degan.training.device import device_memory
from degan.training.device.moving import move_to_device
from degan.utils import backend_flags
from degan.worker import __main__ as worker
from tests.support import fake_device, tasks
from tests.support.devices import REAL, assert_same, on_device, pretend
from tests.support.forks import Fork

IMAGES = torch.rand(40, 1, 4, 4, generator=torch.Generator().manual_seed(0)), torch.arange(40) % 2


def train(folder, device, more=None, **parts):
    settings = {"mode": {"name": "local"}, "device": str(device), "data": {"batch_size": 8}}
    settings |= {"run": {"steps": 3, "evaluate_every": 0, "snapshot_every": 0}} | (more or {})
    return degan.train(settings, out=folder, worker=0, **parts)


class Labelled(nn.Linear):
    def forward(self, inputs, labels):
        return super().forward(torch.cat([inputs.flatten(1), labels], dim=1))


def parts_on(kind, device):
    """Networks that are made on a device, as `nn.Linear(..., device=...)` or a later `.to` does it."""
    if kind == "classifier":
        return {"classifier": lambda: nn.Sequential(nn.Flatten(), nn.LazyLinear(2), nn.Softmax(1)).to(device)}
    if kind == "model":

        def model():
            with torch.device(device):
                network = nn.Sequential(nn.Flatten(), nn.Linear(16, 4), nn.Linear(4, 2))
                network.register_buffer("noise", torch.randn(3), persistent=False)
            nn.init.trunc_normal_(network[1].weight)
            return network

        return {"model": model, "loss": nn.CrossEntropyLoss()}

    def generator():
        return nn.Sequential(nn.Linear(64, 16, device=device), nn.Unflatten(1, (1, 4, 4)), nn.Tanh())

    if kind == "labelled":
        return {"generator": generator, "discriminator": lambda: Labelled(18, 1, device=device)}
    return {"generator": generator, "discriminator": lambda: nn.Sequential(nn.Flatten(), nn.Linear(16, 1)).to(device)}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["classifier", "model", "gan", "labelled"])
@on_device
def test_networks_that_are_made_on_the_device_train_to_the_weights_of_the_cpu(device, kind, tmp_path):
    more, found = {"conditional": True, "regularisation": {"spectral_norm": True}}, []
    for name, place in (("cpu", "cpu"), ("device", device)):
        run = train(
            tmp_path / name, place, more if kind in ("gan", "labelled") else {}, data=IMAGES, **parts_on(kind, place)
        )
        network = run.network()
        found.append(dict([*network.named_parameters(), *network.named_buffers()]))
    assert all(one.is_cpu for one in found[1].values())
    assert_same(*found)


@pytest.mark.slow
@on_device
def test_a_network_with_a_constant_on_the_device_is_trained_and_loaded(device, tmp_path):
    class Centred(nn.Linear):
        def forward(self, inputs):
            return super().forward(inputs.flatten(1) - torch.ones(16, device=device))

    loss = nn.CrossEntropyLoss(torch.ones(2))
    run = train(tmp_path, device, data=IMAGES, classifier=lambda: Centred(16, 2).to(device), loss=loss)
    assert run.network().to(device)(IMAGES[0].to(device)).shape == (40, 2) and loss.weight.is_cpu


@pytest.mark.slow
@on_device
def test_train_gives_the_memory_of_the_device_back(device, tmp_path):
    def held():
        return torch.accelerator.memory_allocated() if REAL else fake_device.STATE.live

    # cuBLAS keeps a workspace.
    train(tmp_path / "first", device, data=IMAGES, **parts_on("classifier", "cpu"))
    before = held() if REAL else 0
    run = train(tmp_path / "run", device, data=IMAGES, **parts_on("model", device))
    assert held() == before and (REAL or fake_device.totals()["empty_cache"])
    assert run.network()(IMAGES[0]).shape == (40, 2)


@pytest.mark.slow
@on_device
def test_dropout_on_the_device_resumes_exactly(device):
    def model():
        return nn.Sequential(nn.Linear(4, 8), nn.Dropout(), nn.Linear(8, 1), nn.Flatten(0))

    first = tasks.train(tasks.set_up({"device": str(device)}, model=model), 2)
    # A checkpoint has the learner's own tensors until it is saved.
    checkpoint = copy.deepcopy(first.checkpoint(2, ({}, {})))
    expected = tasks.weights(tasks.train(first, 2))
    second = tasks.set_up({"device": str(device)}, model=model)
    second.restore(checkpoint)
    assert torch.equal(tasks.weights(tasks.train(second, 2)), expected)


@dataclasses.dataclass(frozen=True, slots=True)
class Record:
    inputs: object
    name: str = "a"


class Attributes(dict):
    pass


@pytest.mark.slow
@on_device
def test_batches_of_any_structure_are_moved_and_keep_their_types(device):
    one = torch.ones(2)
    nested = Record([collections.UserDict(x=(one, 3))])
    mappings = Attributes(x=one), collections.defaultdict(list, x=one), types.MappingProxyType({"x": one})
    record, namespace, *others = move_to_device([nested, types.SimpleNamespace(x=one), *mappings], device)

    assert record.inputs[0]["x"][0].device == namespace.x.device == device and record.inputs[0]["x"][1] == 3
    assert [(type(found), found["x"].device) for found in others] == [(type(given), device) for given in mappings]
    assert nested.inputs[0]["x"][0].is_cpu and all(given["x"].is_cpu for given in mappings)


@pytest.mark.slow
@on_device
def test_a_task_with_dataclass_batches_trains_and_is_measured(device):
    found = []
    for place in ("cpu", str(device)):
        setup = tasks.set_up(
            {"device": place},
            collate_fn=lambda items: Record(torch.utils.data.default_collate(items)),
            loss=lambda model, batch: tasks.loss(model, batch.inputs),
            metrics=lambda model, batch: tasks.metrics(model, batch.inputs),
        )
        found.append([one.value for one in tasks.train(setup, 2).learner.measure(setup.evaluator.evaluate)])
    assert_same(*found)


class Hungry(nn.Linear):
    """Runs out of memory in one mode."""

    fails_in_training = True

    def forward(self, inputs):
        if self.training == self.fails_in_training:
            raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB. GPU 0 has 1 MiB free. More")
        return super().forward(inputs)[:, 0]


@pytest.mark.slow
@pytest.mark.parametrize(("in_training", "fix"), [(True, "optimiser.accumulate"), (False, "run.evaluate_batch_size")])
def test_running_out_of_memory_names_the_setting_that_helps(monkeypatch, in_training, fix):
    monkeypatch.setattr(Hungry, "fails_in_training", in_training)
    with pytest.raises(DeviceMemoryError, match=rf"Tried to allocate 2.00 GiB.*{fix}") as caught:
        tasks.set_up(model=lambda: Hungry(4, 1))
    assert "\n" not in str(caught.value)


@pytest.mark.slow
@on_device
def test_networks_that_do_not_fit_the_device_are_refused_in_one_line(device):
    if REAL:
        torch.get_device_module(device).set_per_process_memory_fraction(1e-6)
    fake_device.STATE.limit = 100
    with pytest.raises(DeviceMemoryError, match=device_memory.BUILDING_HINT):
        tasks.set_up({"device": str(device)})


def test_the_gpu_of_a_worker_is_current_before_its_code_runs(monkeypatch, tmp_path):
    def use(code):
        raise UsageError(f"current: {current}")

    pretend(monkeypatch, "cuda", 2)
    monkeypatch.setattr(torch.accelerator, "set_device_index", (current := []).append)
    monkeypatch.setattr("degan.user_code.use", use)
    assert worker.main(["1", "--config", "smoke", "--out", str(tmp_path)]) == 2 and current == [1]


def test_a_default_device_is_refused():
    with torch.device("meta"), pytest.raises(UsageError, match="set_default_device"):
        user_code.give({"model": tasks.model})
        custom.build_model("model")


def test_a_network_that_is_not_on_one_device_is_sent_to_the_users_own_loop():
    user_code.give({"model": lambda: nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2, device="meta"))})
    with pytest.raises(UsageError, match="one device.*--script"):
        custom.build_model("model")


# --- torch's flags --------------------------------------------------------------------------------


def set_flags(is_new, file):
    if is_new:
        torch.backends.fp32_precision = torch.backends.cuda.matmul.fp32_precision = "tf32"
        torch.backends.cudnn.conv.fp32_precision = "ieee"
    else:
        torch.set_float32_matmul_precision("medium")
        torch.backends.cudnn.allow_tf32 = False
    torch.backends.cudnn.benchmark = True
    torch.backends.cuda.enable_flash_sdp(False)
    torch.use_deterministic_algorithms(True, warn_only=True)
    torch.utils.deterministic.fill_uninitialized_memory = False
    with backend_flags.passed_to_children():
        file.write_text(os.environ[backend_flags.VARIABLE])


def take_flags(file):
    backend_flags.apply_inherited()
    assert torch.utils.deterministic.fill_uninitialized_memory is False
    file.write_text(json.dumps(backend_flags.current_flags()))


@pytest.mark.slow
@pytest.mark.parametrize("is_new", [False, True])
def test_another_process_takes_over_the_flags_of_torch(monkeypatch, tmp_path, is_new):
    assert Fork(set_flags, is_new, tmp_path / "set").join(60) == 0
    monkeypatch.setenv(backend_flags.VARIABLE, (tmp_path / "set").read_text())
    assert Fork(take_flags, tmp_path / "taken").join(60) == 0
    expected, found = (json.loads((tmp_path / name).read_text()) for name in ("set", "taken"))
    assert found == expected and found["cudnn.benchmark"] and found["cuda.matmul.fp32_precision"] == "tf32"


def loss_with_flag(model, batch):
    assert torch.backends.cudnn.benchmark
    return tasks.loss(model, batch)


def network():
    return tasks.model()


DATA = tasks.DATA


@pytest.mark.slow
def test_the_workers_of_train_have_the_flags_of_its_caller(monkeypatch, tmp_path):
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", True)
    settings = {"mode": {"name": "local"}, "run": {"steps": 2, "evaluate_every": 0}}
    degan.train(settings, model=network, loss=loss_with_flag, data=DATA, out=tmp_path / "run")
    assert backend_flags.VARIABLE not in os.environ


@pytest.mark.parametrize(("key", "value"), [("loader_threads", 4), ("exclude", ["*.png"])])
def test_a_data_setting_beside_the_argument_is_checked_as_in_a_file(tmp_path, key, value):
    with pytest.raises(UsageError, match=f"data.{key}"):
        train(tmp_path, "cpu", {"data": {key: value}}, model=tasks.model, loss=tasks.loss, data=tasks.DATA)
