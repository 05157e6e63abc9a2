"""Old names of settings are translated in a stored run, and refused in a user's file or with --set."""

import pytest

import degan.settings

OLD = {"carry": "gradients", "remote": "lump", "own": "published", "hostile": 2}
NEW = {"exchange": "gradients", "own": "delayed", "byzantine": 2}


def experiment(mode, **blocks):
    mode = {"name": "partial_exchange", **mode}
    return {"name": "old", "peers": 4, "data": {"name": "digits"}, "model": {"name": "mlp"}, "mode": mode, **blocks}


def written(folder, data, is_run):
    (folder / "experiment.yaml").write_text(str(data))
    if is_run:
        (folder / "w0").mkdir()
    return folder


def test_stored_settings_are_read_under_todays_names(tmp_path, caplog):
    old = experiment(OLD, bus={"strikes": 3, "minority": "pause", "norm_gate": 5})
    new = experiment(NEW, bus={"offences": 3, "norm_gate": 5})
    assert degan.settings.build(old, is_start=False) == degan.settings.build(new, is_start=False)
    assert degan.settings.load(written(tmp_path, old, is_run=True)) == degan.settings.build(new) and not caplog.records


@pytest.mark.parametrize(
    ("key", "value", "step"),
    [
        ("mode.carry", "gradients", "write mode.exchange"),
        ("mode.hostile", 2, "write mode.byzantine"),
        ("mode.own", "fresh", "write immediate"),
        ("mode.remote", "lump", "remove it"),
        ("bus.strikes", 3, "write bus.offences"),
        ("bus.minority", "alone", "bus.min_peers"),
    ],
)
def test_a_users_old_name_is_refused_with_its_upgrade_step(key, value, step, tmp_path):
    block, name = key.split(".")
    data = experiment({}, bus={})
    data[block][name] = value
    for read in (
        lambda: degan.settings.build(data),
        lambda: degan.settings.load("smoke", [f"{key}={value}"]),
        # A new mode drops the keys that it lacks.
        lambda: degan.settings.load(written(tmp_path, data, is_run=False), ["mode.name=partial_exchange"]),
    ):
        with pytest.raises(degan.settings.SettingsError, match=f"^{key}: .*{step}.*degan --docs upgrading"):
            read()


def test_a_custom_algorithm_keeps_a_setting_with_an_old_name(tmp_path):
    code = tmp_path / "mine.py"
    code.write_text("from degan.library.fedavg import FedAvg\n\nclass FeGAN(FedAvg):\n    carry: int = 3\n")
    settings = degan.settings.load("smoke", ["mode.carry=4"], code=str(code))
    assert degan.settings.build(degan.settings.parse(degan.settings.dump(settings)), is_start=False).mode.carry == 4


@pytest.mark.parametrize(
    ("old", "now", "key"),
    [
        (experiment({"remote": "hold"}), experiment({}), "mode.remote"),
        (experiment({}, bus={"minority": "alone", "min_peers": 2}), experiment({}), "bus.minority"),
        (
            experiment({"carry": "gradients", "updates": "alternating"}),
            experiment({"exchange": "gradients"}),
            "mode.updates",
        ),
    ],
)
def test_a_variant_that_is_gone_resumes_as_the_nearest_one_with_a_warning(old, now, key, tmp_path, caplog):
    assert degan.settings.load(written(tmp_path, old, is_run=True)) == degan.settings.build(now)
    assert caplog.records[0].getMessage().startswith(key)


# Settings with which no run begins today.
ENDED = [
    (experiment({"exchange": "gradients", "updates": "alternating"}), "mode.updates: alternating"),
    (
        experiment({"name": "federated", "optimiser_state": "average", "codec": "float16"}),
        "mode.codec: float16 underflows",
    ),
]


@pytest.mark.parametrize(("data", "reason"), ENDED, ids=[reason.partition(":")[0] for _, reason in ENDED])
def test_a_stored_run_is_read_whose_settings_no_run_begins_with(data, reason, tmp_path, caplog):
    with pytest.raises(degan.settings.SettingsError, match=reason):
        degan.settings.build(data)
    caplog.clear()
    assert degan.settings.build(data, is_start=False).workers == 4 and not caplog.records
    (tmp_path / "experiment.yaml").write_text(str(data))
    assert degan.settings.load(tmp_path, ["seed=2"], is_start=False).seed == 2
