"""What may leave a site, and what the site is told, for a grid of settings.

`outgoing_kinds.txt` has a line for each mode and protection, with a digest of all that its cases send and say.
`outgoing_phrases.txt` has the shortest description of each kind, and `outgoing_table.txt` the table for auditors.
To see which case has changed, compare the output of `python -m tests.pins.test_outgoing` in two checkouts.
"""

import contextlib
import hashlib
import itertools
import json
import random
from collections import defaultdict
from collections.abc import Iterator
from pathlib import PurePath

import pytest

import degan.settings
from degan.assemble_outgoing import message_kinds, outgoing_of
from degan.errors import SettingsError
from degan.features.privacy import protection
from degan.features.study.disclosure import approver_page, disclosure
from degan.features.study.outgoing import of_statistics
from degan.features.study.site import policy
from degan.outgoing.policy import WithNoise, kind_of_file
from tests.pins.golden_text import assert_pinned
from tests.support.outgoing_table import as_table

LIBRARY = "choco diloco dpsgd epidemic_learning fedadam fedavg fednova fedper fedprox gradient_tracking mixture"
LIBRARY += " parallel_sgd push_sum scaffold slowmo sparseloco"
BASES = ("federated", "gossip", "partial_exchange", "multi_discriminator", "at_the_end")
# By mode, the variants of its block.
MODES = {
    "local": [{}],
    "partial_exchange": [{}, {"exchange": "gradients"}, {"exchange": "parameters"}],
    "federated": [
        *({}, {"weighting": "uniform"}, {"weighting": "kl"}, {"sampling": "balanced"}, {"leader_trains": False}),
        *({"optimiser_state": "average"}, {"share_histograms": False}, {"fraction": 1}),
    ],
    "multi_discriminator": [{}, {"swap_every": 0}, {"own_classes": True}],
    "gossip": [{}],
    "cellular": [{}, {"neighbourhood": "none"}],
    "one_shot": [
        *({}, {"share_histograms": False}, {"cooperate": True}, {"by": {"kind": "generators"}}),
        {"student": {"own_data": True}},
    ],
    **{name: [{}] for name in LIBRARY.split()},
    "mixture": [{}, {"share_histograms": False}],
    **{f"custom_{base}": [{"derives_from": base}] for base in BASES},
}
GANS = [{"model": {"name": name}} for name in ("mlp", "dcgan", "lsgan", "degan", "resnet", "projected", "own")]
CONDITIONAL = {"model": {"name": "mlp"}, "conditional": True}
NETWORKS = [
    *GANS,
    CONDITIONAL,
    CONDITIONAL | {"class_statistics": True},
    CONDITIONAL | {"class_statistics": True, "regularisation.reconstruction": 1},
    GANS[0] | {"regularisation.spectral_norm": True},
    *({"classifier": {"name": name}} for name in ("logistic", "resnet", "own", "task", "pretrained")),
    {"classifier": {"name": "resnet", "norm": "batch"}},
    {"classifier": {"name": "pretrained", "fine_tune": True}},
    *[{"classifier": {"name": "script"}, "data": {"name": "own", "split": {"kind": "own"}}}] * 2,
]
PRIVATE_NETWORKS = [{"model": {"name": "private"}}, {"classifier": {"name": "private"}}]
REQUIRED_BLOCK = {"one_shot": "classifier", **dict.fromkeys(("cellular", "multi_discriminator", "mixture"), "model")}
PROTECTIONS = {
    "plain": [{}],
    "noise": [{"mode.noise": {"kind": "gaussian", "std": 0.1, "clip": 1}}],
    "secure_sum": [{"privacy.secure_sum": sites} for sites in (3, 4, "all")],
    "epsilon": [{"privacy.epsilon": 3}, {"privacy.epsilon": 20, "privacy.budget": 30}],
    "both": [{"privacy.epsilon": 3, "privacy.secure_sum": 3} | more for more in ({}, {"privacy.colluders": 1})],
}
RELAY = {"relay": "rediss://relay.example.org:6379", "seats": ["oslo", "berlin", "paris", "lyon", "rome"]}
STUDY = {"peers": RELAY, "security.study": "study-1"}
FOLDER = {"name": "folder", "root": "images", "split": {"kind": "own"}}
DECLARED = FOLDER | {"classes": ["a", "b"], "channels": 1, "window": [0, 255]}
# A case takes one value of each.
PLACES = [{"peers": 5}, {"peers": RELAY}, STUDY, STUDY]
DATA = [{"name": "digits"}, {"name": "digits", "validation": 0.2}, FOLDER, DECLARED, DECLARED]
# A case takes each with the probability `OPTION_RATE`.
OPTIONS = [
    *({f"run.{name}": True} for name in ("baseline", "personal", "share_verdict", "share_curves", "share_classes")),
    *({"run.cross_test": True}, {"run.cross_test": True, "run.share_lone_model": False}),
    *({"run.test_sites": [4]}, {"run.evaluate_only": True}, {"init_from": "runs/earlier"}),
    *({"run.patience": 2}, {"run.evaluate_every": 0}, {"run.keep_best": False}),
    *({"bus.keep_result_h": hours} for hours in (0, 1)),
    *({"bus.begin_with": 3}, {"data.group_by": "none"}, {"data.group_by": "patient_id"}),
    *({"keep_local": names} for names in (["discriminator"], ["*.bn*"], ["*"], ["generator.*", "classifier.head"])),
]
OPTION_RATE = 0.08
SECURE = "federated diloco fedadam fedavg fednova fedper fedprox slowmo custom_federated"
NOISY = "gossip dpsgd epidemic_learning gradient_tracking push_sum sparseloco"
MODES_BY_PROTECTION = {"plain": MODES, "noise": NOISY.split(), "secure_sum": SECURE.split()}
# The number of accepted cases for each protection of a mode.
CASES = 6
MORE_CASES = {"federated": 60, "gossip": 30, "partial_exchange": 30, "one_shot": 20}
MORE_CASES |= {"multi_discriminator": 16, "cellular": 16, "mixture": 10}
# Combinations that chance does not give.
DISCRIMINANT = {"mode": {"name": "federated"}, "classifier": {"name": "pretrained"}, "data": DECLARED} | STUDY
RARE = [
    DISCRIMINANT,
    DISCRIMINANT | {"privacy.secure_sum": 3},
    DISCRIMINANT | {"privacy.secure_sum": 3, "run.test_sites": [4]},
    DISCRIMINANT | {"run.evaluate_only": True},
    DISCRIMINANT | {"run.evaluate_only": True, "security.study": None},
    DISCRIMINANT | {"run.test_sites": [4], "run.cross_test": True, "run.share_classes": True},
    DISCRIMINANT | PRIVATE_NETWORKS[1] | {"privacy.epsilon": 3, "run.test_sites": [4]},
    {"mode": {"name": "multi_discriminator", "own_classes": True}, "data": DECLARED} | STUDY | CONDITIONAL,
]


def values_of(*layers: dict) -> dict:
    values: dict = {"name": "pinned"}
    for layer in json.loads(json.dumps(layers)):
        for key, value in layer.items():
            block, _, field = key.partition(".")
            values[block] = values.get(block, {}) | {field: value} if field else value
    return values


def draw(mode: str, protected: str, number: int) -> dict:
    # Only `random()` gives the same values in every version of Python.
    uniform = random.Random(f"{mode} {protected} {number}").random

    def one_of(choices):
        return choices[int(uniform() * len(choices))]

    has_epsilon = protected in ("epsilon", "both")
    networks = PRIVATE_NETWORKS if has_epsilon else NETWORKS
    networks = [one for one in networks if mode not in REQUIRED_BLOCK or REQUIRED_BLOCK[mode] in one]
    return values_of(
        {"mode": {"name": mode} | ({} if has_epsilon else one_of(MODES[mode])), "data": one_of(DATA)},
        *map(one_of, (networks, PLACES, PROTECTIONS[protected])),
        *(option for option in OPTIONS if uniform() < OPTION_RATE),
    )


def accepted(mode: str, protected: str) -> Iterator[tuple[dict, degan.settings.Experiment]]:
    for number in range(500):
        values = draw(mode, protected, number)
        with contextlib.suppress(SettingsError):
            yield values, degan.settings.build(values)


def cases() -> Iterator[tuple[str, dict, degan.settings.Experiment]]:
    """The group, values and settings of each case that degan accepts; with test sites also theirs."""
    for protected in PROTECTIONS:
        for mode in MODES_BY_PROTECTION.get(protected, ["federated"]):
            for values, settings in itertools.islice(accepted(mode, protected), MORE_CASES.get(mode, CASES)):
                for worker in (0, *settings.test_workers):
                    yield f"{mode} {protected}", values, settings.at_site(worker)
    for values in map(values_of, RARE):
        settings = degan.settings.build(values)
        for worker in (0, *settings.test_workers):
            yield "rare", values, settings.at_site(worker)


def described(settings) -> dict:
    sent = outgoing_of(settings)
    return {
        "kinds": {" ".join(kind.names): sent.words(kind) for kind in sent.kinds},
        "disclosure": disclosure(sent),
        "unnoised": [
            phrase for kind in sent.kinds if kind.with_noise is WithNoise.EXACT for phrase in sent.phrases(kind)
        ],
        "retention_s": sent.terms.retention_s,
        "page": approver_page(sent),
        "own unit": protection.statement(sent, is_group_by_own=True),
        "policy": list(policy.data_sent(settings)),
    }


@pytest.fixture(scope="module")
def groups():
    found = defaultdict(list)
    for group, _, settings in cases():
        found[group].append(described(settings))
    return found


@pytest.mark.slow
def test_the_kinds_and_the_statements_of_each_mode_and_protection(groups):
    lines = []
    for group, found in groups.items():
        kinds = [{names.split()[0] for names in one["kinds"]} for one in found]
        digest = hashlib.sha256(json.dumps(found).encode()).hexdigest()[:12]
        lines.append(f"{group}, {len(found)} cases, {digest}: {' '.join(sorted(set().union(*kinds)))}".rstrip())
    assert_pinned("outgoing_kinds", lines)


def test_the_descriptions_of_each_kind(groups):
    texts = {text for found in groups.values() for one in found for text in one["kinds"].items()}
    by_kind = defaultdict(list)
    for names, words in sorted(texts):
        by_kind[names].append(words)
    lines = [f"{names}, {len(words)} variants: {min(words, key=len)}" for names, words in by_kind.items()]
    assert_pinned("outgoing_phrases", lines)


def test_the_table_for_auditors():
    assert_pinned("outgoing_table", as_table(message_kinds().values()).splitlines())


def test_the_kinds_outside_of_training():
    for share, name in (("site", "stats"), ("sum", "masked_stats")):
        assert [kind.names for kind in of_statistics(share)] == [(name,), ("stats_offer",)]
    files = {"reals.png": "real_images", ".reals.png.1.ab": "real_images", "w0/log.txt": "run_folder"}
    files["wandb/run/files/media/images/a.png"] = "run_folder"
    assert {name: kind_of_file(PurePath(name)) for name in files} == files


if __name__ == "__main__":
    for _, values, settings in cases():
        print(json.dumps(values), json.dumps(described(settings), indent=1))
