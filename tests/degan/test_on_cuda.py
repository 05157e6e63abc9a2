"""CUDA's own rules, on the mock runtime of `tests.support.cuda_mock`: autocast, forks, contexts and memory."""

import json

import pytest

from tests.support import cuda_mock

pytestmark = [pytest.mark.device, pytest.mark.slow]

LOCAL = "-m", "degan", "local", "--workers", "2", "--out", "run"
SHORT = "smoke", "--set", "run.steps=3", "--set", "run.evaluate_every=0", "--set", "run.snapshot_every=0"
# NVML cannot count the slices of a GPU, so torch starts the driver to count them.
SLICE = {"CUDA_VISIBLE_DEVICES": "MIG-0"}
TASK = """
import torch
from torch import nn

def dataset():
    samples = torch.randn(120, 8)
    return samples, (samples.sum(1, keepdim=True) > 0).float()

def model():
    return nn.Sequential(nn.Linear(8, 1), nn.Sigmoid())

def loss(model, batch):
    return nn.BCELoss()(model(batch[0]), batch[1])
"""
WAITING_GAN = """
from torch import nn

class Generator(nn.Linear):
    def forward(self, latents):
        samples = super().forward(latents)
        return (samples / float(samples.detach().abs().max())).view(-1, 1, 16, 16)

def generator():
    return Generator(16, 256)

def discriminator():
    return nn.Sequential(nn.Flatten(), nn.Linear(256, 1))
"""
SCRIPT = """
import atexit, sys, torch, degan
from torch import nn

torch.manual_seed(0)
samples = torch.randn(300, 8).to("cuda:0")
labels = (samples.sum(1) > 0).long()
model = nn.Sequential(nn.Linear(8, 2), nn.Identity()).cuda()
model[1].register_parameter("ballast", nn.Parameter(torch.zeros(1_000_000, device="cuda")))
cached = torch.zeros(8_000_000, device="cuda")[1:]
optimiser = torch.optim.Adam(model.parameters())
atexit.register(lambda: print("at exit", model(samples).device, cached.device, flush=True))
for _ in degan.rounds(model, samples=200, rounds=2, keep=[optimiser]):
    optimiser.zero_grad()
    (nn.functional.cross_entropy(model(samples[:200]), labels[:200]) + model[1].ballast.sum()).backward()
    optimiser.step()
degan.score(model(samples[200:]), labels[200:], metrics="accuracy")
"""


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    return cuda_mock.build(tmp_path_factory.mktemp("cuda"))


@pytest.fixture
def host(library, tmp_path):
    return cuda_mock.MockHost(library, tmp_path)


def assert_named(host, names):
    """The workers' logs and environment.json, the launcher's log and the report name these devices."""
    run = host.folder / "run"
    for worker, name in enumerate(names):
        assert json.loads((run / f"w{worker}" / "environment.json").read_text())["device"] == name
        for path in (f"w{worker}/log.txt", "log.txt", "environment.json", "report.html"):
            assert name in (run / path).read_text(), path


@pytest.mark.costly
def test_each_worker_of_a_partial_exchange_opens_only_its_own_gpu_and_names_it(host):
    host.python(*LOCAL, *SHORT, "--set", "mode={name: partial_exchange}", MOCK_GPUS=2)
    assert host.contexts() == [[0], [1]]
    assert_named(host, ["cuda:0 (Mock GPU)", "cuda:1 (Mock GPU)"])


@pytest.mark.release
@pytest.mark.parametrize(
    ("words", "cause"),
    [((), "a replay differs"), (("--code", "gan.py", "--set", "capture=true"), "capturing")],
    ids=["empty replay", "wait"],
)
def test_a_worker_trains_on_after_torchs_own_capture_has_failed(host, words, cause):
    (host.folder / "gan.py").write_text(WAITING_GAN)
    host.python(*LOCAL, *SHORT, "--set", "run.steps=8", *words)
    for worker in range(2):
        log = (host.folder / f"run/w{worker}/log.txt").read_text()
        (line,) = (one for one in log.splitlines() if "cannot be captured" in one)
        assert cause in line and "finished after 8 steps" in log


@pytest.mark.release
def test_no_process_opens_a_gpu_that_the_run_does_not_name(host):
    """The preparation trains the metrics' classifier on the CPU, with an optimiser of torch."""
    gossip = "--set", "mode={name: gossip}", "--set", "data.num_workers=1"
    host.python(*LOCAL, "smoke", *gossip, "--set", "run.steps=2", "--set", "device=cuda:1", MOCK_GPUS=2)
    assert host.contexts() == [[1], [1]]


@pytest.mark.release
def test_the_cpu_trains_with_a_custom_optimiser_while_the_gpu_is_taken(host):
    (host.folder / "task.py").write_text(TASK + "def optimiser(parameters): return torch.optim.Adam(parameters)")
    host.python(*LOCAL, *SHORT, "--code", "task.py", "--set", "device=cpu", MOCK_CONTEXT_ERROR=46)
    assert_named(host, ["cpu"] * 2)


@pytest.mark.release
def test_a_task_with_bce_trains_in_mixed_precision_in_forks_on_a_slice(host):
    (host.folder / "task.py").write_text(TASK)
    output = host.python(*LOCAL, *SHORT, "--code", "task.py", "--set", "optimiser.mixed_precision=true", **SLICE)
    assert "--isolated" not in output
    assert_named(host, ["cuda:0 (Mock GPU)"] * 2)


@pytest.mark.release
def test_networks_with_spectral_norm_train_in_forks_on_a_slice(host):
    output = host.python(*LOCAL, *SHORT, "--set", "regularisation.spectral_norm=true", **SLICE)
    assert "--isolated" not in output and host.contexts() == [[0], [0]]


@pytest.mark.release
@pytest.mark.parametrize("call", ["torch.cuda.device_count()", "__import__('ctypes').CDLL('libcuda.so.1').cuInit(0)"])
def test_workers_are_no_forks_if_user_code_starts_the_driver(host, call):
    (host.folder / "task.py").write_text(TASK + call)
    assert "--isolated" in host.python(*LOCAL, *SHORT, "--code", "task.py", **SLICE)
    assert_named(host, ["cuda:0 (Mock GPU)"] * 2)


@pytest.mark.release
def test_script_workers_take_a_gpu_each_and_leave_its_memory_to_the_verdict(host):
    (host.folder / "train.py").write_text(SCRIPT)
    host.python(*LOCAL, "--script", "train.py", "--set", "run.baseline=true", MOCK_GPUS=2)
    # Each worker, and its run without peers.
    assert host.contexts() == [[0], [0], [1], [1]]
    for gpu in (0, 1):
        held = [one for one in host.events() if one.kind == "held" and one.gpu == gpu]
        rerun_at = next(index for index, one in enumerate(held) if one.pid != held[0].pid)
        assert max(one.held_bytes for one in held[:rerun_at]) > 48e6 and held[rerun_at - 1].held_bytes == 0
        assert "at exit cuda:0 cuda:0" in (host.folder / f"run/w{gpu}/log.txt").read_text()
    assert_named(host, ["cuda:0 (Mock GPU)", "cuda:0 (Mock GPU, GPU 1 of the host)"])


@pytest.mark.release
def test_auto_takes_the_cpu_and_says_why_if_the_driver_is_too_old(host):
    (host.folder / "task.py").write_text(TASK + "torch.zeros(1, device='cuda' if torch.cuda.is_available() else 'cpu')")
    output = host.python(*LOCAL, *SHORT, "--code", "task.py", MOCK_DRIVER=12020)
    assert output.count("too old") == 1
    assert_named(host, ["cpu"] * 2)

    output = host.python("-m", "degan", "doctor", "smoke", "--json", MOCK_DRIVER=12020)
    assert [one["state"] for one in json.loads(output) if "too old" in str(one)] == ["warn"]


@pytest.mark.release
@pytest.mark.parametrize(
    ("fault", "device", "cause"),
    [({"MOCK_DRIVER": 12020}, "cuda", "too old"), ({"MOCK_CONTEXT_ERROR": 46}, "auto", "busy or unavailable")],
    ids=["old driver", "taken"],
)
def test_an_unusable_gpu_is_refused_with_its_cause(host, fault, device, cause):
    for command in ((*LOCAL, *SHORT), ("-m", "degan", "doctor", "smoke")):
        output = host.python(*command, "--set", f"device={device}", code=2, **fault)
        assert cause in " ".join(output.split()) and "Traceback" not in output and "this is a bug" not in output
