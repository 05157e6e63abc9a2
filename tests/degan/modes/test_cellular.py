"""Cellular coevolution against its oracles: plain training, neighbours, equal runs, deaths, bad neighbours."""

import itertools
import threading

import numpy as np
import pytest
import torch

from degan.assemble import program_of
from degan.core.runtime.graph.offers import OFFER
from degan.core.runtime.rivals import Rivals
from degan.core.runtime.training import Training
from degan.errors import UsageError
from degan.features.cellular.coevolution.population import ROLES
from degan.features.cellular.population_trainer import PopulationGan
from degan.features.cellular.runner import grid_of
from degan.modes.cellular import Cellular
from tests.support.algorithms import experiment_of
from tests.support.averages import redis_bus
from tests.support.cells import BATCH, Grid, Stream, experiment, new_pair
from tests.support.fleets import close, in_threads
from tests.support.plain_gans import PlainGan
from tests.support.tiers import at_release

RUNS = itertools.count()
LARGE = {"name": "mlp", "latent": 4, "hidden": 120}
# Without chance in the selection, and without a choice at its end.
PLAIN = {"selection": "none", "replacement": "comma", "mutation_probability": 0, "alike": True}


# --- one cell ----------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("skip, steps_of_d", [(0, 20), (1, 10)])
def test_a_lone_cell_without_chance_is_plain_training(skip, steps_of_d):
    settings = experiment(1, batches=10, skip=skip, **PLAIN)
    grid, plain, stream = Grid(settings), PlainGan(settings, (2,), 0), Stream(0)
    found = grid.run(2)
    for batch in range(20):
        real = stream().samples
        plain.learn_g(plain.g_loss(plain.fakes(BATCH)))
        if batch % 10 % (skip + 1) == 0:
            plain.learn_d(real, plain.fakes(BATCH))
    assert plain.d_adam.steps == steps_of_d and plain.g_adam.steps == 20
    assert np.allclose(found[0], plain.weights().numpy(), atol=1e-6)
    pair = grid.pairs[0]
    assert pair.state()[1]["discriminator"] == steps_of_d
    assert (pair.state(["ema"])[0]["ema"] == pair.state(["generator"])[0]["generator"]).all()


def test_mutated_learning_rates_reach_the_optimiser():
    """In the released code they never do after the first step."""
    rates = {}
    for alpha in (0.0, 5.0):
        grid = Grid(experiment(1, **PLAIN | {"mutation_probability": 1.0}, mutation_alpha=alpha))
        moved = []
        original = grid.pairs[0].set_rate

        def note(network, rate, original=original, moved=moved):
            moved.append(rate)
            original(network, rate)

        grid.pairs[0].set_rate = note
        rates[alpha] = grid.run(2)[0], moved
    assert len(set(rates[0.0][1])) == 1 and len(set(rates[5.0][1])) > 5
    assert not np.allclose(rates[0.0][0], rates[5.0][0], atol=1e-4)


def undecided(generators, discriminators, latents, real, loss):
    """Losses by which all are alike."""
    return np.ones((len(generators), len(discriminators))), np.ones((len(discriminators), len(generators)))


def test_of_equally_fit_individuals_the_old_one_stays_and_a_lone_cell_has_its_tournament():
    grid = Grid(experiment(1, tournament=2))
    grid.modes[0].driver.gan.losses = undecided
    first = None

    def before(worker, step):
        nonlocal first
        if step == 1:
            first = grid.weights()[0]

    grid.before = before
    assert (grid.run(2)[0] == first).all()
    assert any("mode.tournament: 2" in line for line in grid.lines[0])


@pytest.mark.slow
@pytest.mark.parametrize("order", ["alternating", "parallel"])
def test_mutation_keeps_only_what_lowers_the_loss(order):
    """Against a judge that stands still a generator gets better with each batch, or stays."""
    training = {"kind": "mutation", "sigma": 0.1, "order": order}
    grid = Grid(experiment(1, **PLAIN | {"batches": 40}, training=training))
    gan = grid.modes[0].driver.gan
    original, noted = gan.loss, []

    def loss_of(network, real, latents, rival, loss):
        noted.append((network, original(network, real, latents, rival, loss)))
        return noted[-1][1]

    gan.loss = loss_of
    first = grid.weights()[0]
    assert (grid.run(1)[0] != first).any()
    tried = [found for network, found in noted if network == "generator"]
    assert len(noted) == 160 and sum(after < before for before, after in zip(tried[::2], tried[1::2], strict=True)) > 5


@pytest.mark.costly
def test_an_estimated_gradient_is_that_of_backpropagation():
    small = {"model": {"name": "mlp", "latent": 4, "hidden": 4}}
    settings = experiment(1, small, **PLAIN, training={"kind": "es", "sigma": 1e-3, "pairs": 500})
    pair, applied = new_pair(settings, 0), []
    pair.apply = lambda section, gradient: applied.append(gradient)
    bench = PopulationGan(settings, Training(settings, pair, print), 0)
    real, random = Stream(0)(), np.random.default_rng(0)
    for role in ROLES:
        loss = bench.advance(real, {role: None}, "non_saturating", random)[role]
        found = applied.pop()
        exact = np.mean([Rivals(pair).duel(role, real, None, "non_saturating")[0] for _ in range(200)], axis=0)
        cosine = found @ exact / np.linalg.norm(found) / np.linalg.norm(exact)
        assert cosine > 0.8 and 0 < loss < 3


class Mine(Cellular):
    """Counts the batches that a cell has trained on."""

    def start(self):
        super().start()
        self.drawn = 0

    def loss_of_batch(self):
        self.drawn += 1
        return "least_squares"


@pytest.mark.slow
def test_a_person_changes_a_line_of_the_algorithm():
    more = {"classifier": None, "model": {"name": "mlp", "latent": 4, "hidden": 12}, "data": {"name": "gaussian-ring"}}
    settings = experiment_of(Mine, 2, more, batches=3, fitness_samples=16, slack=0)
    assert program_of(settings).rehearse(new_pair(settings, 0)).is_offered
    grid = Grid(settings)
    grid.run(2)
    assert all(mode.state()[0]["own.drawn"] == 6 for mode in grid.modes)


# --- a grid ------------------------------------------------------------------------------------


def test_the_neighbours_are_at_the_sides_of_a_cell():
    assert grid_of(experiment(9)).neighbours(1) == (0, 2, 4, 7)
    assert grid_of(experiment(9, neighbourhood="moore")).neighbours(1) == (0, 2, 3, 4, 5, 6, 7, 8)
    assert grid_of(experiment(9, neighbourhood="ring", radius=2)).neighbours(1) == (0, 2, 3, 8)
    assert grid_of(experiment(4)).neighbours(0) == (1, 2), "the two ways around a small grid lead to the same cell"
    assert grid_of(experiment(12, grid=[4, 3])).neighbours(5) == (1, 4, 6, 9)
    assert grid_of(experiment(16, radius=2)).degree(0) == 10


@pytest.mark.costly
@pytest.mark.parametrize(
    "mode",
    [
        at_release({}),
        {"training": {"kind": "es", "pairs": 2}},
        at_release({"population": 2, "replacement": "plus", "opponents": "neighbourhood", "neighbourhood": "moore"}),
        {"moments": "travel", "replacement": "comma", "fitness": "worst"},
        at_release({"codec": "int8", "mustangs": "batch"}),
    ],
    ids=str,
)
def test_without_slack_runs_on_memory_and_over_a_real_redis_are_equal_to_the_bit(redis_url, mode):
    settings, run = experiment(4, **mode), f"cells-{next(RUNS)}"
    graph = grid_of(settings)
    one = Grid(settings).run(4)
    other = Grid(settings, lambda worker: redis_bus(run, [redis_url] * 4, graph, worker)).run(4)
    assert (one == other).all()
    assert len({row.tobytes() for row in one}) == 4, "the cells differ"


@pytest.mark.slow
def test_a_cell_takes_over_a_neighbours_gan_that_is_fitter():
    """All but cell 0 begin with a discriminator of zeros, which no training with tiny rates makes fit."""
    still = {"generator_lr": 1e-12, "discriminator_lr": 1e-12}
    grid = Grid(experiment(3, neighbourhood="ring", replacement="comma", tournament=9, more={"optimiser": still}))
    found = grid.run(3)
    border = grid.pairs[0].generator.size
    assert np.allclose(found[:, :border], found[0, :border], atol=1e-6), "one generator wins everywhere"
    assert np.allclose(found[:, border:], found[0, border:], atol=1e-6)


@pytest.mark.slow
def test_an_individual_travels_once_and_only_when_it_has_changed():
    grid = Grid(experiment(4, more={"model": LARGE}))
    for mode in grid.modes:
        mode.driver.gan.losses = undecided
    grid.run(5)
    values = grid.pairs[0].size
    for mode in grid.modes:
        stats = mode.stats()
        # Nobody had a better child, so each of the two neighbours was read in the first generation alone.
        assert 2 * 4 * values <= stats["received_bytes"] < 2.2 * 4 * values
        assert 2 * 4 * values <= stats["sent_bytes"] < 2.2 * 4 * values
        assert all(given["states"] == 5 for given in stats["neighbours"].values())


@pytest.mark.slow
def test_without_a_neighbourhood_nothing_travels_but_the_census():
    grid = Grid(experiment(4, neighbourhood="none", more={"model": LARGE}))
    grid.run(3)
    assert all(mode.stats()["received_bytes"] < 0.2 * 4 * grid.pairs[0].size for mode in grid.modes)


# --- ends and returns --------------------------------------------------------------------------


@pytest.mark.costly
def test_a_resumed_grid_goes_on_as_if_nothing_had_happened():
    settings = experiment(4, population=2, replacement="plus")
    whole = Grid(settings).run(5)
    first = Grid(settings)
    try:
        in_threads([lambda w=w: first.live(w, 3) for w in range(4)])
        saved = [
            (pair.state(), pair.random_state(), mode.state())
            for pair, mode in zip(first.pairs, first.modes, strict=True)
        ]
    finally:
        close(first.modes)
    second = Grid(settings)
    try:

        def resume(worker):
            state, random_state, of_mode = saved[worker]

            def load(step):
                second.pairs[worker].load(*state)
                second.pairs[worker].load_random_state(random_state)
                second.streams[worker].position = first.streams[worker].position
                return of_mode

            second.live(worker, 5, (3, load))
            second.modes[worker].finish()

        in_threads([lambda w=w: resume(w) for w in range(4)])
        assert (second.weights() == whole).all()
    finally:
        close(second.modes)


@pytest.mark.costly
def test_a_dead_cell_leaves_its_individuals_and_the_others_end():
    settings = experiment(9, slack=None, more={"bus": {"lease_s": 4.0, "finish_timeout_s": 5}})
    grid, gone = Grid(settings), threading.Event()
    try:

        def live(worker):
            if worker == 4:
                grid.live(worker, 2)
                grid.modes[4].bus.release_lease = lambda: None
                grid.modes[4].close()
                gone.set()
                return
            grid.live(worker, 2)
            gone.wait(20)
            for step in range(3, 7):
                grid.modes[worker].step(step, grid.streams[worker], False)
            grid.modes[worker].finish()

        in_threads([lambda w=w: live(w) for w in range(9)])
        assert np.isfinite(grid.weights()).all()
    finally:
        close([mode for worker, mode in enumerate(grid.modes) if worker != 4])


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("poison", ["census", "not finite", "huge"])
def test_no_neighbour_can_stop_a_cell(poison):
    settings = experiment(4, replacement="comma", tournament=1)
    grid = Grid(settings)
    bad, cell = grid.modes[3], grid.modes[3].driver.algorithm

    def post_numbers(round, vectors):
        rows = np.random.default_rng(round).normal(size=vectors[OFFER].size).astype(np.float32) * 1e9
        rows[round % 4] = (np.nan, np.inf, -1.0, 0.5)[round % 4]
        original(round, {OFFER: rows})

    def step():
        for found in cell.gan.own.values():
            worse = {
                name: np.full_like(v, np.nan if poison == "not finite" else 1e30)
                for name, v in found[0].vectors.items()
            }
            found[0] = type(found[0])(worse, 1e-4, found[0].origin._replace(generation=cell.t), found[0].parent)
        cell.meet()

    def before(worker, step):
        nonlocal original
        if worker == 3 and step == 1 and poison == "census":
            original, bad.meeting.pattern.post = bad.meeting.pattern.post, post_numbers

    if poison != "census":
        cell.step = step
    original, grid.before = None, before
    found = grid.run(8)[:3]
    assert np.isfinite(found).all()
    dropped = [mode.stats()["dropped"] for mode in grid.modes[:3]]
    assert poison == "huge" or all(dropped[worker] for worker in grid.graph.neighbours(3))


# --- settings ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "wrong, words",
    [
        ({"grid": [2, 2]}, "mode.grid: 2 x 2"),
        ({"population": 0}, "mode.population"),
        ({"moments": "travel", "codec": "int8"}, "mode.codec: int8"),
        ({"more": {"regularisation": {"weight_clip": 0.01}}}, "regularisation.weight_clip"),
        ({"mustangs": "batch", "more": {"loss": "wasserstein_gp"}}, "mode.mustangs: draws"),
    ],
    ids=str,
)
def test_settings_that_do_not_fit_are_one_line(wrong, words):
    with pytest.raises(UsageError, match=words.replace("(", r"\(")):
        experiment(3, **wrong)


def test_the_critics_weights_are_clipped():
    more = {"loss": "wasserstein_gp", "regularisation": {"weight_clip": 0.01, "gradient_penalty": 0}}
    grid = Grid(experiment(1, **PLAIN, more=more))
    found = grid.run(1)[0]
    assert np.abs(found[grid.pairs[0].generator.size :]).max() == np.float32(0.01)
    assert torch.is_tensor(new_pair(grid.settings, 0).discriminator.values)
