"""Versions 1 and 2 of the recipes: the user's values win, none is refused, and a stored run keeps its own."""

import contextlib
import json
import random

import pytest

import config
import degan.settings
from benchmarks import ROOT
from degan.compat import recipe_search
from degan.errors import SettingsError
from degan.settings import dotted, fitting, yaml_text
from degan.settings.loading import FILE, dump_for_sites, for_sites
from launch.local.plan import check_same_settings, load_experiment

RELEASED = ROOT / "tests" / "golden" / "recipes"
MODES = ("local", "federated", "gossip", "cellular", "multi_discriminator", "streaming_diloco", "mixture", "diloco")
# The choices of docs/modes/partial_exchange.md, and settings that conflict with a fitted value.
OVERRIDES = {
    "mode.exchange": ("gradients", "parameters"),
    "mode.own": ("immediate", "delayed", "lookahead"),
    "mode.updates": ("simultaneous", "alternating"),
    "mode.parts": (1, 5, "auto"),
    "mode.slack": (0, 2, "null"),
    "mode.codec": ("raw", "int8", "topk", "rank32"),
    "mode.reduce": ("sum", "median"),
    "mode.route": ("all_reduce",),
    "mode.local_time_s": (2,),
    "discriminator_steps": (2,),
    "regularisation.reconstruction": (0,),
    "peers": (1, 3, 8),
}


def write(folder, kind="drawings", has_classes=False, peers=2):
    blocks = yaml_text.parse((RELEASED / f"{'photos_1' if kind == 'photos' else kind}.yaml").read_text())
    file = folder / "mine.yaml"
    file.write_text(
        yaml_text.dump(dotted.with_values(blocks, {"conditional": has_classes, "peers": peers, "run.metrics": []}))
    )
    return file


def store(folder, settings):
    folder.mkdir()
    (folder / FILE).write_text(degan.settings.dump(settings))
    return folder


def rule(settings):
    return settings.optimiser.lr_scale, settings.mode.exchange, settings.mode.updates


@pytest.mark.slow
@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        ([], (6, "gradients", "alternating")),
        (["peers=1"], (3, "parameters", "alternating")),
        (["peers=8"], (12, "gradients", "alternating")),
        (["data.batch_size=64"], (12, "gradients", "alternating")),
        (["mode.codec=rank32"], (6, "gradients", "alternating")),
        (["optimiser.lr_scale=1"], (1, "gradients", "alternating")),
        (["mode.exchange=parameters"], (3, "parameters", "alternating")),
        (["mode.slack=null"], (3, "parameters", "alternating")),
        (["mode.updates=simultaneous"], (1, "parameters", "simultaneous")),
        (["mode.exchange=gradients", "mode.own=delayed"], (1, "gradients", "simultaneous")),
    ],
)
def test_the_fit_follows_the_overrides_of_a_file_and_of_a_stored_run(tmp_path, overrides, expected):
    file = write(tmp_path)
    run = store(tmp_path / "run", degan.settings.load(file))
    assert rule(degan.settings.load(file, overrides)) == rule(degan.settings.load(run, overrides)) == expected


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["drawings", "photos"])
@pytest.mark.parametrize("has_classes", [False, True])
def test_overrides_that_the_file_takes_without_its_recipe_are_taken_and_win(tmp_path, kind, has_classes):
    plain = yaml_text.parse(write(tmp_path, kind, has_classes).read_text())
    draw = random.Random(f"{kind} {has_classes}")
    cases = [{"mode.name": mode} for mode in MODES] + [{"model": {"name": "mlp"}}]
    for _ in range(40):
        keys = draw.sample(sorted(OVERRIDES), draw.randint(1, 4))
        cases.append({key: yaml_text.parse(str(draw.choice(OVERRIDES[key]))) for key in keys})

    taken = []
    for values in cases:
        with contextlib.suppress(SettingsError):
            degan.settings.build(dotted.with_values(plain, values | {"recipe": None}))
            taken.append(values)
    assert len(taken) > 25
    for values in taken:
        settings = degan.settings.build(dotted.with_values(plain, values))
        found = degan.settings.agreed(settings) | {"peers": settings.peers}
        assert all(found[key] == value for key, value in values.items() if key in found), values
        assert kind in fitting.describe(settings)
        assert settings.optimiser.lr_scale == 1 or "mode.name" not in values


def assert_trains_like(settings, bundled):
    expected = degan.settings.load(degan.settings.find_experiment(bundled))
    for name in ("model", "regularisation", "optimiser", "mode", "loss", "class_statistics", "keep_local"):
        assert getattr(settings, name) == getattr(expected, name)


def test_a_photo_file_of_0_4_0_keeps_its_fitted_values(tmp_path):
    old = ["model.fine_head=false", "model.self_modulation=false", "model.lean=false"]
    old += ["optimiser.generator_lr=0.003", "optimiser.discriminator_lr=0.002"]
    file = write(tmp_path, "photos", has_classes=True)
    assert_trains_like(degan.settings.load(file, old), "images")
    assert degan.settings.load(file, [*old, "data.split={kind: own}"]).model.pixel_head == 2


@pytest.mark.parametrize(
    ("override", "rate", "exchange", "is_local"),
    [
        ("peers=1", 1, "parameters", False),
        ("peers=4", 1.5, "gradients", False),
        ("data.split={kind: own}", 1, "parameters", True),
        ("peers={relay: 'rediss://a:1', seats: 4}", 1, "parameters", True),
    ],
)
def test_random_shards_of_photos_average_their_gradients_and_sites_keep_their_discriminators(
    tmp_path, override, rate, exchange, is_local
):
    settings = degan.settings.load(write(tmp_path, "photos", has_classes=True), [override])
    assert rule(settings) == (rate, exchange, "alternating") and bool(settings.keep_local) == is_local
    assert settings.regularisation.reconstruction == 7


def test_the_photo_recipe_is_the_measured_experiment_and_follows_the_size_and_the_split(tmp_path):
    file = write(tmp_path, "photos", has_classes=True, peers=1)
    assert_trains_like(degan.settings.load(file, ["model.lean=false"]), "detail")

    large = degan.settings.load(
        file, ["peers=2", "model.image_size=256", "model.width=32", "model.lean=false", "data.split={kind: own}"]
    ).model
    assert (large.scales, large.min_width, large.pixel_head) == (5, 32, 0)


@pytest.mark.parametrize(
    ("override", "fitted"),
    [
        ("peers=4", (True, "two_stages", 3)),
        ("mode.name=federated", (True, "two_stages", 3)),
        ("optimiser.schedule=cosine", (True, "cosine", 3)),
        ("model.image_size=64", (False, "late_linear", 3)),
        ("model.two_stages=false", (False, "late_linear", 4)),
        ("model.lean=false", (False, "late_linear", 4)),
        ("mode.name=multi_discriminator", (False, "late_linear", 4)),
    ],
)
def test_large_images_get_two_stages_only_in_a_lean_file_whose_mode_takes_them(override, fitted):
    settings = config.load("large", [override])
    assert (settings.has_two_stages, settings.optimiser.schedule, settings.model.scales) == fitted


def test_a_sweep_over_the_modes_fits_each_run(tmp_path):
    base = store(tmp_path / "sweep", degan.settings.load(write(tmp_path), ["mode.name=federated"], is_start=False))
    assert rule(degan.settings.load(base, ["mode.name=partial_exchange"])) == (6, "gradients", "alternating")


def test_a_value_that_the_user_gave_or_edited_stays_in_a_stored_run(tmp_path):
    given = store(tmp_path / "given", degan.settings.load(write(tmp_path), ["optimiser.lr_scale=6"]))
    edited = store(tmp_path / "edited", degan.settings.load(write(tmp_path)))
    (edited / FILE).write_text((edited / FILE).read_text().replace("lr_scale: 6.0", "lr_scale: 2.0"))
    assert [degan.settings.load(run, ["peers=8"]).optimiser.lr_scale for run in (given, edited)] == [6, 2]


def test_a_resumed_run_keeps_its_values(tmp_path, monkeypatch):
    file = write(tmp_path, has_classes=True)
    before = degan.settings.load(file)
    run = store(tmp_path / "run", before)
    assert rule(degan.settings.load(file, ["peers=8"], resumed=lambda name: run)) == rule(before)

    monkeypatch.setitem(recipe_search.RATES, "drawings", {16: {"optimiser.lr_scale": 5}})
    for source in (file, run):
        now = load_experiment(str(source), None, ["run.steps=9999"], None, True, str(run))
        check_same_settings(before, now, run)
    with pytest.raises(degan.UsageError, match="optimiser.lr_scale"):
        check_same_settings(
            before, load_experiment(str(file), None, ["optimiser.lr_scale=1"], None, True, str(run)), run
        )


def test_other_peers_are_fitted_again_only_if_their_number_differs(tmp_path):
    settings = degan.settings.load(write(tmp_path))
    found = [degan.settings.changed(settings, peers=["redis://a"] * count).optimiser.lr_scale for count in (1, 2, 8)]
    assert found == [3, 6, 12]


def test_sites_with_their_own_batch_sizes_agree(tmp_path):
    one, two = (
        degan.settings.load(write(tmp_path), ["data.split={kind: own}", f"data.batch_size={size}"]) for size in (4, 64)
    )
    assert degan.settings.between_workers(one) == degan.settings.between_workers(two)


def test_the_sites_of_a_study_get_the_values_and_not_the_recipe(tmp_path):
    settings = degan.settings.load(write(tmp_path), ["peers={relay: 'rediss://a:1', seats: 8}"])
    sent = dump_for_sites(for_sites(settings))
    assert not sent.keys() & {"recipe", "fitted"} and rule(degan.settings.build(sent)) == rule(settings)
    assert settings.optimiser.lr_scale == 12


def test_the_line_at_the_start_has_the_fitted_values_only(tmp_path):
    line = fitting.describe(degan.settings.load(write(tmp_path), ["peers=4", "mode.slack=2"]))
    assert "4 x 16" in line and "optimiser.lr_scale=6" in line and "mode.slack" not in line


def test_the_line_of_a_resume_does_not_claim_a_fit_to_the_present_workers(tmp_path):
    line = fitting.describe(degan.settings.load(write(tmp_path), ["peers=4"]), is_resumed=True)
    assert "4 x 16" not in line and "optimiser.lr_scale=6" in line


def test_version_2_partitions_the_generators_gradient_and_a_resume_keeps_its_values(tmp_path):
    file = write(tmp_path, "photos_2", True, 4)
    settings = degan.settings.load(file)
    mode = settings.mode
    assert (mode.exchange, mode.own, mode.parts, mode.slack, mode.codec) == ("gradients", "lookahead", 2, 1, "int8")
    assert (settings.keep_local, settings.data.batch_size, mode.lookahead_scale) == (("discriminator",), 4, 0.5)
    assert degan.settings.load(file, ["peers=2"]).mode.lookahead_scale > 0.5
    run = store(tmp_path / "run", settings)
    assert degan.settings.load(file, ["peers=2"], resumed=lambda name: run).mode == mode


@pytest.mark.slow
@pytest.mark.parametrize(
    "override",
    [
        "peers=1",
        "keep_local=[]",
        "mode.local_time_s=2",
        "mode.exchange=parameters",
        *(f"mode.name={one}" for one in MODES),
    ],
)
def test_version_2_is_version_1_where_gradients_are_not_partitioned(tmp_path, override):
    first = degan.settings.load(write(tmp_path, "photos", True, 4), [override, "data.batch_size=4"])
    second = degan.settings.load(write(tmp_path, "photos_2", True, 4), [override])
    assert degan.settings.agreed(second) == degan.settings.agreed(first)


# --- against the release ---

# The file, its overrides, and the fitted values that differ from those without overrides.
TABLE = [json.loads(line) for line in (RELEASED / "resolved_by_0.6.0.jsonl").read_text().splitlines()]
PLAIN = {name: values for name, overrides, values in TABLE if not overrides}
# The overrides that 0.6.0 resolved wrongly, with the other values that must differ from those without overrides.
SIMULTANEOUS = {"mode.updates": "simultaneous", "optimiser.lr_scale": 1, "optimiser.betas": [0, 0.99]}
MENDED = {"regularisation.warm_start=70": {}, "mode.lookahead_scale=0.3": {}, "mode.codec=rank32": {"mode.parts": 1}}
MENDED_IN_1 = MENDED | dict.fromkeys(("mode.own=delayed", "mode.own=immediate"), SIMULTANEOUS)
MENDED_IN_2 = MENDED | dict.fromkeys(("mode.own=delayed", "mode.own=immediate"), {"mode.lookahead_scale": 1})
MENDED_IN_2 |= {"mode.updates=simultaneous": {}, "discriminator_steps=2": {}}
# These describe another run, to which the recipe is fitted.
SITUATIONS = ("peers", "mode.name", "data.", "model.name", "conditional")


def right_values(name, overrides, released):
    mended = MENDED_IN_2 if name.endswith("2") else MENDED_IN_1
    if len(overrides) == 1 and overrides[0] in mended:
        return PLAIN[name] | mended[overrides[0]]
    if overrides[1:] in (["regularisation.warm_start=70"], ["mode.route=all_reduce"]):
        return PLAIN[name] | next(values for *case, values in TABLE if case == [name, overrides[:1]])
    if overrides == ["model.name=own"] and name.endswith("2"):
        return PLAIN[name] | released | {key: PLAIN[name][key] for key in recipe_search.partitioned_gradients(4)}
    return PLAIN[name] | released


def present(settings, keys):
    blocks = dotted.blocks_of(settings)
    return {key: value for key in keys if (value := dotted.value_of(blocks, key)) is not dotted.MISSING}


@pytest.mark.slow
@pytest.mark.parametrize("name", PLAIN)
def test_a_released_file_keeps_its_right_values_and_names_each_displaced_one(name, caplog):
    for _, overrides, released in (row for row in TABLE if row[0] == name):
        caplog.clear()
        expected = right_values(name, overrides, released)
        given = {item.partition("=")[0] for item in overrides}
        found = present(config.load(RELEASED / f"{name}.yaml", overrides), expected.keys() - given)
        assert found == {key: expected[key] for key in found}, overrides
        earlier = PLAIN[name] | released
        other_rule = [key for key in recipe_search.RULE if key in earlier.keys() & found and found[key] != earlier[key]]
        warning = "".join(message for message in caplog.messages if "0.6" in message)
        assert bool(warning) == bool(other_rule), overrides
        assert all(dotted.assignments({key: earlier[key]}) in warning for key in other_rule), overrides

        text = "".join(message for message in caplog.messages if message != warning)
        if not any(key.startswith(SITUATIONS) for key in given):
            displaced = [key for key, value in found.items() if value != PLAIN[name][key]]
            assert all(key in text for key in displaced) and bool(text) == bool(displaced), overrides
        elif found.get("mode.exchange") == "parameters" and given & {
            "model.name",
            "model.fine_head",
            "data.batch_size",
        }:
            assert "mode.exchange" in caplog.text, overrides


@pytest.mark.slow
@pytest.mark.parametrize("name", ["drawings", "photos_2"])
def test_a_run_that_the_release_resolved_wrongly_keeps_its_values(name, tmp_path):
    file = RELEASED / f"{name}.yaml"
    for number, (other, overrides, released) in enumerate(TABLE):
        values = PLAIN[name] | released
        if other != name or right_values(name, overrides, released) == values:
            continue
        today = config.load(file, overrides)
        stored = config.build(
            dotted.with_values(dotted.blocks_of(today), {key: values[key] for key in present(today, values)})
        )
        run = store(tmp_path / str(number), stored)
        resumed = load_experiment(str(file), None, overrides, None, True, str(run))
        for settings in (resumed, config.load(run), config.load(run, ["run.log_every=3"])):
            assert degan.settings.agreed(settings) == degan.settings.agreed(stored), overrides
