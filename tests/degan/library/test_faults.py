"""The invariant of each published algorithm under the faults that a run survives, on real runners and in the arena."""

import copy
import functools
import importlib
import itertools
import shutil
import threading
from collections import defaultdict
from typing import NamedTuple

import numpy as np
import pytest

import degan
import degan.settings
from degan.algorithms import OnGraph
from degan.core.runtime.final_exchange.bundles import Bundles
from degan.core.runtime.rounds.aggregator import MeansOnce
from degan.core.runtime.stand_in import StandIn
from degan.datasets import load
from degan.features.arena import world
from degan.features.arena.conditions import Conditions, TraceChange
from degan.features.arena.world.workers import World
from degan.settings.algorithms import library_names
from degan.storage.artifacts.checkpoints import read
from peers.neighbours.weighing import StateMixer
from tests.degan.library.faults import AT, ENDLESS, VICTIM, Fleet, experiment, simulate
from tests.degan.library.teams import WORKERS, settings_of
from tests.support import ends
from tests.support.fleets import HANG_S, in_threads
from tests.support.memory_bus import MemoryHub
from tests.support.pacing import keep_in_step
from tests.support.tiers import release_except

FAULTS = "late", "void", "death", "return", "empty"
PLACES = "real", "arena"
IN_ROUNDS = "fedavg", "fedprox", "fednova", "scaffold", "diloco", "slowmo", "fedadam", "fedper"
ON_GRAPHS = "dpsgd", "choco", "epidemic_learning", "gradient_tracking"
AT_THE_END = "parallel_sgd", "mixture"
# On graphs, with invariants of another kind.
OF_THEIR_OWN = "push_sum", "sparseloco"
OTHERS = list(range(VICTIM))


def test_every_algorithm_states_an_invariant_and_is_tested_here():
    assert sorted([*IN_ROUNDS, *ON_GRAPHS, *AT_THE_END, *OF_THEIR_OWN]) == library_names()
    assert all("Invariant: " in importlib.import_module(f"degan.library.{name}").__doc__ for name in library_names())


def cases(names):
    return list(itertools.product(names, FAULTS, PLACES))


def class_of(name):
    return getattr(importlib.import_module(f"degan.library.{name}"), settings_of(name, "gan").mode.algorithm)


def play(place, name, fault, more, victim=VICTIM, **mode):
    if place == "real":
        Fleet(experiment(name, fault, ENDLESS, **mode), fault, more, victim).run()
    else:
        simulate(experiment(name, fault, AT + more + 10, **mode), fault, victim)


def is_rehearsal(algorithm):
    return isinstance(algorithm._training.learner, StandIn)


def assert_close(found, expected):
    np.testing.assert_allclose(found, expected, atol=1e-5, rtol=1e-5)


# --- rounds ---------------------------------------------------------------------------------------


class Merge(NamedTuple):
    leader: int
    round: int
    before: dict
    answers: dict
    weights: dict
    after: dict


class Rounds:
    """All calls of an algorithm in rounds.

    Attributes:
        answered: by worker and round, what it was asked and what it has answered; a new leader may repeat a round.
        algorithms: by worker, its newest object that has answered.
    """

    def __init__(self, name, monkeypatch):
        kind = class_of(name)
        answer, merge = kind.answer, kind.merge
        self.merges, self.answered, self.algorithms = [], defaultdict(list), {}

        def noted_answer(one, asked):
            found = answer(one, asked)
            if not is_rehearsal(one):
                self.answered[one.worker, one.t].append(copy.deepcopy((asked, found)))
                self.algorithms[one.worker] = one
            return found

        def noted_merge(one, shared, answers):
            before = copy.deepcopy(shared)
            found = merge(one, shared, answers)
            if not is_rehearsal(one):
                # A leader that sums on arrival no longer has the answers.
                newest = {worker: self.answered[worker, one.t][-1][1] for worker in answers}
                given = newest if isinstance(answers, MeansOnce) else dict(answers)
                self.merges.append(Merge(one.worker, one.t, before, given, dict(answers.weights), copy.deepcopy(found)))
            return found

        monkeypatch.setattr(kind, "answer", noted_answer)
        monkeypatch.setattr(kind, "merge", noted_merge)


def by_the_paper(name, merge):
    """The shared vectors after a merge, with the default settings; without SCAFFOLD's control."""
    before = merge.before
    names = next(iter(merge.answers.values()))
    mean = {key: sum(merge.weights[w] * answer[key] for w, answer in merge.answers.items()) for key in names}
    if name == "fednova":
        return {"model": before["model"] + mean["work"] * mean["change"]}
    change = mean["model"] - before["model"]
    if name == "diloco":
        velocity = 0.9 * before["velocity"] - change
        return {"model": before["model"] - 0.7 * (0.9 * velocity - change), "velocity": velocity}
    if name == "slowmo":
        momentum = 0.5 * before["momentum"] - change
        return {"model": before["model"] - momentum, "momentum": momentum}
    if name == "fedadam":
        m, v = 0.9 * before["m"] + 0.1 * change, 0.99 * before["v"] + 0.01 * change**2
        return {"model": before["model"] + 0.01 * m / (np.sqrt(v) + 1e-3), "m": m, "v": v}
    return {"model": mean["model"]}


def assert_one_chain(name, rounds):
    """Each merge continues the one before, with the answers to that very model."""
    for earlier, merge in zip([None, *rounds.merges], rounds.merges, strict=False):
        assert sum(merge.weights.values()) == pytest.approx(1)
        if earlier is not None:
            # A leader's last round may die with it.
            states = [earlier.after] if earlier.leader == merge.leader else [earlier.after, earlier.before]
            assert any(all(np.array_equal(merge.before[key], one[key]) for key in one) for one in states)
        for worker, answer in merge.answers.items():
            assert any(
                np.array_equal(asked["model"], merge.before["model"])
                and all(np.array_equal(answer[key], given[key]) for key in given)
                for asked, given in rounds.answered[worker, merge.round]
            )
        for key, expected in by_the_paper(name, merge).items():
            assert_close(merge.after[key], expected)


def mode_of(fault):
    deadline_s = 0.4 if fault in ("late", "void") else 20
    deadline = {"floor_s": deadline_s, "ceiling_s": deadline_s}
    return {"fraction": 1.0, "local_steps": 1, "deadline": deadline, "quorum": 1.0 if fault == "void" else 0.5}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "fault", "place"),
    release_except(
        cases(IN_ROUNDS),
        ("fedavg", "empty", "real"),
        ("scaffold", "void", "real"),
        ("diloco", "death", "real"),
        ("slowmo", "death", "arena"),
        ("fedadam", "death", "arena"),
        ("fedper", "void", "arena"),
    ),
)
def test_rounds_keep_their_invariant(name, fault, place, monkeypatch):
    rounds = Rounds(name, monkeypatch)
    play(place, name, fault, 3, kind="mlp" if name == "fedper" else "logistic", **mode_of(fault))
    merged = {merge.round: sorted(merge.answers) for merge in rounds.merges}
    assert AT not in merged if fault == "void" else VICTIM not in merged[AT]
    assert any(VICTIM in merged[round] for round in merged if round > AT) == (fault not in ("death", "empty"))
    assert_one_chain(name, rounds)
    if name != "scaffold":
        return

    controls = dict.fromkeys(rounds.algorithms, np.zeros_like(rounds.merges[0].after["control"]))
    for merge in rounds.merges:
        for worker in merge.answers if fault != "return" else ():
            # The gradient of one step is its control, and the step is corrected by the control that was merged last.
            ((asked, given),) = rounds.answered[worker, merge.round]
            corrected = given["control"] + asked["control"] - controls[worker]
            assert_close(given["model"], asked["model"] - 0.2 * corrected)
        controls |= {worker: answer["control"] for worker, answer in merge.answers.items()}
        # The arena takes an empty seat for a worker until its lease has ended.
        if (fault, place, merge.round) != ("empty", "arena", 1):
            assert_close(merge.after["control"], np.mean(list(controls.values()), axis=0))
    assert_close(merge.after["control"], np.mean([one.control for one in rounds.algorithms.values()], axis=0))


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("name", ["scaffold", "diloco"])
def test_the_next_leader_continues_with_all_shared_vectors(name, place, monkeypatch):
    rounds = Rounds(name, monkeypatch)
    play(place, name, "death", 3, victim=0, **mode_of("death"))
    assert (rounds.merges[0].leader, rounds.merges[-1].leader) == (0, 1)
    if name == "scaffold":
        live = [rounds.algorithms[worker].control for worker in range(1, WORKERS)]
        assert_close(rounds.merges[-1].after["control"], np.mean(live, axis=0))
    assert_one_chain(name, rounds)


@pytest.mark.slow
def test_a_late_answer_to_the_last_round_is_undone_before_the_checkpoint(monkeypatch):
    rounds = Rounds("scaffold", monkeypatch)
    play("real", "scaffold", "late", 0, **mode_of("late"))
    assert (VICTIM, AT) in rounds.answered
    assert_close(rounds.merges[-1].after["control"], np.mean([x.control for x in rounds.algorithms.values()], axis=0))


# --- graphs ---------------------------------------------------------------------------------------


class Exchange(NamedTuple):
    given: np.ndarray
    weights: dict
    ages: dict
    mean: np.ndarray
    algorithm: OnGraph


def noted_exchanges(monkeypatch, fault):
    """By step and worker, the exchanges of a run.

    The state of a neighbour is late for worker 0, and in a void step none reaches it. The others get all of theirs.
    """
    found, exchange, weigh = defaultdict(dict), OnGraph.exchange, StateMixer.weigh

    def noted(one, **vectors):
        received = exchange(one, **vectors)
        if not is_rehearsal(one):
            found[one.t][one.worker] = Exchange(
                vectors["model"], dict(received.weights), dict(received.ages), received.mean("model"), one
            )
        return received

    def with_losses(weighing, round, states, *others):
        if (weighing._me, round) == (0, AT) and fault in ("late", "void"):
            assert states
            states = {} if fault == "void" else dict(list(states.items())[1:])
        return weigh(weighing, round, states, *others)

    monkeypatch.setattr(OnGraph, "exchange", noted)
    monkeypatch.setattr(StateMixer, "weigh", with_losses)
    return found


def assert_corrections_cancel(exchanges):
    corrections = [one.algorithm.correction for one in exchanges[max(exchanges)].values()]
    assert np.abs(corrections).max() > 0.02
    assert_close(np.sum(corrections, axis=0), 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "fault", "place"),
    release_except(
        cases(ON_GRAPHS),
        ("dpsgd", "void", "arena"),
        ("choco", "empty", "real"),
        ("epidemic_learning", "return", "arena"),
        ("gradient_tracking", "death", "arena"),
    ),
)
def test_graphs_keep_their_invariant(name, fault, place, monkeypatch):
    exchanges = noted_exchanges(monkeypatch, fault)
    graph = {"kind": "epidemic", "degree": 3} if name == "epidemic_learning" else {"kind": "ring"}
    play(place, name, fault, 50 if name == "gradient_tracking" else 8, graph=graph, local_steps=1)
    last = exchanges[max(exchanges)]
    assert len(exchanges[AT][0].weights) <= graph.get("degree", 2)
    assert sorted(last) == (OTHERS if fault in ("death", "empty") else [*OTHERS, VICTIM])

    for step, of_step in exchanges.items():
        for one in of_step.values():
            assert sum(one.weights.values()) == pytest.approx(1) and min(one.weights.values()) > 0
            if name != "choco":
                # A worker that has just joined may be behind its neighbours.
                used = {worker: exchanges[step - age][worker].given for worker, age in one.ages.items()}
                assert_close(one.mean, sum(weight * used[worker] for worker, weight in one.weights.items()))
    if name != "epidemic_learning":
        assert_close(sum(one.mean for one in last.values()), sum(one.given for one in last.values()))
    if name == "gradient_tracking":
        assert_corrections_cancel(exchanges)


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("name", "fault", "place"),
    release_except(
        cases(OF_THEIR_OWN),
        ("push_sum", "void", "real"),
        ("push_sum", "void", "arena"),
        ("push_sum", "empty", "arena"),
        ("sparseloco", "late", "real"),
        ("sparseloco", "empty", "real"),
    ),
)
def test_push_sum_keeps_its_mass_and_sparseloco_its_common_step(name, fault, place, monkeypatch):
    kind, steps, heard = class_of(name), defaultdict(dict), {}
    step, exchange, weigh = kind.step, OnGraph.exchange, StateMixer.weigh

    def noted_exchange(one, each=None, **vectors):
        received = exchange(one, each, **vectors)
        heard[one.worker] = dict(received)
        return received

    def noted_step(one):
        before = one.model
        step(one)
        if not is_rehearsal(one):
            steps[one.t][one.worker] = before, one.model, heard[one.worker], getattr(one, "mass", None)

    def with_losses(weighing, round, states, *others):
        if (weighing._me, round) == (0, AT) and fault in ("late", "void"):
            states = {} if fault == "void" else dict(list(states.items())[1:])
        return weigh(weighing, round, states, *others)

    monkeypatch.setattr(kind, "step", noted_step)
    monkeypatch.setattr(OnGraph, "exchange", noted_exchange)
    monkeypatch.setattr(StateMixer, "weigh", with_losses)
    play(place, name, fault, 8, local_steps=1)
    complete = 2 if name == "push_sum" else WORKERS
    assert any(len(received) < complete for of_step in steps.values() for *_, received, _ in of_step.values())
    for of_step in steps.values():
        changes = defaultdict(list)
        for before, after, received, mass in of_step.values():
            changes[tuple(received)].append(after - before)
            if name == "push_sum":
                # Each worker has one sender and one reader, so its mass stays 1 whoever is missing.
                assert mass == pytest.approx(1)
                assert_close(after, np.mean([one["model"] for one in received.values()], axis=0))
        for alike in changes.values() if name == "sparseloco" else ():
            assert np.abs(alike[0]).max() > 0
            assert_close(alike, np.broadcast_to(alike[0], np.shape(alike)))


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(
    "mode",
    [
        {"graph": {"kind": "epidemic", "degree": 1}},
        {"graph": {"kind": "star"}, "weights": "uniform", "dropout": {"rate": 0.2}},
        {"graph": {"kind": "ring"}, "noise": {"kind": "muffliato", "std": 0.01, "seed": 1}, "averaging_rounds": 2},
    ],
    ids=["epidemic", "uniform", "noise"],
)
def test_the_corrections_of_gradient_tracking_cancel_without_a_repair(mode, place, monkeypatch):
    exchanges = noted_exchanges(monkeypatch, None)
    play(place, "gradient_tracking", "late", 3, local_steps=1, **mode)
    assert_corrections_cancel(exchanges)


# --- at the end -----------------------------------------------------------------------------------


class Hub(MemoryHub):
    """Each bus is of a new incarnation."""

    numbers = itertools.count()

    def bus(self, worker, peers, incarnation):
        return super().bus(worker, peers, f"{incarnation}-{next(self.numbers)}")


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(("name", "fault", "place"), cases(AT_THE_END))
def test_the_end_is_made_of_those_that_came(name, fault, place, monkeypatch, tmp_path):
    kind = class_of(name)
    given, ended, step, give, finish = {}, {}, kind.step, kind.give, kind.finish
    network = "ema" if name == "mixture" else "classifier"

    def mortal_step(one):
        if (place, one.t) == ("real", 1) and not is_rehearsal(one):
            # A life of a few milliseconds could be over before a peer has looked at its lease.
            begun.add(one.worker)
            if len(begun) == len(OTHERS) + (fault != "empty"):
                have_met.set()
            assert have_met.wait(HANG_S)
        if (place, one.worker, one.t) == ("real", VICTIM, AT) and not is_rehearsal(one):
            if fault == "late":
                assert is_over.wait(HANG_S)
            elif not has_died.is_set():
                has_died.set()
                raise ends.Killed
        step(one)

    def noted_give(one):
        if not is_rehearsal(one):
            given[one.worker] = one.network(network)
        return give(one)

    def noted_finish(one, received):
        finish(one, received)
        if not is_rehearsal(one):
            assert all(np.array_equal(received[worker][network], given[worker]) for worker in received)
            ended[one.worker] = one.network(network), dict(received.weights)
        if ended.keys() >= set(OTHERS):
            is_over.set()
        if (place, fault, one.worker) == ("real", "return", VICTIM):
            # The others learn of an incarnation from its lease, which this quick one would hold too briefly.
            assert is_over.wait(HANG_S)

    begun, have_met, is_over, has_died = set(), threading.Event(), threading.Event(), threading.Event()
    for method, noted in (("step", mortal_step), ("give", noted_give), ("finish", noted_finish)):
        monkeypatch.setattr(kind, method, noted)
    gather, have_given = Bundles.gather, threading.Barrier(len(OTHERS), timeout=HANG_S)

    def gather_together(bundles, bus, incarnations):
        """Only the victim's bundle may miss the deadline."""
        if bus.worker != VICTIM:
            have_given.wait()
        gather(bundles, bus, incarnations)

    monkeypatch.setattr(Bundles, "gather", gather_together)
    quorum = 1.0 if fault in ("void", "return") else 0.75
    settings = experiment(
        name,
        fault,
        6,
        kind="gan" if name == "mixture" else "logistic",
        codec="raw",
        deadline_s=30 if fault == "return" else 2 if place == "arena" else 0.1,
        quorum=quorum,
    )
    if place == "arena":
        slow = Conditions(trace=(TraceChange(0, VICTIM, {"speed": 1e-3}),))
        if fault == "late":
            world.play(World(settings, load(settings.data, 8, "train"), slow))
        elif fault == "return":
            world.play(World(settings, load(settings.data, 8, "train"), Conditions(deaths=0.25, away=0.1)))
        else:
            simulate(settings, "death" if fault == "void" else fault)
    elif fault == "void":
        with pytest.raises(degan.settings.UsageError, match="mode.quorum"):
            ends.live(settings, tmp_path)
    elif fault == "return":
        live = functools.partial(ends.live, settings, tmp_path, hub=Hub())
        is_closed = threading.Event()

        def watch(worker, mode):
            if worker == VICTIM:
                close = mode.close
                mode.close = lambda: (close(), is_closed.set())

        in_threads([lambda: is_closed.wait(HANG_S) and live([VICTIM]), lambda: live(change=watch)])
    else:
        ends.live(settings, tmp_path, OTHERS if fault == "empty" else None)

    if fault == "void":
        assert not ended
        return
    assert sorted(ended[0][1]) == (OTHERS if fault != "return" else [*OTHERS, VICTIM])
    assert (VICTIM in ended) == (fault in ("late", "return"))
    for model, weights in ended.values():
        assert sum(weights.values()) == pytest.approx(1)
        if name == "parallel_sgd":
            assert_close(model, sum(weight * given[worker] for worker, weight in weights.items()))


# --- a resume -------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    "mode",
    [
        {"name": "scaffold", "local_steps": 1},
        # With a share that drops values one repair follows the other; the checkpoint is in the first.
        {"name": "gradient_tracking", "local_steps": 1, "graph": {"kind": "ring"}, "share": {"kind": "topk"}},
    ],
    ids=lambda mode: mode["name"],
)
def test_a_resumed_run_ends_bitwise_as_the_undisturbed_one(mode, tmp_path, monkeypatch):
    keep_in_step(monkeypatch, 2)
    first, last = (21, 41) if "graph" in mode else (3, 5)
    settings = {
        "peers": 2,
        "data": {"name": "digits", "batch_size": 4},
        "classifier": {"name": "logistic", "image_size": 8},
        "mode": mode,
        "run": {"steps": last, "evaluate_every": 0, "snapshot_every": 0, "checkpoint_every": first},
    }
    folders = [tmp_path / "run" / f"w{worker}" / "checkpoints" / f"{last:06d}" for worker in range(2)]

    def train(resume):
        degan.train(settings, out=tmp_path / "run", resume=resume, processes=False)
        return [read(folder).model | read(folder).optimiser for folder in folders]

    undisturbed = train(resume=False)
    for folder in folders:
        shutil.rmtree(folder)
    for before, after in zip(undisturbed, train(resume=True), strict=True):
        assert before.keys() == after.keys()
        assert [name for name in before if not np.array_equal(before[name], after[name])] == []
