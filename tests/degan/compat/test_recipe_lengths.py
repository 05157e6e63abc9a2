"""Version 3 of the recipes keeps the values of its release, and warns of a run that outlasts them."""

import re
from unittest import mock

import pytest

import config
from degan.compat import recipe_lengths
from degan.settings import fitting
from launch.local.plan import check_same_settings, load_experiment
from launch.local.run import log_start
from tests.degan.compat.test_recipe_search import store
from tests.degan.settings import test_recipes
from tests.degan.settings.test_recipes import RAW


def write(folder, kind="photos"):
    file = test_recipes.write(folder, kind)
    file.write_text(file.read_text().replace("recipe_version: 4", "recipe_version: 3"))
    return file


@pytest.mark.parametrize("kind", ["photos", "drawings"])
def test_nothing_follows_the_steps(tmp_path, kind):
    settings = config.load(write(tmp_path, kind))
    optimiser, regularisation = settings.optimiser, settings.regularisation
    assert (optimiser.decay_after, optimiser.ema_ramp, optimiser.ema_decay, optimiser.refresh_delay) == (0, 0, 0.99, 0)
    assert not regularisation.augment and not regularisation.reconstruction_fades_after


def test_a_run_keeps_its_version_when_a_new_file_resumes_it(tmp_path):
    stored = config.load(write(tmp_path))
    run = store(tmp_path / "run", stored)
    resumed = load_experiment(str(test_recipes.write(tmp_path)), None, [], None, True, str(run))
    check_same_settings(stored, resumed, run)
    assert resumed.recipe_version == 3 and fitting.fitted_values(resumed) == fitting.fitted_values(stored)


@pytest.mark.parametrize(
    ("overrides", "rates"),
    [
        (["recipe_steps=2999"], (0.0025, 0.0018)),
        (["recipe_steps=null"], (0.0025, 0.0018)),
        (["recipe_steps=3000"], (0.00125, 0.0009)),
        (["recipe_steps=12000", "peers=2"], (0.00048, 0.00042)),
        (["recipe_steps=1000000", "peers=1"], (0.0002, 0.00022)),
        (["recipe_steps=12000", "optimiser.generator_lr=0.004"], (0.004, 0.00054)),
        (["recipe_steps=12000", RAW], (0.0011, 0.0018)),
    ],
)
def test_a_longer_plan_lowers_the_rates_of_soap_but_not_the_users(tmp_path, overrides, rates):
    optimiser = config.load(write(tmp_path), overrides).optimiser
    assert (optimiser.generator_lr, optimiser.discriminator_lr, optimiser.lr_scale) == (*rates, 1)


@pytest.mark.parametrize(
    ("overrides", "gain"),
    [
        (["recipe_steps=2999"], 10),
        (["recipe_steps=null"], 10),
        (["recipe_steps=3000"], 1),
        (["recipe_steps=3000", RAW], 1),
        (["recipe_steps=3000", "mode.name=federated"], 1),
        (["recipe_steps=3000", "model.class_gain=4"], 4),
        (["recipe_steps=1000", "conditional=false", "run.metrics=[]"], 1),
    ],
)
def test_only_a_short_plan_speeds_up_the_class_gains(tmp_path, overrides, gain):
    assert config.load(write(tmp_path), overrides).model.class_gain == gain


GAIN, RATES = ["model.class_gain"], ["optimiser.discriminator_lr", "optimiser.generator_lr"]


@pytest.mark.parametrize(
    ("overrides", "unfit"),
    [
        ([], []),
        (["run.minutes=15"], []),
        (["run.minutes=17"], RATES),
        (["run.steps=30000"], RATES),
        (["run.steps=30000", "run.minutes=15"], []),
        (["run.steps=3000", "recipe_steps=null", "recipe_minutes=null"], GAIN + RATES),
        # A pass of 2 s has 21 steps.
        (["run.steps=400", "mode.local_time_s=2"], []),
        (["run.steps=500", "mode.local_time_s=2"], RATES),
        (["run.steps=30000", "optimiser.generator_lr=0.004"], RATES[:1]),
        (["run.steps=30000", RAW], RATES),
        (["run.steps=2999", RAW], []),
        (["run.steps=30000", "optimiser.algorithm=adam"], RATES),
        (["run.steps=30000", RAW, "recipe_steps=1000"], GAIN + RATES),
        (["run.steps=30000", RAW, "recipe_steps=1000", "model.class_gain=10"], RATES),
        (["run.steps=10"], []),
    ],
)
def test_a_run_that_outlasts_its_plan_is_told_which_values_do_not_fit(tmp_path, overrides, unfit):
    warning = recipe_lengths.length_warning(config.load(write(tmp_path), overrides))
    assert re.findall(r"([\w.]+) is \S+ instead", warning or "") == unfit


@pytest.mark.parametrize("longer", [["run.minutes=60"], ["recipe_minutes=60", "recipe_steps=30000"]])
def test_an_extended_run_keeps_its_values_and_is_warned_at_its_start(tmp_path, longer):
    file = write(tmp_path)
    short = config.load(file, ["recipe_steps=1000"])
    run = store(tmp_path / "run", short)
    resumed = load_experiment(str(file), None, longer, None, True, str(run))
    assert (resumed.optimiser, resumed.model.class_gain) == (short.optimiser, 10)
    log = mock.Mock()
    log_start(log, resumed, True, run)
    (warning,) = log.warn.call_args.args
    assert "model.class_gain is 10 instead of 1" in warning and "degan new" in warning
