"""Overrides keep working on the file of `degan new`: the recipe gives way, and says so."""

import pytest

import degan.settings
from degan.planning.inputs import Options
from degan.planning.plan import plan
from degan.settings import dotted, fitting
from launch.new_text import experiment_text
from tests.degan.settings.test_recipes import store
from tests.support.plans import MACHINES, images


def new_file(folder):
    """The file of `degan new` for four workers and few photos, whose plan shares its discriminator."""
    data = {"name": "folder", "root": "images", "classes": ["a", "b"], "channels": 3}
    options = Options(name="a", data=data, workers=4, minutes=0.5)
    file = folder / "photos.yaml"
    file.write_text(experiment_text(plan(options, images(200, 32, "photos"), MACHINES["16 cores"]).blocks))
    return file


@pytest.mark.parametrize(
    ("exchange", "overrides", "conceded"),
    [
        ("update_parts", "mode.slack=null", {"mode.codec": "float16"}),
        ("update_parts", "mode.own=lookahead", {"mode.exchange": "gradients"}),
        ("update_parts", "mode.lookahead_scale=0.3", {"mode.exchange": "gradients"}),
        ("update_parts", "mode.reduce=sum", {"mode.exchange": "gradients"}),
        ("update_parts", "mode.codec=rank4", {"mode.exchange": "gradients", "mode.parts": 1}),
        ("update_parts", "mode.exchange=gradients peers=1", {"keep_local": ["discriminator"]}),
        ("update_parts", "mode.name=multi_discriminator mode.swap_every=2", {"mode.own_classes": False}),
        ("gradient_parts", "mode.slack=null", {"mode.own": "immediate"}),
        ("gradient_parts", "mode.local_time_s=2", {"mode.exchange": "parameters"}),
        ("gradient_parts", "mode.own=immediate mode.reduce=median", {"mode.exchange": "parameters"}),
        ("gradient_parts", "mode.own=delayed keep_local=[]", {"mode.updates": "simultaneous"}),
        ("gradient_parts", "discriminator_steps=2 keep_local=[]", {"mode.exchange": "parameters"}),
        ("shared_gradient_parts", "discriminator_steps=2", {"keep_local": ["discriminator"]}),
        ("shared_gradient_parts", "mode.own=delayed", {"keep_local": ["discriminator"]}),
        ("shared_gradient_parts", "mode.reduce=median", {}),
        ("shared_update_parts", "mode.exchange=parameters mode.own=immediate discriminator_steps=2", {}),
    ],
)
def test_a_concession_is_announced_and_equals_giving_its_values(tmp_path, caplog, exchange, overrides, conceded):
    file = new_file(tmp_path)
    file.write_text(file.read_text().replace("shared_update_parts", exchange))
    by_hand = degan.settings.load(file, [*overrides.split(), *dotted.assignments(conceded).split()])
    assert not caplog.text

    settings = degan.settings.load(file, overrides.split())
    assert degan.settings.agreed(settings) == degan.settings.agreed(by_hand)
    assert bool(caplog.text) == bool(conceded) and dotted.assignments(conceded) in caplog.text
    assert dotted.assignments(conceded).partition(" ")[0] in fitting.describe(settings)

    # Workers load the stored settings, and a sweep overrides those of a run.
    assert degan.settings.load(store(tmp_path / "run", settings), ["seed=2"]).mode == settings.mode
    assert (
        degan.settings.load(store(tmp_path / "plain", degan.settings.load(file)), overrides.split()).mode
        == settings.mode
    )


@pytest.mark.parametrize(
    ("overrides", "key"),
    [
        (["mode.exchange=parameters", "mode.reduce=sum"], "mode.reduce"),
        (["mode.exchange=parameters", "mode.own=delayed"], "mode.own"),
        (["mode.own=immediate"], "mode.own"),
        (["mode.own=immediate", "mode.updates=simultaneous"], "mode.own"),
        (["mode.local_time_s=2", "mode.reduce=sum"], "mode.reduce"),
        (["recipe=null", "mode.reduce=sum"], "mode.reduce"),
    ],
)
def test_an_option_for_gradients_in_an_exchange_of_weights_is_named(tmp_path, caplog, overrides, key):
    assert degan.settings.load(new_file(tmp_path), overrides).mode.exchange == "parameters"
    assert key in caplog.text and "mode.exchange" in caplog.text
