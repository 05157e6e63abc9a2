"""The final model of a partial exchange is one that was trained, and all workers have it."""

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import degan
from degan import user_code
from degan.core.job.console import Console
from degan.core.runtime.partial_exchange.replicas import CustomBuffers, Replicas, is_close, sketch_of
from degan.training.learner.buffers import are_unrelated

GRADIENTS = {"name": "partial_exchange", "exchange": "gradients", "own": "lookahead", "parts": 2, "slack": 1}


class Network(nn.Module):
    """In its training step `at` it sets `shift` from the batch, as ActNorm does, and perhaps fills a codebook."""

    def __init__(self, at, has_codebook):
        super().__init__()
        self.at, self.has_codebook = at, has_codebook
        self.linear, self.shift = nn.Linear(4, 1), nn.Parameter(torch.zeros(4))
        self.register_buffer("steps", torch.tensor(0))
        self.register_buffer("codebook", torch.ones(16, 4))
        self.frozen = nn.Parameter(torch.ones(2, 2), requires_grad=False)

    def forward(self, inputs):
        if self.training:
            self.steps += 1
            if self.steps == self.at:
                self.shift.data.copy_(-inputs.mean(0))
            if self.has_codebook and self.steps == 1:
                self.codebook.copy_(inputs)
            if self.has_codebook:
                self.frozen.data += 1
        return self.linear(inputs + self.shift)


INPUTS = torch.randn(150, 4, generator=torch.Generator().manual_seed(0))


@pytest.fixture
def train(tmp_path, monkeypatch):
    def run(mode, at=0, has_codebook=False):
        warnings = []
        monkeypatch.setattr(Console, "announce", lambda self, text: warnings.append(text))
        monkeypatch.setattr(user_code._Process, "warned", set())
        degan.train(
            {
                "peers": 3,
                "mode": mode,
                "data": {"batch_size": 16, "split": {"kind": "iid"}},
                "run": {"steps": 6, "evaluate_every": 2, "baseline": False},
            },
            model=lambda: Network(at, has_codebook),
            loss=lambda outputs, targets: (outputs - targets).square().mean(),
            data=(INPUTS, INPUTS[:, :1].clone()),
            out=tmp_path / "run",
            processes=False,
        )
        return list(map(load_file, sorted(tmp_path.glob("run/w*/checkpoints/000006/model.*")))), "\n".join(warnings)

    return run


def assert_one_model(models):
    torch.testing.assert_close(models[1:], [models[0]] * 2, rtol=0, atol=0)


def assert_one_workers_codebook(model, warnings):
    assert (model["classifier.codebook"][:, None] == INPUTS).all(2).any(1).all()
    assert "classifier.codebook" in warnings


@pytest.mark.costly
@pytest.mark.parametrize("route", ["direct", "all_reduce"])
def test_a_layer_that_initialises_itself_is_the_same_in_all_replicas_from_the_start(train, route):
    models, warnings = train(GRADIENTS | {"route": route}, at=1)
    assert_one_model(models)
    assert models[0]["classifier.shift"].abs().max() > 0.1 and not warnings


@pytest.mark.costly
@pytest.mark.parametrize("route", ["direct", "all_reduce"])
def test_replicas_that_part_later_end_as_one_and_the_layer_is_named(train, route):
    models, warnings = train(GRADIENTS | {"own": "delayed", "route": route}, at=4)
    assert_one_model(models)
    assert "classifier.shift" in warnings and "linear" not in warnings


@pytest.mark.slow
def test_at_each_choice_the_first_worker_yields_if_it_is_the_outlier(train, monkeypatch):
    def far_off_at_worker_0(kind, method, values_of):
        original = getattr(kind, method)

        def spoiled(self, *arguments):
            if self._bus.worker == 0:
                values_of(self, *arguments)[:] += 1000
            return original(self, *arguments)

        monkeypatch.setattr(kind, method, spoiled)

    def initialised(replicas, roster):
        is_due = bool(replicas._initial)
        return replicas._learner.parameters(replicas._sections["classifier.shift"] if is_due else (0, 0))

    far_off_at_worker_0(Replicas, "align_initialised", initialised)
    far_off_at_worker_0(Replicas, "compare_final", lambda replicas, *_: replicas._learner.parameters((0, 9)))
    far_off_at_worker_0(CustomBuffers, "post", lambda buffers, step, own: own)
    models, warnings = train(GRADIENTS, at=1, has_codebook=True)
    assert_one_model(models)
    assert all(models[0][f"classifier.{name}"].abs().max() < 10 for name in ("shift", "linear.weight"))
    assert_one_workers_codebook(models[0], warnings)
    assert "the final weights of worker 0 differ from those of worker" in warnings


@pytest.mark.slow
def test_replicas_that_differ_by_rounding_are_left_alone(train, monkeypatch):
    compare = Replicas.compare_final

    def rounding(self, *arguments):
        self._learner.parameters((0, self._learner.size))[:] *= 1 + 1e-5 * self._bus.worker
        return compare(self, *arguments)

    monkeypatch.setattr(Replicas, "compare_final", rounding)
    models, warnings = train(GRADIENTS)
    assert not warnings and len({float(one["classifier.linear.bias"]) for one in models}) == 3


@pytest.mark.slow
def test_the_final_codebook_of_a_stream_is_one_workers(train):
    models, warnings = train({"name": "streaming_diloco", "local_steps": 2, "route": "all_reduce"}, has_codebook=True)
    assert_one_model(models)
    assert_one_workers_codebook(models[0], warnings)


@pytest.mark.costly
def test_a_mode_that_averages_buffers_in_each_round_names_the_codebook(train):
    _, warnings = train({"name": "federated", "local_steps": 1}, has_codebook=True)
    assert "classifier.codebook" in warnings and "classifier.frozen" in warnings


@pytest.mark.parametrize("shape", [(32, 2), (2, 32), (1, 512, 64), (128, 4096), (16, 1), (4, 2), (64,)])
def test_codebooks_and_queues_are_unrelated_unless_they_began_alike(shape):
    one, other = 3 + np.random.default_rng(0).normal(size=(2, *shape))
    assert are_unrelated(one, other) and not are_unrelated(one, one + 0.05 * other)


def test_restarted_codes_are_unrelated_but_noisy_statistics_are_not():
    one, other = np.random.default_rng(0).normal(size=(2, 500, 32))
    assert are_unrelated(one, np.concatenate([one[:400], other[400:]]))
    assert not are_unrelated(np.cov(one.T), np.cov(other.T))
    classes = np.arange(500)[:, None]
    assert not are_unrelated(one * (classes < 300), one * (classes > 200))
    assert not are_unrelated(one * 0, one * 0)


def test_a_sketch_shows_one_changed_row_but_not_the_rounding_of_a_million_steps():
    weights, noise = np.random.default_rng(0).normal(size=(2, 2**20)).astype(np.float32)
    assert is_close(sketch_of(weights * (1 + 1e-4 * noise)), sketch_of(weights))
    assert not is_close(sketch_of(np.concatenate([weights[:-64], noise[:64]])), sketch_of(weights))
