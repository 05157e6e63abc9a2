"""A setting that does not fit: the right place of a key, the words of a choice, what was expected and what came."""

import msgspec
import pytest

import degan.settings
from degan.errors import SettingsError
from degan.settings.schema.experiment import Experiment
from degan.settings.validation import reword_error
from tests.support.leaves import leaves, plain

SMALL = {"name": "small", "data": {"name": "digits"}, "model": {"name": "mlp"}}


def refused(**blocks) -> str:
    with pytest.raises(SettingsError) as caught:
        degan.settings.build({**SMALL, **blocks})
    return str(caught.value)


@pytest.mark.parametrize(
    ("blocks", "message"),
    [
        ({"lease_s": 3}, "lease_s: unknown key; it is bus.lease_s"),
        (
            {"bus": {"connect_timeout_s": 3}},
            "bus.connect_timeout_s: unknown key; it is connect_timeout_s at the top level",
        ),
        ({"mode": {"name": "local", "batch_size": 3}}, "mode.batch_size: unknown key; it is data.batch_size"),
        ({"mode": {"name": "local", "slack": 3}}, "mode.slack: unknown key; it is a setting of partial_exchange"),
        (
            {"model": {"name": "mlp", "width": 3}},
            "model.width: unknown key; it is a setting of dcgan or resnet or projected or classifier.width of",
        ),
        ({"steps": 5}, "steps: unknown key; it is run.steps"),
        ({"run": {"floor_s": 5}}, "run.floor_s: unknown key; it is mode.deadline.floor_s of federated or multi_disc"),
        ({"alpha": 1}, "alpha: unknown key; it is data.split.alpha of dirichlet"),
        ({"split": {"kind": "own"}}, "split: unknown key; it is data.split"),
        ({"kind": "own"}, "kind: unknown key; it is data.split.kind"),
        ({"run": {"image_size": 32}}, "run.image_size: unknown key; it is model.image_size or classifier.image_size"),
        ({"batchsize": 3}, "batchsize: unknown key; did you mean data.batch_size?"),
        ({"run": {"lease": 3}}, "run.lease: unknown key; did you mean bus.lease_s?"),
        ({"run": {"step": 3}}, "run.step: unknown key; did you mean 'steps'?"),
        ({"mode.slack": 3}, "mode.slack: unknown key; write it as a block: mode: {slack: ...}"),
        ({"data.split.alpha": 3}, "data.split.alpha: unknown key; write it as a block: data: {split: {alpha: ...}}"),
        ({"zzz": 3}, "zzz: unknown key; known: bus, capture, class_statistics"),
        ({"mode": "federated"}, "mode: expected block; write mode: {name: federated}"),
        ({"mode": "fed"}, "mode: expected block, got text 'fed'"),
        ({"model": {"name": "dcgan", "image_size": 33}}, "model.image_size: unknown value 33; known: 32, 64"),
        ({"model": {"name": "dcgan", "image_size": 32.0}}, "model.image_size: unknown value 32.0; known: 32, 64"),
        ({"model": {"name": "dcgan", "image_size": None}}, "model.image_size: unknown value null; known: 32, 64"),
        (
            {"loss": "hing"},
            "loss: unknown value 'hing'; did you mean 'hinge'? known: non_saturating, least_squares, hinge",
        ),
        (
            {"mode": {"name": "partial_exchange", "parts": "some"}},
            "mode.parts: unknown value 'some'; known: auto, a number",
        ),
        ({"mode": {"name": "partial_exchange", "parts": 0}}, "mode.parts: expected whole number >= 1, got 0"),
        ({"seed": [1]}, "seed: expected whole number, got a list"),
        ({"run": {"steps": 1.5}}, "run.steps: expected whole number, got 1.5"),
        ({"run": None}, "run: expected block, got null"),
        ({"connect_timeout_s": float("nan")}, "connect_timeout_s: expected number > 0.0, got .nan"),
        ({"connect_timeout_s": float("-inf")}, "connect_timeout_s: expected number > 0.0, got -.inf"),
        ({"data": {"name": "digits", "root": 5}}, "data.root: expected text or list or null, got 5"),
        ({"data": {"name": "digits", "download": 1}}, "data.download: expected true or false, got 1"),
        ({"optimiser": {"betas": [0.5]}}, "optimiser.betas: expected list of length 2, got 1"),
        ({"peers": "redis://:sEcret@h"}, "peers: expected whole number or list, got text"),
        ({"peers": ["redis://a", {"sEcret": 1}]}, "peers[1]: expected text, got block"),
    ],
)
def test_the_message(blocks, message):
    found = refused(**blocks)
    assert found.startswith(message) and "sEcret" not in found


def test_every_setting_in_another_block_is_named_with_its_place():
    known = leaves()
    for leaf in leaves().values():
        last = leaf.key.rpartition(".")[2]
        wrong = {"run": {last: 1}} if f"run.{last}" not in known else {"bus": {last: 1}}
        message = refused(**wrong)
        assert "unknown key; it is " in message and leaf.key in message, message


@pytest.mark.slow
def test_every_wrong_type_is_told_in_the_words_of_a_file():
    """No message has a word of Python or of msgspec."""
    for path in leaves():
        for value in ("no such", [[]], {"a": 1}, 1.5, True, None, -(2**70)):
            try:
                degan.settings.build(plain(path, value))
            except SettingsError as error:
                told = str(error).partition(": ")[2].partition(", got ")[0]
                words = set(told.replace(",", " ").split())
                assert not words & {
                    "int",
                    "float",
                    "str",
                    "bool",
                    "array",
                    "object",
                    "Struct",
                    "enum",
                    "NoneType",
                    "`",
                }, error


LONG = "redis://:sEcretOf40Characters0123456789abcdefghijklmn@h:6379"


@pytest.mark.parametrize("key", ["bus", "name", "device", "loss", "mode", "run"])
def test_a_long_password_in_a_wrong_place_is_masked_before_the_value_is_cut(key):
    for value in (LONG, {"steps": LONG, "name": LONG}):
        message = refused(**{key: value})
        assert "sEc" not in message and message.startswith(key)
    assert "redis://:***@h:6379" in refused(device=LONG)


def test_the_path_of_a_value_may_be_gone():
    with pytest.raises(msgspec.ValidationError) as caught:
        msgspec.convert({"name": 5}, Experiment)
    assert reword_error(str(caught.value), {}, Experiment).startswith("name: expected text")


@pytest.mark.parametrize(
    ("blocks", "start"),
    [
        ({"security": {"study": "a b"}}, "security.study: expected 1 to 64 letters"),
        ({"security": {"inputs": "a b"}}, "security.inputs: expected 1 to 64 letters"),
        ({"privacy": {"identities": ["AB12"]}}, "privacy.identities[0]: expected a fingerprint"),
        ({"model": {"name": "projected", "features": "a"}}, "model.features: expected a name on the hub"),
        ({"classifier": {"name": "pretrained", "features": "a"}}, "classifier.features: expected a name on the hub"),
    ],
)
def test_a_pattern_is_described_in_words(blocks, start):
    assert refused(**blocks).startswith(start)
