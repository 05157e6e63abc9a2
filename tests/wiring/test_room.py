"""`peers` and `bus.max_workers`: what is tuned or divided follows the first, and whom a worker expects the second."""

import numpy as np
import pytest

import degan.settings
from degan.assemble import build_setup
from degan.core.runtime.checkpoint_lag import least_kept_behind
from degan.core.runtime.peer_runner import watches_health
from degan.core.runtime.validation_board import choose
from degan.settings import dotted, fitting, recipes, resuming
from degan.storage.runs.choice import BestRoundChoice, ValidationScore
from degan.storage.runs.model_names import trains_alone
from tests.wiring.small import IMAGES, settings_of

ROOM = {"bus.max_workers": 20}
GAN = {"model": {"name": "mlp", "latent": 2, "hidden": 2}, "mode.name": "partial_exchange"}


def of_recipe(kind: str, exchange: str, workers: int, more: dict):
    values = {"recipe": kind, "recipe_exchange": exchange, "recipe_steps": 100, "peers": workers}
    values |= {"model.name": recipes.MODELS[kind], "mode.name": "partial_exchange"}
    return degan.settings.build(dotted.with_values({"name": "a", "data": {"name": "digits"}}, values | more))


def for_workers(tables: dict, workers: int) -> dict:
    return [table for count, table in sorted(tables.items()) if count <= workers][-1]


@pytest.mark.parametrize("kind", recipes.MODELS)
def test_room_changes_no_value_of_a_recipe(kind):
    for exchange in recipes.EXCHANGES:
        fixed, with_room = (of_recipe(kind, exchange, 2, room) for room in ({}, ROOM))
        assert fitting.fitted_values(with_room) == fitting.fitted_values(fixed), exchange


@pytest.mark.parametrize("workers", [1, 2, 3, 5])
def test_with_room_a_recipe_has_its_exchange_and_the_rates_of_the_planned_workers(workers):
    expected = recipes.EXCHANGES["update_parts"] | recipes.BY_STEP["photos"]
    expected |= for_workers(recipes.SOAP_RATES, workers)
    if workers > 1:
        expected |= recipes.SOAP_DECAY
    blocks = dotted.blocks_of(of_recipe("photos", "update_parts", workers, ROOM))
    del expected["keep_local"]
    assert {key: dotted.value_of(blocks, key) for key in expected} == expected

    lookahead = of_recipe("photos", "gradient_parts", workers, ROOM).mode.lookahead_scale
    assert lookahead == pytest.approx(workers**-0.5, abs=0.01)


def test_the_planned_workers_divide_all_data_and_a_newcomer_repeats_a_shard(tmp_path):
    fixed, with_room = (settings_of(tmp_path, GAN | room) for room in ({}, ROOM))
    expected = build_setup(fixed, 1)
    assert 2 * expected.samples == IMAGES
    for worker in (1, 5):
        setup = build_setup(with_room, worker)
        assert setup.samples == expected.samples
        np.testing.assert_equal(setup.parts, expected.parts)


def test_own_data_is_whole_and_no_other_worker_can_take_it_over(tmp_path):
    setup = build_setup(settings_of(tmp_path, GAN | ROOM | {"data.split": {"kind": "own"}}), 1)
    assert setup.samples == IMAGES and not setup.parts


@pytest.mark.parametrize(("workers", "best"), [(2, 2), (3, 1)])
def test_room_does_not_make_a_removed_worker_an_absent_one(tmp_path, workers, best):
    """The second round has the better mean, but only because it lacks worker 2."""
    settings, choice = settings_of(tmp_path, GAN | ROOM | {"peers": workers}), BestRoundChoice(better="lower")
    for step, values in enumerate([(30, 30, 40), (29, 35)], 1):
        choice = choose(settings, step, choice, [ValidationScore(*score, 9) for score in enumerate(values)])
    assert choice.best == best


@pytest.mark.parametrize("question", [watches_health, least_kept_behind, trains_alone, recipes.has_exchange])
def test_a_lone_worker_with_room_expects_peers(question):
    teams = (1, {}), (1, ROOM), (2, {})
    alone, with_room, with_peer = (question(of_recipe("drawings", "gradient_parts", *team)) for team in teams)
    assert with_room == with_peer != alone


def test_a_newcomer_may_lead(tmp_path):
    settings = settings_of(tmp_path, GAN | ROOM | {"mode.name": "federated"})
    assert resuming.leaders_of(settings) == list(range(ROOM["bus.max_workers"]))
