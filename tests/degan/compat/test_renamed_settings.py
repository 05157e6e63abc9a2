"""Settings of earlier versions: in a file, with --set, and in a stored run."""

from __future__ import annotations

import pytest

import config

OLD = {"carry": "gradients", "remote": "lump", "own": "published", "hostile": 2}
NEW = {"exchange": "gradients", "own": "delayed", "byzantine": 2}


def experiment(mode, **blocks):
    mode = {"name": "partial_exchange", **mode}
    return {"name": "old", "peers": 4, "data": {"name": "digits"}, "model": {"name": "mlp"}, "mode": mode, **blocks}


def test_settings_of_0_1_are_read_under_their_names_of_today(caplog):
    old = experiment(OLD, bus={"strikes": 3, "minority": "pause", "norm_gate": 5})
    found = config.build(old)
    assert [record.getMessage() for record in caplog.records] == [
        "mode.carry: the old name of mode.exchange",
        "mode.remote: it is always lump now; remove it",
        "mode.own: published is the old name of delayed",
        "mode.hostile: the old name of mode.byzantine",
        "bus.strikes: the old name of bus.offences",
        "bus.minority: it is always pause now; remove it",
    ]
    caplog.clear()
    assert found == config.build(experiment(NEW, bus={"offences": 3, "norm_gate": 5})) and not caplog.records


@pytest.mark.parametrize(
    ("old", "now"),
    [
        ("mode.carry=gradients", "mode.exchange=gradients"),
        ("mode.hostile=2", "mode.byzantine=2"),
        ("mode.own=fresh", "mode.own=immediate"),
        ("mode.remote=lump", "mode.slack=2"),
        ("mode={name: partial_exchange, hostile: 2}", "mode={name: partial_exchange, byzantine: 2}"),
        ("bus.strikes=3", "bus.offences=3"),
        ("bus.minority=pause", "bus.min_peers=0"),
    ],
)
def test_an_old_setting_of_the_command_line_is_taken_with_a_warning(old, now, caplog):
    assert config.load("smoke", [old]) == config.load("smoke", [now])
    (record,) = caplog.records
    assert record.levelname == "WARNING" and old.partition("=")[0] in record.getMessage()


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
def test_a_variant_that_is_gone_becomes_the_nearest_one_with_a_warning(old, now, key, caplog):
    assert config.build(old) == config.build(now)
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
    with pytest.raises(config.SettingsError, match=reason):
        config.build(data)
    caplog.clear()
    assert config.build(data, is_start=False).workers == 4 and not caplog.records
    (tmp_path / "experiment.yaml").write_text(str(data))
    assert config.load(tmp_path, ["seed=2"], is_start=False).seed == 2
