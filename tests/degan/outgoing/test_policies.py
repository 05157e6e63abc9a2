"""How the policies of features combine into what a worker may send."""

import dataclasses
import itertools

import msgpack
import pytest

import degan.settings
from degan.assemble import build_setup
from degan.assemble_outgoing import message_kinds, outgoing_of
from degan.core.runtime import final_model
from degan.core.runtime.gate import Gate, UnlistedMessageError
from degan.features.privacy.outgoing import NoisePolicy
from degan.features.secure_sum.outgoing import WITH_SECURE_SUM, SecureSumPolicy
from degan.features.study.outgoing import WITHOUT_TRAINING, EvaluationPolicy, StudyPolicy
from degan.outgoing.kinds import BY_NAME, always, combine
from degan.outgoing.policy import ORDER, MessageKind, OutgoingPolicy, WithNoise
from peers.bus.states import METADATA_KIND
from peers.wire.header import decode_header
from tests.support.memory_bus import MemoryHub

VALUES = {"name": "p", "peers": 3, "data": {"name": "digits"}, "classifier": {"name": "logistic"}}
VALUES |= {"mode": {"name": "federated"}}
SETTINGS = degan.settings.build(VALUES)


class NewFeature(OutgoingPolicy):
    """Adds a kind, and declares one of plain training again."""

    kinds = (MessageKind(("new",), "a secret", "always", always), dataclasses.replace(BY_NAME["losses"], what="more"))


def test_the_gate_admits_a_kind_only_with_its_policy():
    hub = MemoryHub()
    with pytest.raises(UnlistedMessageError):
        Gate(hub.bus(0, (1,)), SETTINGS, outgoing=outgoing_of(SETTINGS)).put_state({"new": b"1"})
    assert not hub.states

    outgoing = combine(SETTINGS, [NewFeature()])
    Gate(hub.bus(0, (1,)), SETTINGS, outgoing=outgoing).put_state({"new": b"1"})
    assert list(hub.states.values()) == [{"new": b"1"}]
    assert outgoing.describe()[-1] == "a secret" and outgoing.describe().count("more") == 1


@pytest.mark.parametrize("restriction", [SecureSumPolicy, NoisePolicy, EvaluationPolicy])
def test_a_restriction_holds_for_the_kinds_of_other_features_in_any_order(restriction):
    orders = itertools.permutations([NewFeature(), StudyPolicy(), restriction()])
    (names,) = {tuple(kind.name for kind in combine(SETTINGS, policies).kinds) for policies in orders}
    assert "hello" in names and not {"new", "losses", "by_class"} & set(names)


def test_the_lists_of_kinds_name_only_declared_ones():
    assert {kind.name for kind in message_kinds().values()} >= {*ORDER, *WITH_SECURE_SUM, *WITHOUT_TRAINING}


def test_no_feature_sends_exact_values_past_the_accountant():
    """`describe_unnoised` looks only at the kinds of plain training."""
    exact = {name: kind for name, kind in message_kinds().items() if kind.with_noise is WithNoise.EXACT}
    assert exact and all(kind is BY_NAME.get(name) for name, kind in exact.items())


@pytest.mark.parametrize(("privacy", "sent"), [({}, 7), ({"secure_sum": 3}, 0)])
def test_a_final_model_has_a_sites_own_step_count_only_without_a_secure_sum(privacy, sent):
    setup = build_setup(degan.settings.build(VALUES | {"privacy": privacy}), 0)
    learner, hub = setup.learner, MemoryHub()
    state = learner.state
    learner.state = lambda wanted: (state(wanted)[0], {"classifier": 7})
    final_model.give(hub.bus(0, (1,)), setup.settings, learner, {}, {}, outgoing=setup.outgoing)

    (entries,) = hub.boards[0, "1", "result"].values()
    (fields,) = [msgpack.unpackb(body) for header, body in entries if decode_header(header).k == METADATA_KIND]
    assert fields["counters"]["classifier"] == sent
