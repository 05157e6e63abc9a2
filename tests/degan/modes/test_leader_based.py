"""The base of the modes with a leader: settings, cohorts, terms and stops; workers in threads of one process."""

import copy
import threading

import msgpack
import msgspec
import numpy as np
import pytest
import torch

from degan.core.runtime.mode import DesertedError
from degan.core.runtime.rounds import runner as rounds
from degan.core.runtime.rounds import shared_vectors
from degan.settings.schema.bus import Bus as BusSettings
from degan.training.gan.gan_pair import GanPair
from degan.utils.signatures import signature_of
from peers.errors import BusError
from peers.membership import lifecycle
from peers.options import Options
from tests.degan.modes.test_federated_by_hand import FAST, ByHand, assert_like, by_size, even
from tests.degan.modes.test_federated_by_hand import close as near
from tests.degan.modes.test_federated_by_hand import peer_info as uneven
from tests.support import multi_discriminators
from tests.support.federations import SHAPE, Fleet, assert_same_model, experiment, peer_info, stream
from tests.support.fleets import close, in_threads, memory_buses
from tests.support.learner_views import vectors_of
from tests.support.pacing import keep_in_step
from tests.support.plain_gans import PlainGan
from tests.support.runners import new_runner, step_of

LONG_S = 60.0


# --- settings -------------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", ["federated", "multi_discriminator"])
def test_every_setting_of_bus_and_mode_reaches_its_place(monkeypatch, mode):
    """Each setting has a value of its own."""
    seen = {}
    for module, name in ((rounds, "LeaderRounds"), (lifecycle, "Rendezvous")):
        own = getattr(module, name)

        def build(*words, name=name, own=own, **named):
            seen[name] = signature_of(own).bind(*words, **named).arguments
            return own(*words, **named)

        monkeypatch.setattr(module, name, build)
    block = {"leaders": [2, 0]}
    numbers = {"lease_s": 17.0, "stall_timeout_s": 33.0, "finish_timeout_s": 44.0, "min_peers": 2}
    bus = BusSettings(**numbers, norm_gate=6.5, offences=7)
    if mode == "federated":
        settings, shape = experiment(3, **block), (1, 32, 32)
    else:
        settings, shape = multi_discriminators.experiment(3, **block), (1, 8, 8)
    settings = msgspec.structs.replace(settings, bus=bus, connect_timeout_s=55.0)
    buses, pair = memory_buses(3), GanPair(settings, shape, 1, torch.device("cpu"))
    made, own_info = new_runner(settings, pair, buses[1], peer_info(1), facts={"fact": 9}), peer_info(1)
    made.close()
    wanted = Options(timeout_s=55.0, norm_gate=6.5, offences=7, **numbers)
    assert seen["LeaderRounds"]["options"] == seen["Rendezvous"]["options"] == wanted
    assert made.meeting.pattern.leadership.leaders == (2, 0)
    met = seen["Rendezvous"]
    assert met["policy"].may_replay is False
    # Neither reads histograms, so neither sends them.
    assert met["policy"].peer_info == {"samples": own_info["samples"]}
    assert "fact" in str(met["agreed"])


def test_histograms_are_not_sent_where_they_are_not_to_be_shared():
    settings = experiment(2, share_histograms=False, local_steps=1)
    fleet = Fleet(settings, memory_buses(2))
    fleet.run(1)
    (hello,) = fleet.buses[1]._hub.states[1, "life-1"].values()
    assert msgpack.unpackb(hello)["peer_info"] == {"samples": peer_info(1)["samples"]}


def test_the_claims_of_a_peer_are_checked_before_they_count():
    def odd(worker):
        return {"samples": 3 + worker, "histogram": [5, -worker], "unknown": 1}

    fleet = Fleet(experiment(2, local_steps=1, sampling="balanced"), memory_buses(2), peer_info=odd)
    fleet.run(1)
    assert fleet.modes[0].state()[1]["sampled"]["counts"] == [5, 0], "the histogram of worker 0 alone"


# --- cohorts and terms ----------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(("block", "expected"), [({"cohort": 3}, [3, 2, 2, 3]), ({"fraction": 0.7}, [2, 1, 1, 2])])
def test_a_worker_that_catches_up_is_not_asked_and_its_new_incarnation_claims_anew_what_it_holds(block, expected):
    """A cohort is a number, or a share of the workers that can be asked."""
    deadline = {"floor_s": LONG_S, "ceiling_s": LONG_S}
    settings = experiment(3, local_steps=1, leaders=1, deadline=deadline, **block)
    fleet, may_go_on, cohorts = Fleet(settings, memory_buses(3)), threading.Event(), []
    more = {"samples": 640, "histogram": [640]}

    def live(worker, steps):
        if worker == 1:
            return fleet.live(1, steps)
        mode, batches = fleet.modes[worker], stream(worker)
        mode.begin([], {}, None)
        if worker == 0:
            return lead(mode, batches, steps)
        mode.step(1, batches, False)
        mode.meeting.pattern.session.drain()
        saved, loaded = mode.state(), []
        mode.close()
        fleet.peer_info = lambda worker: more | {"unknown": 1}
        mode = fleet.again(2)
        note_caught_up = mode.meeting.pattern.note_caught_up
        mode.meeting.pattern.note_caught_up = lambda round: may_go_on.wait(LONG_S) and note_caught_up(round)
        first = mode.begin([1, 2], {}, lambda step: loaded.append(step) or saved)
        assert loaded == [2], "the newest of its checkpoints"
        for step in range(first + 1, steps + 1):
            mode.step(step, batches, False)
        assert mode.synchronise(steps)
        mode.finish()
        return mode.stats()

    def lead(mode, batches, steps):
        roster, algorithm, weights = mode.meeting.pattern.roster, mode.driver.algorithm, []
        merge = algorithm.merge
        algorithm.merge = lambda shared, answers: weights.append(answers.weights) or merge(shared, answers)
        for step in range(1, steps + 1):
            if step == 2:
                mode.meeting.pattern.roster.until(
                    lambda: roster.peers[2].incarnation == "another" and roster.peers[2].is_joining,
                    lambda: "the new incarnation",
                )
            if step == 4:
                may_go_on.set()
                mode.meeting.pattern.roster.until(lambda: 2 in roster.members(), lambda: "that it has caught up")
            mode.step(step, batches, False)
            cohorts.append(mode.stats()["cohort"])
        samples = {worker: (more if worker == 2 else peer_info(worker))["samples"] for worker in weights[-1]}
        assert weights[-1] == pytest.approx({worker: n / sum(samples.values()) for worker, n in samples.items()})
        assert mode.synchronise(steps)
        mode.finish()
        return mode.stats()

    assert_same_model(fleet.run(4, live))
    assert cohorts == expected


@pytest.mark.parametrize("leader_trains", [True, False])
def test_a_leader_whose_last_peer_leaves_as_a_round_begins_does_not_train_alone(leader_trains):
    bus = {"on_isolation": "wait", "stall_timeout_s": LONG_S}
    settings = experiment(2, local_steps=1, leader_trains=leader_trains, more={"bus": bus})
    fleet = Fleet(settings, memory_buses(2))
    leader, member = fleet.modes
    roster, begin = leader.meeting.pattern.roster, leader.driver.begin

    def begin_without_the_member(*arguments):
        member.leave(is_together=False)
        roster.until(lambda: not roster.members(), lambda: "the goodbye")
        begin(*arguments)

    try:
        in_threads([lambda mode=mode: mode.begin([], {}, None) for mode in fleet.modes])
        leader.driver.begin = begin_without_the_member
        with pytest.raises(DesertedError):
            leader.step(1, stream(0), False)
    finally:
        close(fleet.modes)


def usurp(mode):
    """Let a worker lead in term 5, as after a time in which it was cut off."""
    leadership = mode.meeting.pattern.leadership
    leadership.raise_term(4)
    leadership.claim(mode.bus.worker)


@pytest.mark.slow
def test_a_leader_that_is_overruled_in_its_round_gives_it_up():
    """Worker 1 leads in a higher term, so the answers that worker 0 has gathered do not become the model."""
    settings = experiment(2, local_steps=1, deadline={"floor_s": 1.0, "ceiling_s": 1.0})
    fleet, has_begun = Fleet(settings, memory_buses(2)), threading.Event()

    def live(worker, steps):
        mode, batches = fleet.modes[worker], stream(worker)
        mode.begin([], {}, None)
        mode.step(1, batches, False)
        if worker == 0:
            before = mode.state()[1]

            def late():
                has_begun.set()
                mode.meeting.pattern.roster.until(
                    lambda: mode.meeting.pattern.leader() == 1, lambda: "the other leader", LONG_S
                )
                return batches()

            assert mode.step(2, late, False)
            assert mode.state()[1]["version"] == before["version"] and mode.stats()["void_rounds"] == 0
        else:
            assert has_begun.wait(LONG_S)
            usurp(mode)
            mode.step(2, batches, False)
            assert mode.stats()["leader"] == 1 and mode.state()[1]["version"] == [5, 2]
        mode.step(3, batches, True)
        assert mode.synchronise(3)
        mode.finish()
        return mode.stats()

    assert_same_model(fleet.run(3, live))
    assert "0: round 2: worker 1 has taken over the lead; this worker's round is discarded" in fleet.lines
    assert [stats["leader"] for stats in fleet.stats] == [1, 1]
    assert fleet.stats[0]["answered"] is None, "it follows"


def test_a_round_that_another_leads_once_more_is_followed_instead_of_its_end():
    """Worker 0 has ended the round, and worker 1 has not read that."""
    settings = experiment(2, local_steps=1, deadline={"floor_s": 20.0, "ceiling_s": 20.0})
    fleet = Fleet(settings, memory_buses(2))

    def live(worker, steps):
        mode, batches = fleet.modes[worker], stream(worker)
        mode.begin([], {}, None)
        mode.step(1, batches, True)
        if worker == 0:
            mode.meeting.pattern.roster.until(
                lambda: mode.meeting.pattern.leader() == 1, lambda: "the other leader", LONG_S
            )
        else:
            usurp(mode)
            mode.step(1, batches, True)
        assert mode.synchronise(1)
        mode.finish()
        return mode.stats()

    assert_same_model(fleet.run(1, live))
    assert "0: worker 1 leads round 1 once more, in term 5" in fleet.lines
    assert [stats["answered"] for stats in fleet.stats] == [None, 2]


@pytest.mark.slow
@pytest.mark.parametrize(("floor_s", "least_s"), [(2.0, 900.0), (1000.0, 1000.0)])
def test_a_gather_waits_for_the_others_until_the_deadline_and_its_floor_at_least(floor_s, least_s):
    """The leader's own steps take some of the time until the deadline, and none of its floor."""
    settings = experiment(4, local_steps=1, quorum=0.6, deadline={"floor_s": floor_s, "ceiling_s": 1000.0})
    fleet, asked = Fleet(settings, memory_buses(4)), []
    pattern = fleet.modes[0].meeting.pattern
    gather = pattern.gather
    pattern.gather = lambda *words: asked.append(words[0]._asdict()) or gather(*words)
    fleet.modes[0].driver.algorithm.choose = lambda live: [0, 1, 3]
    fleet.run(1)
    (arguments,) = asked
    assert least_s <= arguments["timeout_s"] <= 1000.0
    assert (arguments["kind"], arguments["round"], arguments["senders"]) == ("result", 1, [1, 3])
    assert arguments["incarnations"] == {peer: f"life-{peer}" for peer in (1, 2, 3)}


def test_a_worker_at_a_sync_point_is_too_late_for_it_when_a_later_round_has_begun():
    fleet = Fleet(experiment(2, local_steps=1), memory_buses(2))
    in_threads([lambda mode=mode: mode.begin([], {}, None) for mode in fleet.modes])
    fleet.modes[0].meeting.pattern.session.publish("round_start", 4, {"term": 1})
    assert fleet.modes[1].synchronise(3) is False
    close(fleet.modes)
    assert "1: too late for the model of round 3; skipping its checkpoint and evaluation" in fleet.lines


def lasting(steps, settings):
    """The settings with so many rounds, so that a leader that leaves before has not finished."""
    return msgspec.structs.replace(settings, run=msgspec.structs.replace(settings.run, steps=steps))


@pytest.mark.slow
def test_the_next_leader_goes_on_from_the_model_that_was_announced_last():
    """The next leader was not in the cohort of the last round; only this round is lost."""
    # With a slow average a missed round of the former leader shows at the end.
    slow = FAST | {"ema_decay": 0.9}
    settings = experiment(*(3, "mlp", slow), local_steps=2, cohort=2, optimiser_state="average", leaders=2)
    settings = lasting(6, msgspec.structs.replace(settings, seed=10))
    fleet = Fleet(settings, memory_buses(3), peer_info=uneven)

    def live(worker, steps):
        mode, batches = fleet.modes[worker], stream(worker)
        mode.begin([], {}, None)
        for step in range(1, steps + 1):
            mode.step(step, batches, False)
            if worker == 0 and step == 4:
                return mode.leave(is_together=False)
        assert mode.synchronise(steps)
        mode.finish()
        return mode.stats()

    fleet.run(6, live)
    hand = ByHand(settings, by_size)
    for cohort in ([0, 2], [0, 1], [1, 2]):
        hand.round(cohort)
    kept = hand.model, hand.moments, hand.steps, copy.deepcopy(hand.leader)
    hand.round([0, 2])
    hand.model, hand.moments, hand.steps, hand.leader = kept
    for _ in range(2):
        hand.round([1, 2])
    for worker in (1, 2):
        assert_like(fleet.pairs[worker], hand)
    assert_same_model(fleet.pairs[1:])
    assert [stats["leader"] for stats in fleet.stats[1:]] == [1, 1]


def learned_after(fleet, steps, last, is_node_gone):
    """Run a fleet whose worker 0 leads until it is gone after a round; the cohorts of all rounds."""

    def live(worker, steps):
        mode, batches = fleet.modes[worker], stream(worker)

        def next_batch():
            fleet.drawn[worker][-1] += 1
            return batches()

        mode.begin([], {}, None)
        for step in range(1, steps + 1):
            fleet.drawn[worker].append(0)
            mode.step(step, next_batch, False)
            if worker == 0 and step == last:
                if is_node_gone:
                    mode.meeting.pattern.session.drain()
                    for key in [key for key in fleet.buses[0]._hub.boards if key[0] == 0]:
                        del fleet.buses[0]._hub.boards[key]
                return mode.leave(is_together=False)
        assert mode.synchronise(steps)
        mode.finish()
        return mode.stats()

    fleet.run(steps, live)
    count = len(fleet.modes)
    return [[w for w in range(count) if len(fleet.drawn[w]) > s and fleet.drawn[w][s]] for s in range(steps)]


@pytest.mark.slow
@pytest.mark.parametrize("is_node_gone", [False, True], ids=["its node lives", "its node is gone"])
@pytest.mark.parametrize("last", [3, 5])
def test_a_successor_that_reads_no_models_gets_the_newest_one_when_it_begins_to_lead(last, is_node_gone):
    """Only the round of the former leader is lost, which nobody else has."""
    settings = lasting(7, experiment(5, "mlp", FAST, local_steps=2, cohort=2, leaders=2, weighting="uniform"))
    fleet = Fleet(settings, memory_buses(5))
    cohorts = learned_after(fleet, 7, last, is_node_gone)
    assert any(1 not in cohort for cohort in cohorts[:last]), "the successor has not read every model"
    assert all(len(cohort) == 2 for cohort in cohorts)
    hand = ByHand(settings, even)
    for step, cohort in enumerate(cohorts, 1):
        kept = hand.model, hand.moments, hand.steps
        hand.round(cohort)
        if step == last:
            hand.model, hand.moments, hand.steps = kept
    for worker in range(1, 5):
        mine = vectors_of(fleet.pairs[worker])
        found = np.concatenate([mine["generator"], mine["discriminator"]])
        near(found, hand.model, PlainGan(settings, SHAPE, 0).weights())
    assert_same_model(fleet.pairs[1:])
    text = "\n".join(fleet.lines)
    assert "rounds of training are lost" not in text


@pytest.mark.slow
def test_a_model_of_another_digest_is_not_taken_and_the_loss_is_said():
    """A byzantine member may give anything; then the successor goes on from the model that it has."""
    settings = lasting(8, experiment(4, "mlp", FAST, local_steps=1, cohort=1, leaders=2, weighting="uniform"))
    fleet = Fleet(settings, memory_buses(4))
    for mode in fleet.modes[2:]:
        session = mode.meeting.pattern.session
        session.send = lambda peer, kind, round, content, *rest, send=session.send: send(
            peer, kind, round, content * 3 if kind == "given" else content, *rest
        )
    learned_after(fleet, 8, 6, True)
    (line,) = [line for line in fleet.lines if "rounds of training are lost" in line]
    assert line.startswith("1: this worker leads from round 7 on")
    assert np.abs(vectors_of(fleet.pairs[1])["generator"]).max() < 3


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(("standby", "reads"), [("on_demand", 0), (1, 7), (3, 2)])
def test_a_worker_that_may_lead_reads_the_models_that_standby_names(standby, reads, monkeypatch):
    """Beside those of its own rounds: the second leader's bytes, and so the bytes of the whole fleet."""
    settings = experiment(4, "wide", local_steps=1, cohort=1, leaders=2, standby=standby)
    keep_in_step(monkeypatch, 4)
    fleet = Fleet(settings, memory_buses(4))

    def live(worker, steps):
        mode, batches = fleet.modes[worker], stream(worker)
        mode.begin([], {}, None)
        mode.driver.algorithm.choose = lambda live: [2 + step_of(mode) % 2]
        for step in range(1, steps + 1):
            mode.step(step, batches, False)
        mode.leave(is_together=True)
        return mode.stats()

    fleet.run(8, live)
    model_bytes = 4 * fleet.pairs[0].size
    received = [stats["received_bytes"] for stats in fleet.stats]
    # Each round needs a model down, but for the first, and one up; the rest are small messages.
    for found, models in zip(received, (8, reads, 4, 3), strict=True):
        assert models * model_bytes <= found <= models * model_bytes + 20_000
    if standby == "on_demand":
        assert sum(received) <= 1.02 * 15 * model_bytes


@pytest.mark.slow
def test_models_are_kept_as_long_as_somebody_may_read_them():
    """Those of the round and of the one before, and the model and the average of the newest sync point."""
    settings = experiment(2, local_steps=1, leaders=1)
    fleet, seen = Fleet(settings, memory_buses(2), sync_points=(2, 3)), []

    def kept():
        boards = fleet.buses[0]._hub.boards
        return [sorted(boards.get((0, "life-0", kind), ())) for kind in ("round_start", "round_end")]

    mode = fleet.modes[0]
    gather = mode.meeting.pattern.gather

    def spied(*words, **named):
        found = gather(*words, **named)
        mode.meeting.pattern.session.drain()
        seen.append(kept())
        return found

    mode.meeting.pattern.gather = spied
    fleet.run(6)
    assert seen == [[[1], []], [[1, 2], []], [[2, 3], [2]], [[3, 4], [3]], [[4, 5], [3]], [[5, 6], [3]]]
    assert kept() == [[5, 6], [6]]
    assert [len(fleet.buses[0]._hub.boards[0, "life-0", kind][6]) for kind in ("round_start", "round_end")] == [1, 2]


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("mode", "copies"), [({}, 1), ({"cohort": 2, "leaders": 1}, 3), ({"name": "diloco"}, 4), ({"codec": "float16"}, 1)]
)
def test_of_a_large_model_the_boards_keep_only_what_a_reader_may_lack(monkeypatch, mode, copies):
    """`copies` counts states. The weights are those of a run that keeps all."""
    settings = experiment(3, local_steps=1, **mode)
    expected = Fleet(settings, memory_buses(3), sync_points=(2, 3)).run(6)
    monkeypatch.setattr(shared_vectors, "LARGE_BYTES", 0)
    monkeypatch.setattr("peers.rounds.rounds.MAX_BUFFERED_BYTES", 0)
    fleet, counts = Fleet(settings, memory_buses(3), sync_points=(2, 3)), []
    bus = fleet.buses[0]

    def post(*words, post=bus.post, **named):
        post(*words, **named)
        boards = [rounds for key, rounds in dict(bus._hub.boards).items() if key[0] == 0 and "/" not in key[2]]
        counts.append(sum(map(len, boards)))

    monkeypatch.setattr(bus, "post", post)
    assert_same_model([*fleet.run(6), *expected])
    assert max(counts) <= copies and not [line for line in fleet.lines if "no longer" in line]


# --- stops and statistics -------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("asking", [0, 2])
def test_all_stop_after_the_same_round_whoever_was_asked_to(asking):
    fleet = Fleet(experiment(3, local_steps=1, leaders=1), memory_buses(3))

    def live(worker, steps):
        mode, batches = fleet.modes[worker], stream(worker)
        mode.begin([], {}, None)
        for step in range(1, steps + 1):
            mode.step(step, batches, False)
            if worker == asking and step == 2:
                mode.ask_to_stop(step)
                # Without this the leader may be many rounds further before it reads the request.
                mode.meeting.pattern.session.drain()
            if mode.is_stopping(step):
                assert mode.synchronise(step) and mode.stop_at == step
                mode.leave(is_together=True)
                return step
        return None

    assert_same_model(fleet.run(500, live))
    assert len(set(fleet.stats)) == 1 and fleet.stats[0] >= 3


def test_void_rounds_are_shared_and_each_step_names_its_leader():
    settings = experiment(3, local_steps=1, leaders=2, quorum=1.0)
    attacks = {2: lambda change: change * (float("nan") if step_of(fleet.modes[2]) == 1 else 1.0)}
    fleet = Fleet(settings, memory_buses(3), attacks=attacks)
    leases = [[] for _ in fleet.modes]
    for each, shown in zip(fleet.modes, leases, strict=True):
        update = each.meeting.lease.show
        each.meeting.lease.show = lambda *words, shown=shown, own=update, **named: (
            shown.append(named),
            own(*words, **named),
        )
    fleet.run(2)
    # Joiners go by the step, phase and term in the leases.
    for shown in leases:
        assert [line["step"] for line in shown if line.get("phase") == "training" and line["step"]] == [1, 2]
        assert {line["term"] for line in shown if "term" in line} == {1} and shown[-1] == {"phase": "leaving"}
    assert [stats["void_rounds"] for stats in fleet.stats] == [1] * 3
    assert [stats["leader"] for stats in fleet.stats] == [0] * 3 and [stats["round"] for stats in fleet.stats] == [
        2
    ] * 3
    assert [stats["cohort"] for stats in fleet.stats] == [3] * 3
    assert [stats["answered"] for stats in fleet.stats] == [3, None, None]
    # All have left after the same round; the first worker shows the common model.
    assert [mode.is_first() for mode in fleet.modes] == [True, False, False]
    for bus in fleet.buses:
        with pytest.raises(BusError, match="closed"):
            bus.publish([(b"", b"")])


# --- resumed runs ---------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_run_that_is_resumed_goes_on_as_if_nothing_had_been():
    """The reference takes three rounds at once; the counts of balanced sampling and the moments' steps go on too."""
    settings = experiment(
        *(3, "mlp", FAST), local_steps=2, cohort=2, sampling="balanced", optimiser_state="average", leaders=2
    )
    hand = ByHand(settings, by_size)
    # Each turn takes a holder of the class with the fewest samples so far; the histograms have 12, 4, 48 samples.
    for cohort in ([0, 1], [0, 2], [0, 2]):
        hand.round(cohort)
    first = Fleet(settings, memory_buses(3), peer_info=uneven)
    data = [stream(worker) for worker in range(3)]
    first.run(2, lambda w, steps: first.live(w, steps, data[w]))
    second = Fleet(settings, memory_buses(3), peer_info=uneven)
    for old, new in zip(first.pairs, second.pairs, strict=True):
        new.load(*old.state())
        new.load_random_state(old.random_state())

    def live(worker, steps):
        mode = second.modes[worker]
        arrays, values = first.modes[worker].state()
        values |= {"void_rounds": 4} if worker == 0 else {}
        assert mode.begin([2], {}, lambda step: (arrays, values)) == 2
        mode.step(3, data[worker], True)
        assert mode.synchronise(3)
        mode.finish()
        return mode.stats()

    assert_same_model(second.run(3, live))
    assert_like(second.pairs[2], hand)
    assert [stats["void_rounds"] for stats in second.stats] == [4] * 3
    assert [mode.state()[1]["version"] for mode in second.modes] == [[2, 3]] * 3
