"""The arrays of an algorithm: writes into the model, who owns a buffer, state after a resume, negative variances."""

import enum

import numpy as np
import pytest
import torch
from safetensors.torch import load, save

from degan.algorithms import Algorithm, OnRounds
from degan.assemble import program_of
from degan.core.runtime.training import Training
from degan.errors import UsageError
from degan.library.fedprox import FedProx
from degan.modes.partial_exchange import PartialExchange
from tests.degan.library.teams import Team, settings_of
from tests.support.algorithms import experiment_of
from tests.support.classifiers import KINDS, experiment, new_classifier, stream

BATCH_NORM = {"classifier": KINDS["resnet-batch"]}


def driver_of(settings, log=print):
    return program_of(settings).driver(0, Training(settings, new_classifier(settings), log))


class Idle(Algorithm):
    def step(self):
        pass


@pytest.fixture
def one():
    """An algorithm whose model is all ones."""
    algorithm = driver_of(experiment_of(Idle)).algorithm
    algorithm.model = np.ones_like(algorithm.model)
    return algorithm


def test_a_statement_that_writes_into_the_model_changes_the_networks(one):
    one.model[0] = 2
    one.model[1:3] *= 3
    one.model[one.trained][3:4] = one.model[:1] + 2
    one.model[one.model == 3] = 5
    one.network("classifier")[4] = 6
    one.model[5:7].fill(9)
    np.copyto(one.model[7:8], 7)
    np.clip(one.model, 0, 8, out=one.model)
    assert one.model[:9].tolist() == [2, 5, 5, 4, 6, 8, 8, 7, 1]


def test_the_other_spellings_of_a_write_change_the_networks(one):
    np.add(one.model[:1], 1, one.model[:1])
    np.multiply(3, one.model[1:2], out=(one.model[1:2],))
    np.clip(one.model[2:3], 4, 4, one.model[2:3])
    torch.from_numpy(one.model[3:4]).add_(4)
    torch.nn.init.constant_(torch.as_tensor(one.model)[4:5], 6)
    np.fill_diagonal(np.reshape(one.model[5:9], (2, 2)), np.nan)
    np.nan_to_num(one.model, copy=False, nan=7)
    assert one.model[:10].tolist() == [2, 3, 4, 5, 6, 7, 1, 1, 7, 1]


def doubled(vector):
    vector *= 2
    return vector


def test_a_helper_that_writes_into_the_model_changes_the_networks(one):
    def prune(vector, algorithm):
        kept = algorithm.model
        vector[:2] = kept[:2] - 1

    def both(first, second):
        first[6], second[7] = 7, 8

    prune(one.model, one)
    doubled(one.network("classifier")[2:3])
    assert all(doubled(one.model[3:4]).size for _ in range(2))
    exec("one.model[4] = 5", {"one": one})
    one.network(
        "classifier",
    )[5] = 6
    both(one.model, one.model)
    assert one.model[:9].tolist() == [0, 0, 2, 4, 5, 6, 7, 8, 1]


def test_a_copy_that_is_kept_returned_or_given_to_degan_is_no_write(one):
    def returned():
        return doubled(one.model)

    exec("def on_one_line(one): kept = one.model; kept[0] = 2", scope := {})
    scope["on_one_line"](one)
    returned().sum()
    for _ in range(2):
        kept = None
        kept = doubled(one.model)
    for _ in range(2):
        kept = doubled(one.model)
    del kept
    one._driver.exchanging(doubled(one.model)[:3]).__enter__()
    assert (one.model == 1).all()


@pytest.mark.slow
@pytest.mark.parametrize("writes", [False, True])
def test_a_statement_that_reads_and_then_trains_keeps_the_training(writes):
    def trained(vector, algorithm):
        algorithm.train()
        if writes:
            vector[0] = 7

    plain, driver = (driver_of(experiment_of(Idle, more=BATCH_NORM)) for _ in range(2))
    plain.begin(1, stream(0))
    plain.algorithm.train()
    expected = plain.algorithm.model
    expected[0] = 7 if writes else expected[0]
    driver.begin(1, stream(0))
    trained(driver.algorithm.model, driver.algorithm)
    assert np.array_equal(driver.algorithm.model, expected)


def test_an_answer_owns_its_memory_so_that_the_pool_takes_it_back():
    driver = driver_of(settings_of("fedavg"))
    assert driver.answer({"model": driver.algorithm.model})["model"].base is None


def test_a_write_is_logged_once_and_a_read_loads_nothing():
    lines = []
    driver = driver_of(experiment_of(Idle), lines.append)
    algorithm = driver.algorithm
    for _ in range(2):
        algorithm.model[0] = np.nan
    np.abs(algorithm.model * 2 - algorithm.model).max()
    assert driver.training.loads == 1 and len(lines) == 1 and lines[0].startswith("test_arrays.py, line ")


def test_a_copy_of_the_model_is_the_authors(one):
    kept = one.model
    kept[0] = 2
    kept[1:] = one.model[1:] * 3
    scratch = np.negative(kept, out=one.model)
    assert scratch[0] == -2
    del kept, scratch
    assert (one.model == 1).all()


def keeps_its_gradients(settings):
    """Whether the gradients that an algorithm has read are still the same after the next one."""
    driver, read = driver_of(settings), []
    driver.begin(1, stream(0))
    driver.algorithm.train(lambda gradient, weights, part: read.extend([gradient, weights]) or gradient)
    read.append(driver.algorithm.gradient())
    before = [array.copy() for array in read]
    driver.algorithm.train()
    return [np.array_equal(*pair) for pair in zip(read, before, strict=True)]


class Hasty(Idle, zero_copy=True):
    pass


class Derived(PartialExchange):
    pass


@pytest.mark.slow
def test_the_class_decides_about_copies_and_not_its_folder():
    assert keeps_its_gradients(settings_of("dpsgd")) == keeps_its_gradients(experiment_of(Idle)) == [True] * 3
    assert keeps_its_gradients(experiment_of(Hasty)) == [False] * 3
    # This network's memory has padding, so its weights are read as a copy.
    assert keeps_its_gradients(experiment()) == [False, True, False]
    assert keeps_its_gradients(experiment_of(Derived)) == [True] * 3


@pytest.mark.slow
def test_an_algorithm_of_the_library_may_change_what_it_is_asked(monkeypatch):
    def answer(self, asked):
        self.model = asked["model"]
        self.train()
        asked["model"] -= self.model
        return {"change": asked["model"]}

    expected = Team(settings_of("fedavg", fraction=1.0, local_steps=1, steps=2)).run().weights
    settings = settings_of("fedprox", fraction=1.0, local_steps=1, steps=2)
    monkeypatch.setattr(FedProx, "answer", answer)
    monkeypatch.setattr(FedProx, "merge", lambda self, shared, got: {"model": shared["model"] - got.mean("change")})
    np.testing.assert_allclose(Team(settings).run().weights, expected, atol=1e-6)


# --- state ----------------------------------------------------------------------------------------


def resumed(driver, settings):
    """Another driver with the networks of this one, and with its state after a way through a file."""
    stored = load(save({name: torch.from_numpy(array) for name, array in driver.state().items()}))
    again = driver_of(settings)
    again.algorithm.model = driver.algorithm.model
    again.start({name: tensor.numpy() for name, tensor in stored.items()})
    return again.algorithm


class Phase(enum.IntEnum):
    EARLY = 0
    LATE = 1


class Keeping(Idle):
    def start(self):
        self.whole, self.array, self.phase, self.gone = 0, np.zeros(3), Phase.EARLY, 1
        self.part = self.array[1:]


VALUES = [
    *(True, 3, 0.1, float("nan"), -(2**80) - 1, 2**63, 1 + 2j),
    *(np.float32(0.1), np.float64(0.1), np.bool_(True), np.uint64(2**64 - 1), np.longdouble(1) / 3),
    *(np.array(0.5), np.array([0.5]), np.zeros((0, 3)), np.arange(3, dtype=">i4"), np.arange(3, dtype=np.complex64)),
    *(np.arange(6.0).reshape(2, 3).T, np.arange(6, dtype=np.uint16)[::-2], np.ma.masked_less(np.arange(3.0), 1)),
]


@pytest.mark.slow
@pytest.mark.parametrize("value", VALUES, ids=repr)
def test_state_is_exact_after_a_resume_whatever_start_has_put_there(value):
    settings = experiment_of(Keeping)
    driver = driver_of(settings)
    driver.start({})
    for name in ("whole", "array", "later"):
        setattr(driver.algorithm, name, value)
    again = resumed(driver, settings)
    for found in (again.whole, again.array, again.later):
        assert type(found) is type(value) and repr(found) == repr(value)
        assert np.asarray(found).flags.fnc == np.asarray(value).flags.fnc


def test_views_shared_arrays_enums_and_deletions_survive_a_resume():
    settings = experiment_of(Keeping)
    driver = driver_of(settings)
    driver.start({})
    before = driver.algorithm
    before.array += 2
    before.first = before.second = np.ones(2)
    before.phase = Phase.LATE
    del before.gone
    again = resumed(driver, settings)
    again.array += 1
    assert again.part.tolist() == [3, 3] and again.first is again.second
    assert again.phase is Phase.LATE and not hasattr(again, "gone")


def test_a_checkpoint_of_the_release_keeps_its_fractions():
    driver = driver_of(experiment_of(Keeping))
    driver.start({"own.whole": np.array([0.75]), "own.gone": np.array([4]), "own.array": np.ones(3)})
    found = driver.algorithm
    assert (repr(found.whole), repr(found.gone), found.array.tolist()) == ("0.75", "4", [1, 1, 1])


class Halving(Idle):
    def start(self):
        self.model = self.model / 2


def test_start_does_not_change_the_networks_of_a_checkpoint():
    settings = experiment_of(Halving)
    driver = driver_of(settings)
    first = driver.algorithm.model
    driver.start({})
    assert np.array_equal(resumed(driver, settings).model, first / 2)


# --- running variances ----------------------------------------------------------------------------


class Overshooting(Algorithm):
    def step(self):
        before = self.model
        self.train()
        self.model = before + 30 * (self.model - before)


class OvershootingLeader(OnRounds):
    local_steps = 1

    def merge(self, shared, answers):
        return {"model": shared["model"] + 30 * (answers.mean("model") - shared["model"])}


class Recovering(Algorithm):
    def step(self):
        self.model[self.trained.stop :] = -1 if self.t == 1 else 1


def test_a_variance_that_becomes_positive_again_is_only_logged():
    lines = []
    driver = driver_of(experiment_of(Recovering, more=BATCH_NORM | {"run": {"steps": 2}}), lines.append)
    for step in (1, 2):
        driver.step(step, stream(0))
        driver.training.end()
    assert sum("running_var" in line and "self.trained" in line for line in lines) == 1


@pytest.mark.slow
def test_a_negative_variance_in_the_result_stops_the_run_with_its_cause():
    driver = driver_of(experiment_of(Overshooting, more=BATCH_NORM | {"run": {"steps": 1}}))
    driver.step(1, stream(0))
    with pytest.raises(UsageError, match=r"running_var.*self\.trained"):
        driver.training.end()
    with pytest.raises(UsageError, match=r"running_var.*self\.trained"):
        Team(experiment_of(OvershootingLeader, workers=1, more=BATCH_NORM | {"run": {"steps": 1}})).run()


def test_a_negative_variance_of_a_peer_does_not_stop_a_built_in_algorithm():
    lines = []
    driver = driver_of(experiment("resnet-batch"), lines.append)
    for step in (1, 2):
        driver.algorithm.model[driver.algorithm.trained.stop :] = -1
        driver.step(step, stream(0))
    assert sum("running_var" in line for line in lines) == 1
