"""Sites read the organiser's experiment from the settings of an invitation or a request."""

import pytest

import degan.settings
from degan.settings import code_option, yaml_text
from degan.settings.loading import dump_for_sites, for_sites

MODES = ("partial_exchange", "federated", "gossip", "multi_discriminator", "cellular", "streaming_diloco")
STUDY = "{name: s, peers: 4, data: {name: folder, root: x, classes: [a, b], channels: 1}, mode: {name: federated}}"
GAN = "model={name: mlp}"
PRIVATE = ["classifier={name: private}", "privacy.epsilon=3", "connect_timeout_s=30"]
CASES = {
    **{mode: [GAN, f"mode={{name: {mode}}}"] for mode in MODES},
    "classifier": ["classifier={name: resnet}"],
    "one_shot": ["classifier={name: resnet, norm: batch}", "mode={name: one_shot}"],
    "private": PRIVATE,
    "pretrained": ["classifier={name: pretrained}", "connect_timeout_s=30"],
    "secure_sum": ["privacy.secure_sum=all", GAN],
    "script": ["run.log_every=10", "connect_timeout_s=30", "data={name: own}"],
}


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
def test_a_site_reads_the_organisers_experiment(tmp_path, case):
    (script := tmp_path / "train.py").write_text("import degan\n")
    code = code_option.as_script(str(script)) if case == "script" else None
    assert sent(tmp_path, CASES[case], code)["settings_format"] == 2


def test_an_added_setting_is_sent_once_it_is_set(tmp_path):
    assert "discriminator_steps" not in sent(tmp_path, [GAN])
    assert sent(tmp_path, [GAN, "discriminator_steps=2"])["discriminator_steps"] == 2
