"""Where CUDA differs from the CPU. A test imitates the difference if the simulated device lacks it."""

import concurrent.futures
import contextlib
import gc
import os
import weakref
from collections import UserDict
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

import degan
from degan import user_code
from degan.data.base import PointSource
from degan.data.shard import Shard
from degan.errors import UsageError
from degan.features.script.split_vector import SplitVector
from degan.metrics.rows import Cases, PerCase
from degan.models import custom, projected
from degan.settings.schema.data import Data
from degan.settings.schema.models import OwnModel, Projected
from degan.training.device import device_memory, precision, transfers
from degan.training.device.random_generators import WorkerRandomState
from degan.training.init import class_weights
from degan.training.loading.loader import Loader
from degan.utils.index_checks import checked_indices
from tests.support import tasks
from tests.support.devices import REAL, on_device
from tests.support.pretrained import RANDOM, random_resnet

pytestmark = pytest.mark.slow

needs_cuda = pytest.mark.skipif(not REAL.startswith("cuda"), reason="the simulated device caches no pinned memory")


class LikeCuda(TorchDispatchMode):
    """Two rules of CUDA's kernels: a bad index is fatal, and a division by a number is a product."""

    has_asserted = False

    def __torch_dispatch__(self, op, types, args=(), kwargs=None):
        if all(one.is_cpu for one in tree_leaves(args) if torch.is_tensor(one)):
            return op(*args, **kwargs or {})
        if op.overloadpacket is torch.ops.aten.div_ and isinstance(args[1], int | float):
            return args[0].mul_(1 / args[1])
        try:
            return op(*args, **kwargs or {})
        except IndexError, RuntimeError:
            self.has_asserted = True
            raise


@contextlib.contextmanager
def like_cuda(device):
    """A context with the rules of `LikeCuda`, after which the device must still work."""
    rules = LikeCuda()
    with contextlib.nullcontext() if REAL else rules:
        yield
    assert not rules.has_asserted, "a kernel has failed on the device"
    assert torch.ones(1, device=device).item() == 1


# --- trials with made-up inputs -------------------------------------------------------------------


@on_device
def test_a_bad_index_raises_before_it_reaches_the_device(device):
    table = torch.randn(3, 3, device=device)
    lookups = [
        lambda index: F.embedding(index, table),
        lambda index: F.embedding_bag(index[None], table),
        lambda index: F.cross_entropy(table[:2].bfloat16(), index),
        lambda index: table[:, index],
        lambda index: table.gather(0, index[None]),
        lambda index: table.index_select(dim=0, index=index),
        lambda index: table.clone().index_add_(0, index, table[:2]),
    ]
    good, bad = torch.tensor([[0, 2], [0, 3]], device=device)
    for lookup in lookups:
        expected = lookup(good)
        with like_cuda(device), checked_indices(device):
            with pytest.raises((IndexError, RuntimeError)):
                lookup(bad)
            assert torch.equal(lookup(good), expected)


class Tabular(nn.Module):
    """The first column is a category."""

    def __init__(self):
        super().__init__()
        self.table, self.head = nn.Embedding(5, 4), nn.Linear(7, 2)

    def forward(self, rows):
        return self.head(torch.cat([self.table(rows[:, 0].long()), rows[:, 1:]], 1))


@on_device
def test_a_classifier_that_rejects_random_inputs_predicts(device, tmp_path):
    rows = torch.cat([torch.randint(5, (40, 1)).float(), torch.randn(40, 3)], 1)
    settings = {"name": "t", "peers": 1, "device": str(device), "mode": {"name": "local"}, "data": {"batch_size": 8}}
    run = degan.train(
        settings | {"run": {"steps": 1, "evaluate_every": 0}},
        out=tmp_path / "run",
        processes=False,
        classifier=lambda: Tabular().to(device),
        data=(rows, (rows[:, 1] > 0).long()),
    )
    with like_cuda(device):
        expected = run.network().cpu()(rows[:4]).softmax(1).detach()
        found = run.predict(rows[:4].numpy(), as_samples=True).probabilities
    np.testing.assert_allclose(found, expected, atol=5e-3)


class TwoClassGenerator(nn.Module):
    def __init__(self):
        super().__init__()
        self.table, self.out = nn.Embedding(2, 4), nn.Linear(4, 2)

    def forward(self, latents, labels):
        return self.out(latents * self.table(labels))


@on_device
def test_a_generator_for_too_few_classes_is_refused_and_the_device_survives(device):
    user_code.give({"generator": lambda: TwoClassGenerator().to(device), "discriminator": lambda: nn.Linear(2, 1)})
    with like_cuda(device):
        custom.build(OwnModel(latent=4), (2,), classes=2)
        with pytest.raises(UsageError, match="3 classes"):
            custom.build(OwnModel(latent=4), (2,), classes=3)


@on_device
def test_metrics_with_a_bad_index_fail_and_the_device_survives(device):
    """Metrics that fail on the CPU are tried again on the device."""

    def metrics(outputs, targets):
        return {"accuracy": outputs[torch.full_like(targets, 1000).long()].mean()}

    with like_cuda(device), pytest.raises(UsageError, match="IndexError"):
        setup = tasks.set_up({"device": str(device)}, metrics=metrics)
        setup.evaluator.rows(setup.learner.modules["classifier"], setup.evaluator.test)


class Images(torch.utils.data.Dataset):
    classes = ("a", "b")

    def __len__(self):
        return 20

    def __getitem__(self, index):
        return torch.randn(3, 32, 32, generator=torch.Generator().manual_seed(index)), index % 2


@pytest.mark.parametrize(("label_weight", "shared"), [(0.0, False), (1e-3, True)], ids=["ignored", "faint"])
@on_device
def test_sites_share_classes_only_if_labels_matter_whatever_the_order_of_sums(device, label_weight, shared):
    random = np.random.default_rng(0)

    def loss(model, batch):
        outputs = model(batch[0])
        if outputs.requires_grad and not REAL:
            # On CUDA the gradient of bilinear upsampling is a sum of atomic additions.
            noise = torch.from_numpy(random.normal(1, 1e-5, outputs.shape)).float().to(device)
            outputs.register_hook(lambda gradient: gradient * noise)
        return (outputs - batch[0]).square().sum() + label_weight * (outputs[:, 0] * batch[1][:, None, None]).sum()

    def model():
        layers = nn.Conv2d(3, 16, 4, 4), nn.Upsample(scale_factor=4, mode="bilinear"), nn.Conv2d(16, 3, 3, 1, 1)
        return nn.Sequential(*layers)

    setup = tasks.set_up({"device": str(device)}, model=model, loss=loss, dataset=Images())
    data = {"name": "own", "batch_size": 8, "split": {"kind": "own"}}
    sites = tasks.settings_of(peers=2, mode={"name": "federated"}, data=data)
    for _ in range(3):
        assert (class_weights.shared_classes(setup.learner, sites, setup.shard.source) == Images.classes) == shared


# --- loader workers -------------------------------------------------------------------------------


class Raw(PointSource):
    """A source whose batches are the results of a function."""

    def __init__(self, make):
        super().__init__(np.zeros((6, 2)), np.zeros(6, int), [])
        self.sample_shape, self.make = (), make

    def take(self, indices):
        return self.make()


def batch_of_a_loader_worker(make, device):
    source = Raw(make)
    shard = Shard(source, np.arange(6), 1, 0, 3)
    shard.reader = Loader(SimpleNamespace(seed=1, data=Data(name="own", num_workers=1)), 0, source, device)
    try:
        return shard.next_batch().samples
    finally:
        shard.close()


@on_device
def test_a_loader_worker_delivers_expanded_tensors_and_others_are_pinned(device):
    if not REAL:
        pin = torch.Tensor.pin_memory
        # CUDA copies into a tensor with the same strides.
        torch.Tensor.pin_memory = lambda one: pin(
            torch.empty_strided(one.shape, one.stride(), dtype=one.dtype).copy_(one)
        )

    positions = torch.arange(6.0).expand(3, 6)
    found = batch_of_a_loader_worker(lambda: ["text", UserDict(positions=positions)], device)
    assert torch.equal(transfers.to_device(found[1]["positions"], device).cpu(), positions)

    found = batch_of_a_loader_worker(lambda: ["text", UserDict(positions=positions.contiguous())], device)
    assert found[1]["positions"].is_pinned() == transfers.pins_memory(device)


class Cycle:
    def __init__(self, *held):
        self.held, self.itself = held, self


@on_device
def test_a_loader_worker_frees_its_own_garbage_but_not_that_of_its_parent(device):
    """Freeing a pinned tensor that a copy has used records an event, which fails in a fork."""
    pinned = torch.ones(8).pin_memory() if transfers.pins_memory(device) else torch.ones(8)
    gc.disable()
    inherited = weakref.ref(Cycle(pinned, pinned.to(device, non_blocking=True)))
    del pinned

    def collect():
        own = weakref.ref(Cycle())
        gc.collect()
        return os.getpid(), gc.isenabled(), own() is None, inherited() is None

    pid, *found = batch_of_a_loader_worker(collect, device)
    assert pid != os.getpid() and found == [True, True, False]


# --- arithmetic and random numbers ----------------------------------------------------------------


@on_device
def test_a_scripts_vector_divides_as_on_the_cpu(device):
    values = torch.randn(2, 1000)
    pieces = [values[0].to(device, copy=True), values[1].clone()]
    with like_cuda(device):
        SplitVector(pieces).divide(3)
    assert torch.equal(torch.stack([one.cpu() for one in pieces]), values / 3)


@on_device
def test_a_loss_that_draws_on_the_device_is_evaluated_as_a_random_one(device):
    def loss(model, batch):
        return (model(batch[0] + torch.randn_like(batch[0])) - batch[1]).square().mean()

    setup = tasks.set_up({"device": str(device)}, loss=loss)
    evaluator, network = setup.evaluator, setup.learner.modules["classifier"]
    # Its batches are never the means of their cases, so a fixed loss like this would have no value for each case.
    (statistic,) = evaluator.rows(network, evaluator.test, for_interval=True).statistics.values()
    assert isinstance(statistic, PerCase)

    # A resample of the same cases gets the same noise.
    (whole,) = evaluator.rows(network, Cases(evaluator.test.source, np.arange(300) % 4)).statistics.values()
    assert whole.is_random and whole.on(np.arange(4)) == whole.on(np.arange(4))


@on_device
def test_operators_without_a_16_bit_kernel_train_under_autocast(device):
    layer = nn.Linear(8, 8).to(device)
    for dtype in precision.HALF_DTYPES:
        with precision.autocast(device, dtype):
            outputs = layer(torch.randn(8, 8, device=device))
            losses = [
                F.binary_cross_entropy(outputs.sigmoid(), torch.rand(8, 8, device=device)),
                torch.fft.rfft2(outputs).abs().mean(),
                torch.linalg.svdvals(outputs).sum(),
            ]
        sum(losses).backward()
        assert outputs.dtype == dtype and {one.dtype for one in losses} == {torch.float32}
        assert layer.weight.grad.isfinite().all()


class Recurrent:
    def __init__(self, network, seed, device):
        self.network, self.inputs = network, torch.ones(4, 2, 8, device=device)
        WorkerRandomState(seed, device).hold(self)

    def step(self):
        return self.network(self.inputs)[0].detach().cpu()


@on_device
def test_the_dropout_of_an_rnn_does_not_depend_on_other_threads(device):
    """cuDNN has one dropout state for each GPU. Setting the generator's state rebuilds it, which takes time."""
    network = nn.RNN(8, 8, 2, dropout=0.5).to(device)
    alone, in_turns, other = (Recurrent(network, seed, device) for seed in (1, 1, 2))
    expected = [alone.step(), alone.step()]
    assert not torch.equal(*expected)
    for outputs in expected:
        assert not torch.equal(other.step(), outputs)
        assert torch.equal(in_turns.step(), outputs)


# --- copies ---------------------------------------------------------------------------------------


def keep_busy(device):
    if device.type == "cuda":
        torch.cuda._sleep(100_000_000)


@on_device
def test_copies_are_ordered_behind_a_busy_stream(device):
    # The driver stages small and large copies differently.
    for size in (1000, 30_000_000) if REAL else (1000,):
        source, target = torch.ones(size), torch.zeros(size, device=device)
        keep_busy(device)
        moved = transfers.to_device(source, device)
        transfers.copy_into(target, source)
        source.zero_()
        assert moved.min() == 1 and target.min() == 1, "a source was read after the call had returned"

        keep_busy(device)
        fetch = transfers.to_host_async(target.add(1))
        with concurrent.futures.ThreadPoolExecutor(1) as thread:
            assert thread.submit(fetch).result().min() == 2, "the side stream has read too early"


@needs_cuda
@on_device
def test_release_frees_pinned_memory(device):
    def pinned_bytes():
        stats = torch.cuda.host_memory_stats()
        return max(stats.get("allocated_bytes.current", 0), stats.get("reserved_bytes.current", 0))

    transfers.to_device(torch.ones(2**20), device)
    torch.cuda.synchronize()
    assert pinned_bytes() >= 2**22
    device_memory.release()
    assert pinned_bytes() < 2**20


class OnlyDeterministic(TorchDispatchMode):
    """Refuses the backward passes that CUDA refuses with `torch.use_deterministic_algorithms`."""

    def __torch_dispatch__(self, op, types, args=(), kwargs=None):
        name = op.overloadpacket.__name__
        assert not (name.endswith("backward") and any(word in name for word in ("reflection", "adaptive", "_aa_")))
        return op(*args, **(kwargs or {}))


@on_device
def test_the_projected_discriminator_has_a_deterministic_backward_pass(device, tmp_path):
    random_resnet(tmp_path)
    pytest.MonkeyPatch().setenv("DEGAN_CACHE", str(tmp_path))
    torch.use_deterministic_algorithms(True)
    heads = Projected(image_size=64, features=RANDOM, head_width=2, pixel_head=1, fine_head=True)
    resizing = degan.ProjectedDiscriminator(head_width=2, features=RANDOM)
    for network, side in (projected.Discriminator(heads, 3), 64), (resizing, 48):
        images = torch.rand(1, 3, side, side, device=device, requires_grad=True)
        with OnlyDeterministic():
            network.to(device)(images).sum().backward()
        assert images.grad.isfinite().all()
