"""Options and faults drawn together, and every round of every worker against a plain NumPy reference.

`draw.py` draws a run from a seed, `sessions.py` runs and records it, and `reference.py` says what it should have
returned. A case is named by its seed, and a failure shows the draw. The rounds in which a death and a join take effect
depend on timing.
"""

import copy
import itertools
import os

import numpy as np
import pytest

from tests.peers.draws import sessions
from tests.peers.draws.draw import draw_of
from tests.peers.draws.reference import is_close, is_finite, reference_of, repaired, rounded
from tests.support.tiers import release_except

# A seed that has found a bug joins the quick tier.
QUICK = [*range(84), 3356, 3965]
FIRST_SEED = int(os.environ.get("DEGAN_FIRST_SEED", 1100))
LONG = range(FIRST_SEED, FIRST_SEED + 168)
ON_REDIS = range(2000, 2014)


class MismatchError(AssertionError):
    def __init__(self, round, problem):
        super().__init__(f"round {round}: {problem}")
        self.round = round


def compare(reference, round, expected, seen):
    workers = sorted(expected.keys() & seen.keys())
    for worker in workers:
        found, wanted = seen[worker], expected[worker]
        if not is_close(found.values, wanted):
            index = np.argmax(abs(repaired(found.values) - repaired(wanted)))
            raise MismatchError(round, f"worker {worker} has {found.values[index]} at {index}, not {wanted[index]}")
        peers = tuple(sorted(set(reference.contributors.get(worker, ())) - {worker}))
        if found.peers not in (None, peers):
            raise MismatchError(round, f"worker {worker} names the contributors {found.peers}, not {peers}")
        if found.pending is not None and not is_close(found.pending, reference.pending[worker]):
            raise MismatchError(round, f"worker {worker} has other pending gradients")
    if reference.are_equal and not all(np.array_equal(seen[one].values, seen[workers[0]].values) for one in workers):
        raise MismatchError(round, "the workers' values are not bitwise equal")


def check_reports(reference, record, round, doubtful):
    """The buffers and statistics of an exchange. The buffers of the worker `doubtful` may count or not."""
    draw, outputs = reference.draw, record.outputs[round]
    ages, reference.collected = [round - one for one in reference.collected] or [0], []
    for worker, seen in outputs.items():
        if seen.stats is None or worker == doubtful:
            continue
        if seen.buffers is not None:
            groups = outputs.keys() - {doubtful}, record.inputs[round]
            means = [np.mean([draw.buffers(one, round) for one in group], axis=0) for group in groups]
            assert any(is_close(seen.buffers, mean) for mean in means), f"worker {worker} has other buffers"
        staleness = seen.stats["staleness_mean"], seen.stats["staleness_max"]
        assert draw.route == "direct" or staleness == (np.mean(ages), max(ages)), (staleness, ages)
        assert 0 <= staleness[0] <= staleness[1] <= draw.slack and seen.stats["parts"] == draw.parts, seen.stats
        assert seen.stats["dropped"].keys() <= {"not_finite", "diverged"}, seen.stats["dropped"]


def helpers_of(draw, record):
    """The workers whose values the joiner may have adopted."""
    worker, round, adopted = record.join
    if draw.exchange == "parameters" or (draw.exchange == "values" and draw.route == "all_reduce" and draw.slack):
        # `replay` compares them with the shared weights.
        return [one for one in record.outputs[round] if one != worker]
    held = {one: rounded(draw, seen.values) for one, seen in sorted(record.outputs[round].items())}
    helpers = [one for one in held if np.array_equal(held[one], rounded(draw, adopted), equal_nan=True)]
    assert helpers, f"worker {worker} has joined with values that nobody had after round {round}"
    return helpers


def replay(reference, record, is_last, victim, last_alive, helper):
    """Compare one session, in which `victim` contributes up to round `last_alive`."""
    draw, join = reference.draw, record.join
    reference.resume()
    for round in range(record.first + 1, record.last + 1):
        is_away = round > last_alive and (not join or round <= join.round)
        inputs = {w: x.copy() for w, x in sorted(record.inputs[round].items()) if not (is_away and w == victim)}
        is_admitting = join is not None and round == join.round
        is_synchronous = not draw.slack or (is_admitting and draw.route == "all_reduce")
        is_synchronous |= is_last and round == record.last and draw.ends_in_sync
        try:
            expected = reference.step(round, inputs, is_synchronous, record.outputs[round])
            check_reports(reference, record, round, victim if not join or round <= join.round else None)
        except AssertionError as error:
            raise MismatchError(round, error) from None
        compare(reference, round, expected, record.outputs[round])
        if is_admitting:
            shared = reference.join(join.worker, helper)
            adopted = record.outputs[round][helper].values if shared is None else shared
            if not is_close(rounded(draw, join.values), rounded(draw, adopted)):
                raise MismatchError(round, f"worker {join.worker} has joined with other values")

    if is_last and draw.exchange != "values" and record.last - record.first > draw.slack + 1:
        assert {record.outputs[record.last][worker].stop_at for worker in record.finals} == {record.last}
    if is_last:
        inputs = {worker: record.outputs[record.last][worker].values.copy() for worker in sorted(record.finals)}
        if draw.exchange == "gradients":
            inputs = {worker: np.zeros_like(values) for worker, values in inputs.items()}
        elif draw.has_module and draw.slack:
            inputs = {worker: rounded(draw, values) for worker, values in inputs.items()}
        compare(reference, record.last + 1, reference.finish(record.last, inputs, record.finals), record.finals)


def check_session(reference, session, record):
    """Return the reference after a session. All survivors must agree with one last round of the worker that died."""
    draw, victim, last_rounds = reference.draw, None, [record.last]
    if session.death:
        victim, dying = session.death.worker, record.first + session.death.round
        begun = dying + (victim in record.inputs[dying + 1])
        last_rounds = range(begun, max(record.first, dying - draw.slack - 2) - 1, -1)

    lost = {peer for outputs in record.outputs.values() for seen in outputs.values() for peer in seen.lost}
    assert lost <= ({victim} if session.death and session.death.writes is not None else set())

    failures = []
    for last_alive, helper in itertools.product(last_rounds, helpers_of(draw, record) if record.join else [None]):
        attempt = copy.deepcopy(reference)
        try:
            replay(attempt, record, session is draw.sessions[-1], victim, last_alive, helper)
            return attempt
        except MismatchError as failure:
            failures.append(failure)
    raise max(failures, key=lambda failure: failure.round)


def check_session_on_graph(reference, session, record):
    """A worker must use a recent state of each neighbour, unless one of the two dies."""
    draw, slack, public = reference.draw, reference.draw.slack, {}
    for worker, start in record.starts.items():
        inputs = {round: one[worker] for round, one in record.inputs.items() if worker in one}
        since = record.join.round if record.join and record.join.worker == worker else record.last
        public[worker] = reference.publish(start, {r: x for r, x in inputs.items() if r <= since})
        if since < record.last:
            helpers_of(draw, record)
            public[worker] |= reference.publish(record.join.values, {r: x for r, x in inputs.items() if r > since})

    for round, outputs in sorted(record.outputs.items()):
        is_troubled = session.death and round >= record.first + session.death.round - slack - 1
        for worker, seen in outputs.items():
            offers = []
            for peer in sorted(public.keys() - {worker}):
                is_loose = is_troubled and session.death.worker in (worker, peer)
                newest = record.last if is_loose else round + slack + bool(slack)
                states = [state for r, state in public[peer].items() if round - slack <= r <= newest]
                is_needed = not is_loose and round - slack > record.first and all(map(is_finite, states))
                if peer in seen.peers:
                    offers.append(states)
                elif is_needed and is_finite(public[worker][round]):
                    raise MismatchError(round, f"worker {worker} has left out worker {peer}")
            values, own = record.inputs[round][worker], public[worker][round]
            if is_finite(own) and not reference.explains(seen.values, values, own, offers):
                raise MismatchError(round, f"worker {worker} has no average of recent states of {seen.peers}")
    return reference


def check(seed, monkeypatch, redis_url=None):
    draw = draw_of(seed)
    print(draw)
    records = sessions.run(draw, monkeypatch, redis_url)
    is_on_graph = (draw.route, draw.exchange) == ("direct", "values")
    with np.errstate(invalid="ignore"):
        reference = reference_of(draw)
        for session, record in zip(draw.sessions, records, strict=True):
            reference = (check_session_on_graph if is_on_graph else check_session)(reference, session, record)


@pytest.mark.parametrize("seed", QUICK)
def test_every_round_of_a_draw_equals_the_reference(seed, monkeypatch):
    check(seed, monkeypatch)


@pytest.mark.release
@pytest.mark.parametrize("seed", LONG)
def test_more_draws(seed, monkeypatch):
    check(seed, monkeypatch)


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("seed", release_except(ON_REDIS, *ON_REDIS[:4]))
def test_draws_on_redis(seed, monkeypatch, redis_url):
    check(seed, monkeypatch, redis_url)
