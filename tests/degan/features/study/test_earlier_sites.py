"""Invitations and requests have only the settings that were set, or that the oldest supported site knows.

`oldest_settings.json` has the keys of each block in that release, 0.8.0.
"""

import json
from pathlib import Path

import pytest

import degan.settings
from degan.features.study.organiser import invite
from degan.settings import code_option, yaml_text
from degan.settings.loading import dump_for_sites, for_sites

OLDEST = json.loads(Path(__file__).with_name("oldest_settings.json").read_text())
MODES = [block[5:-1] for block in OLDEST if block.startswith("mode[") and block.endswith("]") and "." not in block]
STUDY = "{name: s, peers: 4, data: {name: folder, root: x, classes: [a, b], channels: 1}, mode: {name: federated}}"
GAN = "model={name: mlp}"
PRIVATE = ["classifier={name: private}", "privacy.epsilon=3", "connect_timeout_s=30"]
CASES = {
    **{mode: [GAN, f"mode={{name: {mode}}}"] for mode in MODES if mode not in ("one_shot", "local")},
    "classifier": ["classifier={name: resnet}"],
    "one_shot": ["classifier={name: resnet, norm: batch}", "mode={name: one_shot}"],
    "private": PRIVATE,
    "pretrained": ["classifier={name: pretrained}", "connect_timeout_s=30"],
    "secure_sum": ["privacy.secure_sum=all", GAN],
    "script": ["run.log_every=10", "connect_timeout_s=30", "data={name: own}"],
}


def unknown_keys(values, path=""):
    tag = "name" if "name" in values else "kind"
    path, tag = (path, None) if path in OLDEST else (f"{path}[{values.get(tag)}]", tag)
    for key, value in values.items():
        if key != tag and key not in OLDEST.get(path, "").split():
            yield f"{path}.{key}"
        elif isinstance(value, dict):
            yield from unknown_keys(value, f"{path}.{key}".lstrip("."))


def sent(folder, overrides, code=None):
    """What the sites get, after checking that they read the organiser's experiment from it."""
    file = folder / "study.yaml"
    file.write_text(STUDY)
    experiment = for_sites(degan.settings.load(file, overrides, code=code))
    file.write_text(yaml_text.dump(values := dump_for_sites(experiment)))
    assert for_sites(degan.settings.load(file, code=code)) == experiment
    return values


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_a_site_gets_no_setting_that_the_oldest_release_lacks(tmp_path, case):
    (script := tmp_path / "train.py").write_text("import degan\n")
    code = code_option.as_script(str(script)) if case == "script" else None
    assert [*unknown_keys(sent(tmp_path, CASES[case], code))] == []


def test_an_added_setting_is_sent_once_it_is_set(tmp_path):
    assert "discriminator_steps" not in sent(tmp_path, [GAN])
    assert sent(tmp_path, [GAN, "discriminator_steps=2"])["discriminator_steps"] == 2


def test_an_invitation_has_a_key_that_unsupported_releases_refuse(tmp_path):
    (file := tmp_path / "study.yaml").write_text(STUDY)
    values = yaml_text.parse(invite._settings_for_sites(degan.settings.load(file, [GAN])))
    assert "keep_snapshots_mb" in values["run"] and [*unknown_keys(values)] == []
