"""The protocol that `assemble` selects for rounds, and that a run never starts without its protection."""

import pytest
import torch

import degan.settings
from degan import assemble
from degan.assemble_outgoing import outgoing_of
from degan.core.runtime.context import Context
from degan.core.runtime.program import Program
from degan.core.runtime.rounds.runner import RoundsRunner
from degan.core.runtime.stand_in import StandIn
from degan.core.runtime.training import Training
from degan.errors import UsageError
from degan.training.tasks.task_learner import TaskLearner
from tests.support.runners import silent

SECURE, PRIVATE = {"secure_sum": 3}, {"epsilon": 3}


def settings_of(**privacy):
    values = {
        "name": "protocol",
        "peers": [f"redis://localhost/{worker}" for worker in range(5)],
        "data": {"name": "mnist"},
        "classifier": {"name": "private" if "epsilon" in privacy else "mlp"},
        "mode": {"name": "federated", "leaders": 2},
        "privacy": privacy,
    }
    return degan.settings.build(values)


def context_of(settings):
    learner = TaskLearner(settings_of(), (1, 4, 4), 2, torch.device("cpu"))
    return Context(settings, 4, learner, {}, {"samples": 7}, silent, outgoing_of(settings))


@pytest.mark.parametrize(
    ("privacy", "algorithm", "answer", "followed"),
    [
        ({}, "Federated", "result", (0, 1)),
        (SECURE, "Federated", "masked", (0, 1, 2, 3)),
        (PRIVATE, "PrivateRounds", "result", (0, 1)),
        (SECURE | PRIVATE, "PrivateRounds", "masked", (0, 1, 2, 3)),
    ],
)
def test_the_privacy_settings_select_what_is_computed_and_how_it_travels(privacy, algorithm, answer, followed):
    protocol = assemble.program_of(settings_of(**privacy))
    assert (protocol.algorithm.__name__, protocol.answer_kind) == (algorithm, answer)
    assert protocol.followed_peers(4) == followed


@pytest.mark.parametrize("privacy", [SECURE, SECURE | PRIVATE])
def test_a_secure_sum_makes_no_keys_without_its_guard(privacy):
    settings = settings_of(**privacy)
    with pytest.raises(TypeError, match="before_mask"):
        assemble.program_of(settings).side(context_of(settings))


def test_a_private_run_does_not_start_without_its_ledger():
    settings = settings_of(**PRIVATE)
    training = Training(settings, StandIn(settings, context_of(settings).learner), silent)
    with pytest.raises(UsageError, match="ledger"):
        assemble.program_of(settings).driver(4, training).start({})


def test_rounds_have_no_default_protocol():
    settings = settings_of(**SECURE)
    with pytest.raises(AssertionError, match="protocol"):
        RoundsRunner.open(Program(settings, assemble.algorithm_class(settings.mode)), context_of(settings))


def test_the_guard_gets_the_weight_of_each_seat_before_a_mask_is_made():
    seen = []
    protocol = assemble.program_of(settings_of(**SECURE), seen.append)
    keyrings = [protocol.create_keyring(worker, samples, None, silent) for worker, samples in enumerate((10, 40, 26))]
    keyrings[0].pair_masks([keyring.card for keyring in keyrings], [])
    assert seen == [dict(zip(keyrings[0].seats, (10, 40, 26), strict=False))]
