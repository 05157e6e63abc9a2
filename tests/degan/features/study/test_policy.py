"""What a submitted experiment may set, and what a site's policy allows."""

import pytest
from msgspec.structs import replace

import degan.settings
from degan.errors import UsageError
from degan.features.study.site import allowed, policy

BASE = {
    "name": "s",
    "peers": {"relay": "rediss://localhost:1", "seats": ["a", "b", "c", "d"]},
    "data": {"name": "folder", "classes": ["x", "y"], "channels": 1, "split": {"kind": "own"}},
    "classifier": {"name": "mlp"},
    "mode": {"name": "federated"},
}
NOISED = {"classifier": {"name": "private"}, "privacy": {"epsilon": 2}}
GAN = {"classifier": None, "model": {"name": "dcgan"}}
ALL = {"privacy": {"secure_sum": "all"}}


def seats(names):
    return {"peers": BASE["peers"] | {"seats": list(names)}}


def built(**blocks):
    return degan.settings.build(BASE | blocks)


@pytest.mark.parametrize(
    ("blocks", "key"),
    [
        ({"data": BASE["data"] | {"root": "/etc"}}, "data.root"),
        ({"data": BASE["data"] | {"label_file": "x.csv"}}, "data.label_file"),
        ({"data": BASE["data"] | {"group_by": "none"}}, "data.group_by"),
        ({"data": BASE["data"] | {"earlier_runs": ["runs"]}}, "data.earlier_runs"),
        ({"data": {"name": "mnist", "download": True}}, "data.download"),
        ({"device": "cuda:1"}, "device"),
        ({"init_from": "weights"}, "init_from"),
        ({"run": {"log": ["wandb"]}}, "run.log"),
        ({"security": {"folder": "keys"}}, "security.folder"),
        ({"mode": {"name": "gossip", "graph": {"kind": "file", "path": "/etc/hosts"}}}, "mode.graph.path"),
        (NOISED | {"privacy": {"epsilon": 2, "budget": 100}}, "privacy.budget"),
    ],
)
def test_an_experiment_names_nothing_at_a_site(blocks, key):
    assert allowed.forbidden_keys(built(**blocks)) == [key]


@pytest.mark.parametrize("mode", ["federated", "gossip", "partial_exchange", "diloco"])
def test_numbers_words_and_listed_text_are_allowed(mode):
    assert allowed.forbidden_keys(built(seed=3, mode={"name": mode, "codec": "float16"}, run={"baseline": True})) == []


@pytest.mark.parametrize(
    ("invited", "submitted", "keys"),
    [
        ({}, {"seed": 2, "privacy": {"secure_sum": 3}}, []),
        ({}, {"bus": {"begin_with": 1}}, ["min_sites"]),
        ({}, {"bus": {"keep_result_h": 100}}, ["keep_result_h"]),
        ({}, {"data": BASE["data"] | {"split": {"kind": "iid"}}}, ["data.split.kind"]),
        ({"keep_local": ["last_layer"]}, {}, ["keep_local"]),
        (ALL, {"privacy": {"secure_sum": 3}}, ["min_sites", "secure_sum"]),
        (ALL, {"privacy": {"secure_sum": 4}}, []),
        (ALL, seats("abcde") | {"privacy": {"secure_sum": 4}}, ["secure_sum"]),
        (ALL, seats("abcde") | ALL, []),
        (ALL, seats("abc") | ALL, ["min_sites"]),
        (ALL, ALL | {"run": {"test_sites": ["d"]}}, ["min_sites"]),
        ({"privacy": {"secure_sum": 3}}, {}, ["secure_sum"]),
        (NOISED, NOISED | {"privacy": {"epsilon": 1}}, []),
        (NOISED, {}, ["epsilon", "budget"]),
        (NOISED, NOISED | {"privacy": {"epsilon": 3}}, ["epsilon", "budget"]),
        (NOISED, NOISED | {"privacy": {"epsilon": 2, "delta": 0.01}}, ["delta"]),
        (NOISED, NOISED | {"privacy": {"epsilon": 2, "secure_sum": 4, "colluders": 1}}, ["colluders"]),
    ],
)
def test_no_experiment_weakens_the_protection_of_the_invitation(invited, submitted, keys):
    own = policy.initial_policy(built(**invited))
    assert list(policy.policy_violations(own, built(**invited))) == []
    found = list(policy.policy_violations(own, built(**submitted)))
    assert len(found) == len(keys) and all(key in line for key, line in zip(keys, found, strict=True))


def test_a_generator_and_class_means_are_kinds_of_their_own():
    accepted = set(policy.initial_policy(built(**GAN)).send)
    assert "generator" in accepted - set(policy.initial_policy(built()).send)
    with_means = built(**GAN, conditional=True, class_statistics=True, regularisation={"reconstruction": 1})
    assert policy.data_sent(with_means).keys() - accepted == {"class_shares", "class_means"}


def test_a_study_of_built_in_networks_needs_no_approval_for_comparing_replicas():
    mode = {"name": "partial_exchange", "exchange": "gradients", "own": "delayed"}
    study = built(mode=mode, **seats("abc"))
    assert "replica" not in policy.data_sent(study)
    assert "replica" in policy.data_sent(built(mode=mode, peers=3, security={}))


def test_statistics_reveal_no_more_than_training_by_default():
    shared = [policy.initial_policy(built(**one)).stats_shared for one in ({}, {"privacy": {"secure_sum": 3}}, NOISED)]
    assert shared == ["site", "sum", "none"]


def test_names_in_the_file_may_be_numbers_and_seats_in_any_order(tmp_path):
    (tmp_path / "policy.yaml").write_text("classes: [0, 1]\npartners: [2]\ndifferences: [c+a+b]\n")
    own = policy.read(tmp_path / "policy.yaml")
    assert (own.classes, own.partners, own.differences) == (("0", "1"), ("2",), ("a+b+c",))


def test_the_file_holds_the_policy(tmp_path):
    own = replace(policy.initial_policy(built(**NOISED)), code=("1e5", "007"), declined=(3,))
    policy.write(tmp_path / "policy.yaml", own)
    assert policy.read(tmp_path / "policy.yaml") == own


@pytest.mark.parametrize(
    ("text", "named"),
    [("min_site: 3", "min_site"), ("send: [reslt]", "reslt"), ("budget: -1", "budget"), ("", "policy")]
    + [("secure_sum: every", "secure_sum"), ("differences: [a b]", "differences"), ("classes: ill", "classes")],
)
def test_a_mistake_in_the_file_is_named(tmp_path, text, named):
    (tmp_path / "policy.yaml").write_text(text)
    with pytest.raises(UsageError, match=named):
        policy.read(tmp_path / "policy.yaml")
