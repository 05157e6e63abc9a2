"""The size of an outbox, the lead that a peer may have, and the rule that the options ask for; every figure by hand."""

from typing import Any

import numpy as np
import pytest

import degan.settings
from degan.core.runtime.partial_exchange.exchange_options import keep_rounds, min_keep_rounds
from peers.errors import StalledError
from peers.exchange import exchange
from peers.exchange.exchange import Exchange, make_rule
from peers.exchange.options import Options
from peers.rules.outer import OuterStep
from peers.types import PeerMessage, Slice
from peers.vectors import reduce as robust
from peers.vectors.buffers import BufferPool
from peers.vectors.update_filter import UpdateFilter
from tests.support.fleets import make_layout, term
from tests.support.leaves import plain
from tests.support.memory_bus import MemoryHub

MIB = 2**20


def settings(mode: dict[str, Any], bus: dict[str, Any] | None = None, **run: Any) -> degan.settings.Experiment:
    name = {"name": "partial_exchange"}
    return degan.settings.build(plain("seed", mode=name | mode, bus=bus or {}, run=run))


# --- the number of kept rounds -----------------------------------------------------------------


@pytest.mark.parametrize(
    ("slack", "parts", "expected"),
    [
        # Twice the bound and one more, the rounds after the last step, and one that is on its way.
        (0, 1, 4),
        (1, 1, 6),
        (2, 4, 11),
        (3, 1024, 1033),
        # A round with parts "auto" is as large as one of a single part.
        (2, "auto", 8),
    ],
)
def test_under_a_bound_the_kept_rounds_are_those_by_which_a_reader_may_lag(slack, parts, expected):
    made = settings({"slack": slack, "parts": parts}, {"unbounded_backlog": 7})
    assert min_keep_rounds(made) == expected


def test_without_a_bound_the_backlog_is_kept():
    made = settings({"slack": None}, {"unbounded_backlog": 7})
    assert min_keep_rounds(made) == 7


@pytest.mark.parametrize(
    ("slack", "budget", "every", "round_bytes", "expected"),
    [
        # The least number is 11 rounds, or 4; the rounds of a checkpoint come on top.
        (2, 10**9, 500, 1000, 500 + 11),
        (2, 10**9, 0, 1000, 11),
        (2, 0, 500, 1000, 11),
        (2, 10_999, 500, 1000, 11),
        (2, 12_000, 500, 1000, 12),
        (2, 12_999, 500, 1000, 12),
        (2, 10**9, 500, 0, 511),
        # The default budget is 64 MiB, and eight times as much with slack 0.
        (2, None, 500, MIB, 64),
        (0, None, 600, MIB, 512),
        (0, None, 500, MIB, 500 + 7),
        (None, None, 500, MIB, 64),
    ],
)
def test_the_rounds_since_a_checkpoint_are_kept_for_a_replay_where_they_fit(
    slack, budget, every, round_bytes, expected
):
    made = settings({"slack": slack}, {"replay_bytes": budget, "unbounded_backlog": 5}, checkpoint_every=every)
    assert keep_rounds(made, round_bytes) == expected


def test_a_checkpoint_is_saved_with_every_snapshot_by_default():
    assert keep_rounds(settings({"slack": 2}, {"replay_bytes": 10**9}, snapshot_every=50), 1000) == 61
    assert settings({}, snapshot_every=50).checkpoint_every == 50
    assert settings({}, snapshot_every=50, checkpoint_every=0).checkpoint_every == 0
    assert settings({}, snapshot_every=50, checkpoint_every=7).checkpoint_every == 7


# --- the size of an outbox ---------------------------------------------------------------------


@pytest.mark.parametrize(
    ("parts", "state_size", "periods", "expected"),
    [
        # The rounds, and sixteen small messages.
        (2, 3, (), (20 + 16, 7 + 16)),
        (2, 0, (4,), (20 + 16, 7 + 16)),
        # A state follows every fourth and every tenth step: the states of the kept rounds, and two more of each kind.
        (2, 3, (4,), (20 + 7 + 16, 7 + 3 + 16)),
        (2, 3, (4, 10), (20 + 7 + 4 + 16, 7 + 3 + 2 + 16)),
    ],
)
def test_how_many_entries_an_outbox_keeps(parts, state_size, periods, expected):
    layout = make_layout(10, parts, state_size=state_size)
    made = Options(keep_rounds=20, least_rounds=7, sync_periods=periods)
    outbox = layout.outbox(made)
    assert (outbox.entries, outbox.least_entries) == expected
    assert outbox.state_entries == expected[0] - 20 - 16
    # Without min_keep_rounds all of the entries are needed.
    alike = layout.outbox(Options(keep_rounds=20, sync_periods=periods))
    assert (alike.entries, alike.least_entries) == (expected[0], expected[0])


def test_an_outbox_has_room_for_a_round_of_many_parts():
    layout = make_layout(10, "auto")
    assert layout.outbox(Options(keep_rounds=20)).entries == 20 + max(layout.parts) + 16


def test_a_round_of_several_entries_takes_the_room_of_several():
    size = 600_000
    layout = make_layout(size, 1, state_size=300_000)
    # An entry of the raw codec has 262,144 values at most.
    assert (layout.entries_per_round(), layout.entries_per_state()) == (3, 2)
    assert layout.outbox(Options(keep_rounds=20, sync_periods=(4,))).entries == 20 * 3 + 7 * 2 + 16
    assert layout.largest_payload_bytes() == 4 * 262_144


# --- rules and gates from options --------------------------------------------------------------


class Made:
    """A stand-in for a rule that keeps its arguments."""

    def __init__(self, *arguments: Any, **named: Any):
        self.arguments, self.named = arguments, named


def made_by(monkeypatch, **some: Any) -> tuple[str, dict[str, Any]]:
    """The name of the rule that the options ask for, and its arguments."""
    kinds = {}
    for name in ("ParameterRule", "GradientMessages"):
        kinds[name] = type(name, (Made,), {})
        monkeypatch.setattr(exchange, name, kinds[name])
    layout = make_layout(10)
    initial, buffers, lines = np.zeros(10, np.float32), BufferPool(), []
    rule = make_rule(
        Options(keep_rounds=33, norm_gate=6.0, offences=4, **some), 1, layout, initial, buffers, lines.append
    )
    assert rule.arguments[:2] == (1, layout)
    assert any(value is buffers for value in (*rule.arguments, *rule.named.values()))
    is_alike = decides_alike(rule.named["screen"], lines)
    return type(rule).__name__, rule.named | {"is_alike": is_alike, "arguments": rule.arguments}


def decides_alike(screen: UpdateFilter, lines: list[str]) -> bool:
    """Whether a refused message, which only we may have seen, bans nobody.

    The screen is that of worker 1, with a gate of 6 medians and a ban after 4 offences.
    """
    part = Slice(0, 10)
    for _ in range(8):
        screen.usable(part, [term(0, "a", 1.0), term(2, "a", 1.0)])
    assert screen.usable(part, [term(0, "a", 1.0), term(2, "a", 6.0), term(3, "a", 6.1)]) == {0, 2}
    for _ in range(4):
        assert not lines
        screen.usable(part, [term(1, "a", np.inf)])
    assert len(lines) == 1 and lines[0].startswith("this worker is banned: 4 of its contributions")
    for _ in range(4):
        screen.note_invalid(2, "a")
    screen.usable(part, [])
    return not screen.is_banned(2)


@pytest.mark.parametrize("reduce", ["mean", "median", "clipped_mean", "trimmed_mean", "centered_clip"])
@pytest.mark.parametrize("slack", [None, 3])
def test_the_rule_of_parameters(monkeypatch, reduce, slack):
    name, found = made_by(monkeypatch, exchange="parameters", slack=slack, reduce=reduce, byzantine=2, own="immediate")
    assert name == "ParameterRule" and found["arguments"][2].size == 10
    assert found["arguments"][3:5] == (slack, 33)
    assert found["measures_norms"] == (reduce == "clipped_mean")
    assert found["is_alike"] == (slack is not None), "without a bound each sees others"
    check_rule(found["reduce"], reduce)


@pytest.mark.parametrize("reduce", ["mean", "sum", "median", "clipped_mean", "trimmed_mean", "centered_clip"])
@pytest.mark.parametrize(("own", "slack"), [("immediate", None), ("immediate", 3), ("delayed", 3)])
def test_the_rule_of_gradients(monkeypatch, reduce, own, slack):
    some = {"own": own, "slack": slack, "reduce": reduce, "byzantine": 2}
    name, found = made_by(monkeypatch, exchange="gradients", **some)
    rule, lag = found["arguments"][2:4]
    assert name == "GradientMessages" and rule.take_all().size == 10
    assert lag == slack
    assert rule.is_delayed == found["is_alike"] == (own == "delayed")
    assert rule.divisor(3) == (3 if reduce == "mean" else 1)
    if reduce in ("mean", "sum"):
        assert found["reduce"] is None
    else:
        check_rule(found["reduce"], reduce)


def check_rule(found: robust.Reduce, name: str) -> None:
    """Check a rule by its result for five vectors, two of which may be bad."""
    vectors = [np.array([value], np.float32) for value in (1.0, 2.0, 4.0, 50.0, 90.0)]
    expected = {"mean": 29.4, "sum": 29.4, "median": 4.0, "trimmed_mean": 4.0, "clipped_mean": 3.0}
    if name in expected:
        assert found(vectors)[0] == pytest.approx(expected[name])
    else:
        assert found(vectors)[0] == robust.centered_clip(vectors)[0]


def test_the_bound_that_the_options_ask_for():
    made = Options(slack=2, stall_timeout_s=0.0, min_peers=1)
    bus = MemoryHub().bus(1, (0, 2, 3))
    whole = Exchange(bus, make_layout(10, 3), np.zeros(10, np.float32), made, lambda line: None)
    roster, bound = whole.roster, whole.bound
    for peer in (0, 2):
        roster.admit(peer, 0)
        roster.note(peer, 1)
    # A lag of two rounds is within the bound, and worker 3 is absent.
    assert bound.wait(3) == (0, 2)
    with pytest.raises(StalledError, match="worker 0 .*clock is 1.*round 4"):
        bound.wait(4)
    for peer in (0, 2):
        roster.drop(peer, "its lease has expired")
    with pytest.raises(StalledError, match=r"1 more peers \("):
        bound.wait(3)
    whole.close()


def test_a_joiner_of_a_stream_takes_part_in_the_alignment_that_is_due():
    options, layout = Options(exchange="parameters", slack=0, outer=OuterStep()), make_layout(4, 1)
    helper, apart, joiner = (make_rule(options, k, layout, np.full(4, k, np.float32), BufferPool()) for k in range(3))
    values, part = np.ones(4, np.float32), layout.schedule.whole
    list(helper.encode(helper.offer(1, part, values), {}))
    theirs = apart.offer(1, part, values)
    helper.collect(1, values, [PeerMessage("part", 1, "a", 1, part, theirs.values, extras=theirs.extras)], 1)
    assert helper.void_rounds == 1

    joiner.load_shared(*helper.shared(), 0, 1, 1)
    assert helper.offer(2, part, values).is_whole and joiner.offer(2, part, values).is_whole
