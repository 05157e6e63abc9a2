"""Signed experiments: only the organiser's own record passes, at its own number and in its own study."""

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from degan.features.study.organiser.commands import progress
from degan.features.study.relay.relay_queue import SiteState
from degan.features.study.service import schedule
from degan.features.study.submission import InvalidRecordError, QueueIndex, Submission, sign, verify_submission

KEY = Ed25519PrivateKey.from_private_bytes(bytes(range(32)))
PUBLIC = KEY.public_key().public_bytes_raw().hex()


def submitted(number=1, seats="abc", needed=2, trainers=None):
    counts = {"trainers": trainers or len(seats), "needed": needed}
    return Submission(
        study="s", number=number, name="n", seats=tuple(seats), settings="seed: 1", submitted=0, expires=100, **counts
    )


def test_the_organisers_record_passes():
    assert verify_submission(sign(submitted(), KEY), 1, PUBLIC, "s") == submitted()


@pytest.mark.parametrize(
    ("signed", "word"),
    [
        (sign(submitted(), Ed25519PrivateKey.from_private_bytes(bytes(32))), "forged"),
        (sign(submitted(), KEY).replace(b"seed: 1", b"seed: 2"), "altered"),
        (sign(submitted(), KEY).replace(b'"expires":100', b'"expires":900'), "altered"),
        (sign(QueueIndex("s"), KEY), "forged"),
        (b"", "forged"),
        (sign(submitted(2), KEY), "replay"),
        (sign(msgspec.structs.replace(submitted(), study="t"), KEY), "another study"),
        (KEY.sign(b'degan experiment\n{"new":1}') + b'{"new":1}', "newer"),
    ],
    ids=["key", "settings", "expiry", "index", "empty", "number", "study", "version"],
)
def test_any_other_record_is_refused(signed, word):
    with pytest.raises(InvalidRecordError, match=word):
        verify_submission(signed, 1, PUBLIC, "s")


def states(**rows):
    """By seat, the states of experiments 1, 2 and so on; `busy` is running past the rendezvous."""
    return {
        seat: {
            number: SiteState("running", is_busy=True) if word == "busy" else SiteState(word)
            for number, word in enumerate(row.split(), 1)
        }
        for seat, row in rows.items()
    }


BOTH = "accepted accepted"


@pytest.mark.parametrize(
    ("rows", "online", "expected"),
    [
        ((BOTH, BOTH, BOTH), "abc", (1, 1, 1)),
        ((BOTH, BOTH, "declined accepted"), "abc", (1, 1, None)),
        ((BOTH, BOTH, BOTH), "ab", (1, 1, None)),
        ((BOTH, BOTH, BOTH), "a", (None, None, None)),
        ((BOTH, "waiting accepted", "declined accepted"), "abc", (2, 2, 2)),
        (("accepted busy", "accepted busy", BOTH), "abc", (2, 2, 2)),
        (("busy accepted", "failed declined", BOTH), "abc", (1, None, 1)),
        (("finished accepted", "finished accepted", BOTH), "abc", (2, 2, 2)),
        (("finished finished", "finished finished", BOTH), "c", (None, None, 1)),
    ],
)
def test_sites_take_the_oldest_experiment_with_enough_free_sites(rows, online, expected):
    plan = schedule.plan([submitted(1), submitted(2)], states(**dict(zip("abc", rows, strict=True))), set(online))
    assert tuple(map(plan.get, "abc")) == expected


def test_a_testing_site_makes_no_quorum_and_tests_in_order():
    queue = [submitted(number, trainers=2) for number in (1, 2)]
    assert schedule.plan(queue, states(a=BOTH, b=BOTH, c=BOTH), {"a", "c"}) == {}
    rows = states(a="finished busy", b="finished busy", c=BOTH)
    assert schedule.plan(queue, rows, set("abc")) == {"a": 2, "b": 2, "c": 1}


def test_nobody_waits_for_a_site_that_is_offline_or_unwilling_but_all_for_an_undecided_one():
    rows = states(a="running", b="accepted", c="waiting", d="failed")
    assert schedule.absent_workers(submitted(seats="abcde"), rows, set("acde")) == [1, 2, 3]


@pytest.mark.parametrize(
    ("row", "online", "is_stopped", "now", "expected"),
    [
        ("accepted waiting declined", "abc", False, 0, "queued"),
        ("accepted declined declined", "abc", False, 0, "blocked"),
        ("accepted failed declined", "abc", False, 0, "failed"),
        ("running running declined", "abc", False, 200, "running"),
        ("running running declined", "c", False, 0, "queued"),
        ("finished finished accepted", "abc", False, 0, "running"),
        ("finished finished running", "ab", False, 200, "finished"),
        ("accepted accepted unseen", "", True, 0, "stopped"),
        ("accepted waiting unseen", "ab", False, 200, "expired"),
    ],
)
def test_the_state_of_an_experiment(row, online, is_stopped, now, expected):
    rows = states(**dict(zip("abc", row.split(), strict=True)))
    assert progress(submitted(), rows, set(online), is_stopped, now).state == expected


@pytest.mark.parametrize(
    ("kind", "is_stopped", "expected"),
    [("stats", False, "blocked"), ("stats", True, "finished"), ("train", False, "finished")],
)
def test_statistics_are_not_finished_while_a_site_holds_its_answer(kind, is_stopped, expected):
    request = msgspec.structs.replace(submitted(needed=0), kind=kind)
    found = progress(request, states(a="finished", b="waiting", c="declined"), set("abc"), is_stopped, 0)
    assert found.state == expected and ("from b until" in found.detail) == (expected == "blocked")
