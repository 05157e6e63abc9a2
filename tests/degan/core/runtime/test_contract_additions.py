"""Layers, sample counts, rates, degrees, second gradients and integer vectors, with real workers and simulated ones."""

import numpy as np
import pytest

import degan.settings
from degan import user_code
from degan.errors import UsageError
from degan.utils.integer_vectors import pack_integers, unpack_integers
from tests.degan.features.arena.test_world import assert_equal_bits, experiment, simulated
from tests.golden.runs import live
from tests.support import ends

# Each algorithm fails its run where a value is wrong. A rehearsal has nobody else, and no real networks.
CODE = """
import math
import numpy as np
from degan.algorithms import OnEnd, OnGraph, OnRounds, Rate

def numbers(worker):
    return {
        "wide": np.array([2**62 + worker, -1, 0x7FC00000, 2**24 + 1], np.int64),
        "narrow": np.arange(250, 255, dtype=np.uint8) - np.uint8(worker),
        "flags": np.array([True, worker == 1]),
    }

def check(found, worker):
    for name, expected in numbers(worker).items():
        assert found[name].dtype == expected.dtype and np.array_equal(found[name], expected), (name, found[name])

def check_all(received):
    for worker in received:
        check(received[worker], worker)
    assert received.sum("narrow")[0] == sum(250 - worker for worker in received)
    assert np.isclose(received.mean("narrow")[0], sum(w * (250 - one) for one, w in received.weights.items()))

class Exchanging(OnGraph):
    codec = "int8"
    share = {"kind": "topk"}

    def step(self):
        self.train()
        received = self.exchange(**numbers(self.worker), model=self.model)
        check_all(received)
        self.model = received.mean("model")

class Direct(OnGraph):
    codec = "bfloat16"

    def step(self):
        self.train()
        received = self.exchange(lambda reader: numbers(reader))
        for worker in received:
            check(received[worker], self.worker)

class Offering(OnGraph):
    codec = "float16"

    def step(self):
        self.train()
        check_all(self.offer(**numbers(self.worker)))

class Answering(OnRounds):
    codec = "float16"
    local_steps = 2

    def start(self):
        return {**numbers(0), "model": self.model}

    def answer(self, asked):
        check(asked, self.t - 1)
        return super().answer(asked) | numbers(self.worker)

    def merge(self, shared, answers):
        check_all(answers)
        return {**numbers(self.t), "model": answers.mean("model")}

class Asking(Answering):
    def ask(self, shared):
        check(shared, self.t - 1)
        return dict(shared)

class Giving(OnEnd):
    codec = "float16"

    def give(self):
        return super().give() | numbers(self.worker)

    def finish(self, given):
        check_all(given)
        super().finish(given)

class Knowing(OnGraph):
    graph = {"kind": "epidemic", "degree": 2}

    def start(self):
        self.held = self.samples

    def step(self):
        assert [layer.shape for layer in self.layers.values()] == [(8, 64), (8,), (10, 8), (10,)]
        assert all(name.startswith("classifier.") for name in self.layers)
        before, first = self.model, self.gradient()
        assert np.array_equal(self.gradient(same_batch=True), first)
        self.model = before + np.float32(0.1) * first
        second = self.gradient(same_batch=True)
        self.model = before
        self.apply(second)
        stepped, degrees = self.model, (self.in_degree, self.out_degree)
        received = self.exchange(model=stepped, held=np.array([self.held]))
        if degrees != (1, 1):
            assert degrees == (len(received) - 1, 2) and self.held > 1
            assert not np.array_equal(first, second)
            np.testing.assert_allclose(stepped, before - self.lr * second, atol=1e-6)
            assert math.isclose(self.lr, 0.1 * self.lr_share)
        model = received.mean("model")
        model[list(self.layers.values())[-1].part] += received.mean("held") / 1000
        self.model = model

class Earlier(OnGraph):
    lr: Rate = 0.5

    def start(self):
        self.samples, self.layers, self.out_degree = 3, 4, 5

    def step(self):
        assert (self.lr, self.samples, self.layers, self.out_degree) == (0.5, 3, 4, 5)
        self.exchange(model=self.model)

class TooSoon(OnGraph):
    def step(self):
        self.gradient(same_batch=True)
"""


@pytest.fixture
def settings_of(tmp_path):
    file, code = tmp_path / "experiment.yaml", tmp_path / "mine.py"
    file.write_text(degan.settings.dump(experiment({"name": "local"}, steps=4)))
    code.write_text(CODE)
    user_code.use(str(code))
    sgd = ["optimiser.algorithm=sgd", "optimiser.lr=0.1"]
    yield lambda name, *more: degan.settings.load(file, [f"mode.name={name}", *sgd, *more], code=str(code))
    user_code.give({})


@pytest.mark.slow
@pytest.mark.costly(in_ci=4)
@pytest.mark.parametrize(
    "name", ["exchanging", "direct", "offering", "answering", "asking", "giving", "knowing", "earlier"]
)
def test_real_and_simulated_workers_get_the_same_right_values(settings_of, tmp_path, name):
    settings = settings_of(name)
    (ends.live if name == "giving" else live)(settings, tmp_path / "run")
    assert_equal_bits(simulated(settings), tmp_path / "run")


@pytest.mark.slow
def test_integers_take_their_own_bytes(settings_of):
    """39 bytes are 42 in threes, from each of the three neighbours in each of the four steps."""
    assert simulated(settings_of("direct")).moments()[-1].work.received_bytes == 4 * 3 * 42


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("words", "said"),
    [(["direct", "mode.noise={kind: gaussian, std: 1}"], "mode.noise"), (["too_soon"], "no batch yet")]
    + [(["exchanging", "mode.share.kind=full", "mode.noise={kind: gaussian, std: 1}"], "integers wide")],
)
def test_what_cannot_work_is_refused(settings_of, words, said):
    with pytest.raises(UsageError, match=said):
        simulated(settings_of(*words))


@pytest.mark.parametrize("dtype", ["int8", "uint16", ">i4", "uint64"])
@pytest.mark.parametrize("size", [1, 2, 3, 100])
def test_any_integers_have_a_small_finite_carrier(dtype, size):
    vector = np.frombuffer(np.random.default_rng(size).bytes(16 * size), dtype)[: 2 * size : 2]
    (carrier,) = pack_integers({"a:b": vector}).values()
    assert carrier.dtype == np.float32 and ((carrier > 0) & (carrier < 1e-8)).all()
    assert unpack_integers(pack_integers({"a:b": vector}))["a:b"].tolist() == vector.tolist()
