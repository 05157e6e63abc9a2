"""The settings of a run with `--script`."""

import pytest

import degan.settings
from degan.errors import SettingsError, UsageError
from degan.settings import code_option, script
from degan.settings.loading import for_sites
from launch.local.plan import check_same_settings, needs_of


@pytest.fixture
def load(tmp_path):
    file = tmp_path / "my train.py"
    file.write_text("model = loss = dataset = None\n")
    return lambda *overrides, path=None: degan.settings.load(path, overrides, code=code_option.as_script(str(file)))


def test_without_a_file_all_workers_are_averaged_after_every_pass_without_a_deadline(load):
    settings = load("data.root=[a,b,c]")
    mode = settings.mode

    assert (settings.name, settings.workers, settings.is_script) == ("my_train", 3, True)
    assert (mode.algorithm, mode.fraction, mode.local_steps, mode.weighting) == ("Federated", 1, 1, "size")
    assert mode.deadline.floor_s == settings.bus.stall_timeout_s == script.MAX_PASS_S
    assert settings.checkpoint_every == 1


def test_a_launcher_stops_all_after_a_scripts_error_only_with_a_secure_sum(load):
    assert needs_of(load("peers=3")).survives_errors
    assert not needs_of(load("peers=3", "privacy.secure_sum=all")).survives_errors


def test_the_scripts_rounds_count_until_run_steps_is_set(load, tmp_path):
    stored = tmp_path / "experiment.yaml"
    stored.write_text(degan.settings.dump(load()))

    assert load(path=stored).script.sets_steps and not load("run.steps=3", path=stored).script.sets_steps
    with pytest.raises(SettingsError, match=r"^run\.steps"):
        script.check_steps(load())


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [((), ("work", 150)), (("mode.weighting=size",), ("size", 150)), (("run={checkpoint_every: 1}",), ("work", 1))],
)
def test_the_clock_changes_only_defaults_also_after_a_launcher_has_stored_them(load, tmp_path, overrides, expected):
    chosen, unchosen = tmp_path / "chosen.yaml", tmp_path / "unchosen.yaml"
    chosen.write_text(degan.settings.dump(load(*overrides)))
    unchosen.write_text(degan.settings.dump(load()))

    by_argument = [script.with_seconds(one, 2.0) for one in (load(path=chosen), load(*overrides, path=unchosen))]
    for settings in (*by_argument, load("mode.local_time_s=2", *overrides)):
        assert (settings.mode.local_time_s, settings.mode.weighting, settings.checkpoint_every) == (2, *expected)


def test_a_secure_sum_keeps_its_weights_by_the_clock(load):
    assert load("peers=3", "privacy.secure_sum=all", "mode.local_time_s=2").mode.weighting == "size"


def test_a_launcher_resumes_a_run_whose_script_has_set_the_clock(load, tmp_path):
    stored = script.with_seconds(load(), 2.0)
    check_same_settings(stored, load(), tmp_path)
    with pytest.raises(UsageError, match=r"^mode\.local_time_s"):
        check_same_settings(stored, load("mode.local_time_s=3"), tmp_path)


def test_the_sites_of_a_study_do_not_get_the_list_of_defaulted_settings(load):
    assert "defaulted" not in degan.settings.dump(for_sites(load("script.ranks=2")))


@pytest.mark.parametrize(
    "overrides", [("mode.name=local", "peers=1"), ("mode.name=partial_exchange", "mode.slack=null")]
)
def test_seconds_are_refused_where_the_mode_cannot_honour_them(load, overrides):
    with pytest.raises(SettingsError, match=r"^mode\."):
        script.with_seconds(load(*overrides), 2.0)


@pytest.mark.parametrize(
    "name", ["fedavg", "fedadam", "diloco", "slowmo", "sparseloco", "gossip", "partial_exchange", "streaming_diloco"]
)
def test_an_algorithm_that_averages_is_accepted(load, name):
    assert load(f"mode.name={name}").is_script


@pytest.mark.parametrize(
    "name",
    ["fedprox", "scaffold", "gradient_tracking", "fednova", "multi_discriminator", "cellular", "one_shot", "mixture"],
)
def test_an_algorithm_that_needs_more_than_weights_is_refused_by_name(load, name):
    with pytest.raises(SettingsError, match=rf"^mode\.name: {name} .* a script gives only its weights"):
        load(f"mode.name={name}")


@pytest.mark.parametrize(
    "overrides",
    [
        ("mode.name=partial_exchange", "mode.exchange=gradients"),
        *((one,) for one in ("mode.local_steps=5", "optimiser.lr=0.1", "data.batch_size=8", "data.num_workers=2")),
        *((one,) for one in ("device=cpu", "init_from=run", "run.evaluate_every=1")),
    ],
)
def test_a_setting_without_an_effect_is_refused_by_its_key(load, overrides):
    with pytest.raises(SettingsError, match=rf"^{overrides[-1].partition('=')[0]}: "):
        load(*overrides)


def test_the_words_after_two_dashes_are_the_scripts(load):
    words = ["--lr", "1e-3", "null", 'a "b" ü', "--", "--set"]
    assert code_option.split_script_args(["--script", "a.py", "--", *words]) == (["--script", "a.py"], words)
    assert code_option.split_script_args(["--", "-file"]) == (["--", "-file"], [])
    assert list(load(script.arguments_override(words)).script.arguments) == words


def test_a_missing_script_and_its_block_without_one_are_refused():
    with pytest.raises(UsageError, match=r"--script none\.py: No such file"):
        degan.settings.load(None, code=code_option.as_script("none.py"))
    with pytest.raises(SettingsError, match=r"^script: "):
        degan.settings.load("smoke", ["script.ranks=2"])


@pytest.mark.parametrize(("overrides", "expected"), [((), "work"), (("mode.weighting=uniform",), "uniform")])
def test_diloco_by_the_clock_counts_the_work_unless_told_otherwise(load, overrides, expected):
    assert load("mode.name=diloco", "mode.local_time_s=2", *overrides).mode.weighting == expected
