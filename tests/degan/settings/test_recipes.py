"""The recipes: an override changes only itself and its documented followers, or is refused."""

import fnmatch
import json
import re
from unittest import mock

import pytest

import degan.settings
from benchmarks import ROOT
from degan.errors import SettingsError
from degan.settings import algorithms, dotted, fitting, recipes
from degan.settings.loading import FILE, _flatten, dump_for_sites, for_sites
from degan.settings.papers import PAPERS
from degan.settings.schema.run import UNLIMITED_STEPS
from launch.local.plan import check_same_settings, load_experiment
from launch.local.run import log_start
from tests.support.plans import text_of
from tests.support.tiers import at_release

RAW = "recipe_exchange=gradient_parts"
TIMED, COUNTED = (UNLIMITED_STEPS, 8, None), (5000, None, None)

# Giving this one turns its adaptation off, also if the value is the recipe's.
MADE_CONSTANT = {"optimiser.ema_decay": ("optimiser.ema_ramp", "optimiser.schedule")}


def write(folder, kind="photos", size=32):
    text = text_of("a", "mnist", None, "partial_exchange", 4, kind).replace("  steps: 2000", "")
    file = folder / "mine.yaml"
    file.write_text(text.replace("image_size: 32", f"image_size: {size}") + "recipe_minutes: 8\nrecipe_steps: 5000\n")
    return file


def store(folder, settings):
    folder.mkdir()
    (folder / FILE).write_text(degan.settings.dump(settings))
    return folder


def flat(settings):
    return {key: value for key, value in _flatten(dotted.blocks_of(settings)).items() if key != "fitted"}


def documented_followers(key):
    """The patterns of the settings that the manual lets follow this one."""
    table = (ROOT / "docs" / "recipes.md").read_text(encoding="utf-8").partition("| if you change |")[2]
    rows = [
        [re.findall("`(.*?)`", cell) for cell in row.split("|")[1:3]] for row in table.split("\n\n")[0].splitlines()[2:]
    ]
    return [pattern for causes, patterns in rows if key in causes for pattern in patterns]


def other_values(key, value):
    """The value itself, and others that the setting may take."""
    known = {
        "keep_local": [[], ["generator.dense"]],
        "optimiser.betas": [[0.5, 0.9]],
        "peers": [1, 2, {"relay": "rediss://a:1", "seats": ["a", "b"]}],
        "recipe": list(recipes.MODELS),
        "security.study": ["a"],
        "privacy.secure_sum": [3],
        "model.depth": [1],
        "bus.max_workers": [8],
        "recipe_exchange": list(recipes.EXCHANGES),
        "regularisation.augment": [["cutout"]],
        "data.split.kind": ["own"],
        "model.name": ["own", "resnet"],
    }
    others = [not value] if isinstance(value, bool) else [0, 2, 0.25, None]
    return [value, *others, *known.get(key, ()), *CHOICES.get(key.rpartition(".")[2], ())]


CHOICES = {}
for name, entry in json.loads((ROOT / "tests/golden/surface.json").read_text())["settings"].items():
    if name.rpartition(".")[2] not in ("name", "kind") and len(entry.get("takes", ())) > 1:
        CHOICES.setdefault(name.rpartition(".")[2], set()).update(
            one for one in entry["takes"] if isinstance(one, str) or one in (64, 128, 256)
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "size", "situation"),
    [
        ("photos", 128, {}),
        ("drawings", 32, {"recipe_exchange": "shared_gradient_parts"}),
        at_release("photos", 32, {"peers": 1}),
        *(at_release("photos", 32, {"mode.name": mode}) for mode in ("federated", "multi_discriminator", "gossip")),
    ],
)
def test_each_setting_changes_only_itself_and_its_documented_followers(tmp_path, kind, size, situation):
    file = write(tmp_path, kind, size)
    blocks = dotted.with_values(degan.settings.parse(file.read_text()), situation | {"run.metrics": []})
    file.write_text(degan.settings.yaml_text.dump(blocks))
    before, varied, undocumented = flat(degan.settings.load(file)), set(), {}
    for key in before:
        allowed = [key, f"{key}.*", *documented_followers(key)]
        for value in other_values(key, before[key]):
            try:
                after = flat(degan.settings.load(file, [f"{key}={json.dumps(value)}"]))
            except SettingsError:
                assert value != before[key], key
                continue
            changed = {name for name in before.keys() & after.keys() if before[name] != after[name]}
            if others := {name for name in changed if not any(fnmatch.fnmatch(name, one) for one in allowed)}:
                undocumented[key] = others
            assert value != before[key] or changed <= {"run.minutes", *MADE_CONSTANT.get(key, ())}, key
            varied |= changed & {key}
    assert undocumented == {}
    # MD-GAN allows no reconstruction.
    fixed = {"regularisation.reconstruction"} if situation.get("mode.name") == "multi_discriminator" else set()
    assert len(varied) > 70 and fitting.fitted_values(degan.settings.load(file)).keys() - fixed <= varied


@pytest.mark.parametrize(
    ("overrides", "other", "remedy"),
    [
        (["mode.codec=rank32", "mode.parts=2"], "mode.parts", "1"),
        (["mode.slack=null", "mode.exchange=gradients", "mode.own=lookahead"], "mode.own", "immediate"),
        (["mode.local_time_s=2", "mode.exchange=gradients"], "mode.exchange", "parameters"),
        (["discriminator_steps=2", "mode.exchange=gradients", "keep_local=[]"], "keep_local", "[discriminator]"),
        (["mode.lookahead_scale=0.5", "mode.exchange=parameters"], "mode.exchange", "gradients"),
        (["recipe_exchange=none", "recipe=null"], "recipe", "photos"),
    ],
)
def test_a_conflict_of_two_given_values_names_both_keys_and_a_remedy_that_works(tmp_path, overrides, other, remedy):
    with pytest.raises(SettingsError) as error:
        degan.settings.load(write(tmp_path), overrides)
    assert all(text in str(error.value) for text in (overrides[0].partition("=")[0], other, remedy))
    degan.settings.load(write(tmp_path), [*overrides, f"{other}={remedy}"])


@pytest.mark.parametrize("kind", ["photos", "drawings"])
@pytest.mark.parametrize("override", ["mode.own=delayed", "discriminator_steps=5", "model.name=own", "device=cuda"])
def test_several_workers_partition_their_gradients(tmp_path, kind, override):
    plain, settings = (degan.settings.load(write(tmp_path, kind), more) for more in ([RAW], [RAW, override]))
    mode = settings.mode
    assert (mode.exchange, mode.parts, mode.slack, mode.codec, mode.updates) == (
        "gradients",
        2,
        1,
        "int8",
        "alternating",
    )
    assert settings.has_local_discriminator and settings.optimiser == plain.optimiser


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "size"), [("photos", 32), ("photos", 128), ("drawings", 32)])
def test_each_mode_takes_the_file_and_its_stored_run_alike(tmp_path, kind, size):
    file = write(tmp_path, kind, size)
    run = store(tmp_path / "run", degan.settings.load(file))
    for mode in {*algorithms.BY_TAG, *PAPERS, "mixture", "diloco", "scaffold", "dpsgd"} - {"one_shot"}:
        found, again = (degan.settings.load(source, [f"mode.name={mode}"]) for source in (file, run))
        assert fitting.fitted_values(found) == fitting.fitted_values(again), mode


@pytest.mark.parametrize("mode", ["gossip", "diloco", "mixture", "multi_discriminator", "cellular"])
def test_photos_with_classes_get_the_settings_for_unequal_sites(tmp_path, mode):
    settings = degan.settings.load(write(tmp_path), [f"mode.name={mode}", "data.split={kind: own}"])
    assert settings.class_statistics == settings.has_local_discriminator == (mode != "cellular")
    assert bool(settings.regularisation.reconstruction) == (mode not in ("cellular", "multi_discriminator"))
    assert getattr(settings.mode, "own_classes", False) == (mode == "multi_discriminator")


@pytest.mark.parametrize("override", ["seed=2", "discriminator_steps=5", "model.name=own", "device=cuda"])
def test_photos_send_the_signs_of_preconditioned_updates(tmp_path, override):
    settings = degan.settings.load(write(tmp_path), [override])
    mode = settings.mode
    assert (mode.exchange, mode.parts, mode.slack, mode.codec) == ("parameters", 4, 2, "sign")
    assert settings.has_local_discriminator and settings.optimiser.algorithm == "soap"


@pytest.mark.parametrize(
    ("override", "expected"),
    [
        ("peers=1", ("soap", 0.001)),
        ("mode.name=local", ("soap", 0.001)),
        ("peers=3", ("soap", 0.0016)),
        ("peers=16", ("soap", 0.0025)),
        (RAW, ("adam", 0.0011)),
        ("mode.name=federated", ("adam", 0.0016)),
    ],
)
def test_the_optimiser_of_photos_follows_the_workers_and_the_exchange(tmp_path, override, expected):
    optimiser = degan.settings.load(write(tmp_path), [override, "recipe_steps=1000"]).optimiser
    assert (optimiser.algorithm, optimiser.generator_lr) == expected


@pytest.mark.parametrize("kind", ["photos", "drawings"])
@pytest.mark.parametrize("override", ["peers=1", "peers=8", RAW, "model.name=own", "mode.name=federated"])
def test_no_value_follows_the_planned_length_and_the_rates_follow_the_steps(tmp_path, kind, override):
    short, long = (
        degan.settings.load(write(tmp_path, kind), [override, f"recipe_steps={steps}", f"recipe_minutes={steps / 500}"])
        for steps in (100, 1_000_000)
    )
    assert fitting.fitted_values(short) == fitting.fitted_values(long)
    assert short.optimiser.decay_after and short.optimiser.ema_ramp


@pytest.mark.parametrize(
    ("overrides", "steps"),
    [(["peers=1"], 1000), (["peers=2"], 500), ([], 500), ([RAW], 1000), (["optimiser.algorithm=sgd"], 0)],
)
def test_rates_that_begin_higher_fall_sooner(tmp_path, overrides, steps):
    assert degan.settings.load(write(tmp_path), overrides).optimiser.decay_after == steps


@pytest.mark.parametrize(
    ("kind", "overrides", "schedule"),
    [
        ("photos", [], None),
        ("photos", ["peers=1"], None),
        ("photos", ["model.image_size=128", "model.two_stages=false"], None),
        ("photos", ["model.image_size=128"], "two_stages"),
        ("photos", ["optimiser.schedule=cosine"], "cosine"),
        ("photos", ["optimiser.ema_decay=0"], "late_linear"),
        ("photos", ["optimiser.algorithm=adam"], "late_linear"),
        ("photos", [RAW], "late_linear"),
        ("photos", ["model.name=own"], "late_linear"),
        ("drawings", [], "late_linear"),
    ],
)
def test_only_the_recipes_photos_with_soap_and_its_ema_have_no_final_decay(tmp_path, kind, overrides, schedule):
    assert degan.settings.load(write(tmp_path, kind), overrides).optimiser.schedule == schedule


@pytest.mark.parametrize(("split", "is_calibrated"), [("iid", False), ("own", True)])
def test_drawings_keep_their_reconstruction_and_are_calibrated_only_at_unequal_sites(tmp_path, split, is_calibrated):
    overrides = [f"data.split={{kind: {split}}}"]
    settings = degan.settings.load(write(tmp_path, "drawings"), overrides)
    assert settings.class_statistics == is_calibrated
    assert settings.regularisation.reconstruction and not settings.regularisation.reconstruction_fades_after


@pytest.mark.parametrize(("split", "gain"), [("iid", 1), ("own", 10)])
def test_only_unequal_sites_get_a_high_class_gain_and_it_fades(tmp_path, split, gain):
    model = degan.settings.load(write(tmp_path), [f"data.split={{kind: {split}}}"]).model
    assert model.class_gain == gain and model.class_gain_fades_after


def test_an_ema_that_the_user_gives_stays_constant(tmp_path):
    assert degan.settings.load(write(tmp_path)).optimiser.ema_ramp
    assert degan.settings.load(write(tmp_path), ["optimiser.ema_decay=0.999"]).optimiser.ema_ramp == 0


@pytest.mark.parametrize(
    ("kind", "overrides", "policies"),
    [
        ("photos", [], ("shift",)),
        ("photos", ["regularisation.augment=[]"], ()),
        ("photos", ["regularisation.augment=[color]"], ("color",)),
        ("drawings", [], ()),
    ],
)
def test_every_photo_is_shifted_unless_the_user_chooses_the_augmentation(tmp_path, kind, overrides, policies):
    regularisation = degan.settings.load(write(tmp_path, kind), overrides).regularisation
    assert (regularisation.augment, regularisation.augment_target) == (policies, 0)


@pytest.mark.parametrize(
    ("overrides", "expected"), [([], ("soap", "sign")), (["mode.exchange=gradients"], ("adam", "int8"))]
)
def test_a_shared_discriminator_keeps_soap_and_the_signs_unless_gradients_are_raw(tmp_path, overrides, expected):
    settings = degan.settings.load(write(tmp_path), ["recipe_exchange=shared_update_parts", *overrides])
    assert (settings.optimiser.algorithm, settings.mode.codec) == expected and not settings.keep_local


@pytest.mark.parametrize("resume", [False, True])
def test_a_resume_says_that_init_from_does_not_apply(tmp_path, resume):
    log = mock.Mock()
    log_start(log, degan.settings.load(write(tmp_path), ["init_from=earlier"]), resume, tmp_path)
    assert any("init_from" in call.args[0] for call in log.log.call_args_list) == resume


@pytest.mark.parametrize("override", ["mode.exchange=gradients", "mode.name=degan"])
def test_raw_gradients_by_hand_or_by_the_papers_name_get_neither_signs_nor_soap(tmp_path, override):
    settings = degan.settings.load(write(tmp_path), [override])
    assert settings.mode.exchange == "gradients"
    assert settings.mode.codec != "sign" and settings.optimiser.algorithm == "adam"


@pytest.mark.parametrize(("channels", "weight"), [(1, 21), (3, 7)])
def test_grey_photos_get_a_stronger_reconstruction(tmp_path, channels, weight):
    overrides = ["data.name=folder", "data.root=images", f"data.channels={channels}"]
    assert degan.settings.load(write(tmp_path), overrides).regularisation.reconstruction == weight


@pytest.mark.parametrize(("name", "size"), [("detail", 32), ("large", 128)])
def test_a_bundled_experiment_trains_like_the_file_of_degan_new(tmp_path, name, size):
    found, bundled = degan.settings.load(write(tmp_path, size=size), ["peers=1"]), degan.settings.load(name)
    for block in ("model", "regularisation", "optimiser", "mode", "loss", "class_statistics", "keep_local"):
        assert getattr(found, block) == getattr(bundled, block)


def test_a_file_without_its_recipe_keeps_the_planned_length(tmp_path):
    settings = degan.settings.load(write(tmp_path), ["recipe=null"])
    assert settings.run.limits == TIMED and settings.optimiser.algorithm == "adam"


def test_a_value_that_the_user_gave_or_edited_stays_in_a_stored_run(tmp_path):
    given = store(tmp_path / "given", degan.settings.load(write(tmp_path), ["optimiser.generator_lr=0.0025"]))
    fitted, edited = (store(tmp_path / name, degan.settings.load(write(tmp_path))) for name in ("fitted", "edited"))
    (edited / FILE).write_text((edited / FILE).read_text().replace("generator_lr: 0.0025", "generator_lr: 0.007"))
    rates = [degan.settings.load(run, ["peers=2"]).optimiser.generator_lr for run in (given, fitted, edited)]
    assert rates == [0.0025, 0.0016, 0.007]


def test_other_peers_are_fitted_again(tmp_path):
    settings = degan.settings.load(write(tmp_path))
    found = [degan.settings.changed(settings, peers=["redis://a"] * count) for count in (1, 2, 4)]
    assert [one.optimiser.generator_lr for one in found] == [0.001, 0.0016, 0.0025]


def test_the_line_at_the_start_has_the_fitted_values_and_claims_no_new_fit_at_a_resume(tmp_path):
    settings = degan.settings.load(write(tmp_path), ["mode.slack=3", "data.batch_size=16"])
    line = fitting.describe(settings)
    assert "4 x 16" in line and "mode.parts=4" in line and "mode.slack" not in line
    assert "4 x 16" not in fitting.describe(settings, is_resumed=True)


def test_a_classifier_takes_the_file_and_is_told_of_its_exchange(tmp_path, caplog):
    (tmp_path / "own.py").write_text("def classifier():\n    pass\n")
    assert degan.settings.load(write(tmp_path), code=str(tmp_path / "own.py")).mode.updates == "simultaneous"
    assert "recipe_exchange" in caplog.text


@pytest.mark.parametrize(
    ("overrides", "limits"),
    [
        ([], TIMED),
        (["run.steps=null"], TIMED),
        (["run.steps=99999"], (99999, None, None)),
        (["run.minutes=30"], (UNLIMITED_STEPS, 30, None)),
        (["run.epochs=3"], (UNLIMITED_STEPS, None, 3)),
        (["run.minutes=null"], COUNTED),
    ],
)
def test_the_users_limit_replaces_the_planned_one_also_at_a_resume(tmp_path, overrides, limits):
    file = write(tmp_path)
    run = store(tmp_path / "run", degan.settings.load(file))
    for source in (file, run):
        assert degan.settings.load(source, overrides).run.limits == limits
        resumed = load_experiment(str(source), None, overrides, None, True, str(run))
        check_same_settings(degan.settings.load(run), resumed, run)
        assert resumed.run.limits == limits


def test_a_run_that_the_clock_cannot_end_counts_its_steps(tmp_path):
    for overrides in (["mode.name=mixture"], ["peers={relay: 'rediss://a:1', seats: [a, b]}"]):
        assert degan.settings.load(write(tmp_path), overrides).run.limits == COUNTED
    summed = degan.settings.load(write(tmp_path), ["mode.name=federated", "privacy.secure_sum=3"])
    assert (summed.run.steps, summed.mode.local_steps) == (250, 20)
    assert degan.settings.load(write(tmp_path), ["run.minutes=null", "mode.local_time_s=2"]).run.steps == 240


def test_a_lone_workers_run_that_gains_peers_says_that_it_keeps_its_exchange(tmp_path, caplog):
    run = store(tmp_path / "run", degan.settings.load(write(tmp_path), ["peers=1"]))
    for workers in (1, 2):
        assert load_experiment(str(run), workers, [], None, True, str(run)).mode == degan.settings.load(run).mode
        assert ("recipe_exchange" in caplog.text) == (workers == 2)


def test_a_run_that_was_fitted_with_an_adaptive_augmentation_resumes_with_it(tmp_path, monkeypatch):
    file = write(tmp_path)
    adaptive = {"regularisation.augment": ["translation"], "regularisation.augment_target": 0.9}
    with monkeypatch.context() as earlier:
        earlier.setattr(recipes, "AUGMENTATION", adaptive)
        earlier.setattr(recipes, "KEYS", sorted({*recipes.KEYS, *adaptive}))
        before = degan.settings.load(file)
    run = store(tmp_path / "run", before)

    for source in (file, run):
        resumed = load_experiment(str(source), None, [], None, True, str(run))
        assert (resumed.regularisation.augment, resumed.regularisation.augment_target) == (("translation",), 0.9)
        check_same_settings(before, resumed, run)


def test_a_run_that_was_fitted_with_a_final_decay_resumes_with_it(tmp_path, monkeypatch):
    file = write(tmp_path)
    with monkeypatch.context() as earlier:
        earlier.setattr(recipes, "NO_FINAL_DECAY", {})
        before = degan.settings.load(file)
    run = store(tmp_path / "run", before)

    for source in (file, run):
        resumed = load_experiment(str(source), None, [], None, True, str(run))
        assert resumed.optimiser.schedule == "late_linear"
        check_same_settings(before, resumed, run)


def test_a_stored_run_keeps_its_values_when_the_tables_change(tmp_path, monkeypatch):
    file = write(tmp_path)
    before = degan.settings.load(file)
    run = store(tmp_path / "run", before)
    monkeypatch.setitem(recipes.EXCHANGES["update_parts"], "mode.parts", 8)
    assert degan.settings.load(file).mode != before.mode
    assert degan.settings.load(file, ["peers=2"], resumed=lambda name: run).mode == before.mode
    assert degan.settings.load(run, ["seed=2"]).mode == before.mode
    with pytest.raises(degan.UsageError, match=r"^recipe_exchange: weight_parts, .* has update_parts"):
        other = load_experiment(str(file), None, ["recipe_exchange=weight_parts"], None, True, str(run))
        check_same_settings(before, other, run)


def test_the_sites_of_a_study_get_the_values_and_not_the_recipe(tmp_path):
    settings = degan.settings.load(
        write(tmp_path), ["peers={relay: 'rediss://a:1', seats: 8}", "recipe_exchange=weight_parts"]
    )
    sent = dump_for_sites(for_sites(settings))
    assert not any(key.startswith(("recipe", "fitted")) for key in sent)
    assert degan.settings.agreed(degan.settings.build(sent)) == degan.settings.agreed(settings)
