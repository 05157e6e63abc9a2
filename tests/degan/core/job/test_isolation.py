"""A worker that loses its peers: its lines, its statistics, its checkpoints, and how it ends."""

import pytest

import degan.settings
from degan.core.job.isolation import IsolatedError, Isolation
from degan.storage.runs import facts
from degan.storage.runs.records import WorkerRecord as Record
from peers.errors import StalledError
from peers.types import MembershipView
from tests.support.loops import Live
from tests.support.tiers import at_release
from tests.support.workers import Worker, experiment

TOGETHER, ALONE, LEFT = (
    MembershipView((1, 2), (), False),
    MembershipView((), (1, 2), False),
    MembershipView((), (), False),
)


@pytest.fixture
def live(tmp_path, monkeypatch):
    """A run of ten steps that take 10.5, 11, 11.5 s and so on, which loses its peers at a step, or finds them."""

    def make(peers_at: dict[int, MembershipView], *words: str) -> Live:
        one = Live(tmp_path / "run", monkeypatch)
        one.settings = one.setup.settings = degan.settings.load(
            "smoke", (*(f"run.{k}={v}" for k, v in PERIODS.items()), *words)
        )
        one.at = {
            step: lambda company=company: setattr(one.mode, "peers", company) for step, company in peers_at.items()
        }
        return one

    return make


PERIODS = {"steps": 10, "log_every": 3, "evaluate_every": 0, "snapshot_every": 0, "checkpoint_every": 2}


def ended(one: Live) -> str:
    with pytest.raises(IsolatedError) as caught:
        one.run()
    assert "\n" not in str(caught.value)
    return str(caught.value)


# --- the end --------------------------------------------------------------------------------------


def test_a_worker_that_is_alone_at_the_end_names_its_first_step_alone(live):
    text = ended(live({5: ALONE}, "bus.on_isolation=go_on"))
    assert text.startswith("trained alone since step 5 (of 10): workers 1, 2 are unreachable; since then")


def test_the_first_steps_alone_are_logged_when_they_come(live):
    one = live({5: MembershipView((), (2,), False)}, "bus.on_isolation=go_on", "connect_timeout_s=7")
    ended(one)
    assert one.logged[0] == ("alone since step 5: worker 2 is unreachable; continuing alone (bus.on_isolation: go_on)")
    assert one.logged[-1] == "finished after 10 steps and 42.5 s"


@pytest.mark.parametrize("policy", ["stop", "go_on"])
@pytest.mark.parametrize("peers", [LEFT, MembershipView((), (2,), True), MembershipView((1,), (2,), False)])
def test_a_worker_whose_peers_ended_or_that_has_one_is_not_isolated(live, policy, peers):
    one = live({5: peers}, f"bus.on_isolation={policy}", "connect_timeout_s=1")
    assert one.run() == 10
    # The stand-in waits for half of each step.
    waiting, end = one.logged
    assert "mode.local_time_s" in waiting and end == "finished after 10 steps and 42.5 s"


def test_peers_that_come_back_leave_a_line_and_no_error(live):
    one = live({3: ALONE, 6: MembershipView((2,), (1,), False), 8: ALONE, 9: TOGETHER}, "bus.on_isolation=go_on")
    assert one.run() == 10
    assert "worker 2 is back; trained alone from step 3 to 5" in one.logged
    assert "worker 1, 2 is back; trained alone from step 8 to 8" in one.logged
    assert one.logged[-1] == "trained alone from step 3 to 5, from step 8 to 8 (of 10)"
    assert [line.get("alone_steps") for line in one.stats] == [1, 3, 4, 4]


@pytest.mark.parametrize("goodbye", [LEFT, MembershipView((), (2,), False)])
def test_a_goodbye_that_comes_late_ends_no_isolation(live, goodbye):
    """The peers that were lost have stopped meanwhile; they are not back."""
    text = ended(live({5: ALONE, 7: goodbye}, "bus.on_isolation=go_on"))
    assert text.startswith("trained alone since step 5 (of 10): workers 1, 2 are unreachable; since then")


def test_peers_that_have_finished_meanwhile_end_an_isolation(live):
    one = live({5: ALONE, 7: MembershipView((), (), True)}, "bus.on_isolation=go_on")
    assert one.run() == 10
    assert "the others have finished; trained alone from step 5 to 6" in one.logged
    assert one.logged[-1] == "trained alone from step 5 to 6 (of 10)"


def test_a_last_step_at_the_end_of_the_patience_is_no_stop(live):
    # Steps 5 to 10 end 82.5 s after step 4; with the saves between them the patience ends in the last one.
    text = ended(live({10: ALONE}, "connect_timeout_s=1"))
    assert "since then the model has learned" in text and "stopped" not in text


def test_a_run_without_losses_has_no_key_of_them(live):
    one = live({})
    one.run()
    assert all("alone_steps" not in line for line in one.stats)


# --- stop -----------------------------------------------------------------------------------------


def test_a_worker_stops_when_nobody_is_back_in_time_and_saves(live):
    # Steps 5 to 7 end 13, 26.5 and 40 s after step 4; with the saves between them another 300 s.
    one = live({5: ALONE}, "connect_timeout_s=320")
    text = ended(one)
    assert text.startswith("trained alone since step 5 (of 10): workers 1, 2 are unreachable and did not come")
    assert (
        "within 320 s (connect_timeout_s); this worker stopped after step 7; start all workers again with --resume"
        in text
    )
    assert "stopping in 320 s unless a worker comes back (bus.on_isolation: stop)" in one.logged[0]
    assert one.logged[-1] == "stopped after step 7, because the others are gone; continue with --resume latest"
    # A goodbye would tell a peer that still hears this worker that nobody is lost.
    assert not any(call.startswith("leave") for call in one.mode.calls) and one.mode.calls[-1] == "state"
    assert one.checkpoints.steps()[-1] == 7
    assert one.stats[-1]["step"] == 7 and one.stats[-1]["alone_steps"] == 3


def test_the_checkpoints_of_the_time_together_are_kept_for_the_others(live):
    """A peer that died can resume only from a step that this worker has too."""
    one = live({7: ALONE}, "connect_timeout_s=1000", "run.keep_checkpoints=1", "run.keep_best=False")
    one.checkpoints._keep, one.checkpoints._keeps_best = 1, False
    ended(one)
    assert one.checkpoints.steps() == [6, 8, 10]
    again = live({7: ALONE}, "bus.on_isolation=go_on")
    again.checkpoints._keep, again.checkpoints._keeps_best = 1, False
    for step in again.checkpoints.steps():
        again.checkpoints.forget_after(step - 1)
    ended(again)
    assert again.checkpoints.steps() == [10]


def test_a_person_who_stops_a_lone_worker_gets_the_line_and_no_error(live):
    one = live({5: ALONE}, "bus.on_isolation=go_on")
    one.at[6] = lambda: setattr(one.signals, "is_leaving", True)
    assert one.run() == 6
    assert one.logged[-1] == "trained alone since step 5 (of 10): workers 1, 2 are unreachable"


@pytest.mark.parametrize("peers", [ALONE, TOGETHER])
def test_a_wait_that_fails_for_want_of_peers_is_isolation(live, peers):
    """With `min_peers`, and in a mode whose leaders are gone, a worker waits and does not train alone."""
    one = live({5: peers})
    one.at[6] = lambda: (_ for _ in ()).throw(StalledError("waited 600 s for 1 more peers"))
    with pytest.raises(IsolatedError if peers is ALONE else StalledError, match="waited 600 s for 1 more peers"):
        one.run()


def test_the_patience_begins_anew_with_every_loss():
    lines: list[str] = []
    isolation = Isolation(degan.settings.load("smoke", ["connect_timeout_s=10"]), lines.append)
    for step, company, now_s, must_stop in (
        *((1, ALONE, 0.0, False), (2, ALONE, 9.9, False), (3, TOGETHER, 12.0, False)),
        *((4, ALONE, 20.0, False), (5, ALONE, 29.9, False), (6, ALONE, 30.0, True)),
    ):
        isolation.note(step, company, now_s)
        assert isolation.must_stop == must_stop, step
    assert isolation.alone_steps == 5 and not isolation.may_prune

    with_room = Isolation(degan.settings.load("smoke", ["bus.max_workers=9"]), lines.append)
    with_room.note(1, ALONE, 0.0)
    assert with_room.may_prune


# --- in the records -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("counts", "stretches"),
    [
        ({10: None, 20: None}, []),
        ({10: None, 20: 6, 30: 16, 40: 16}, [(11, 30, 16)]),
        ({10: 10, 20: 13, 30: 13}, [(1, 20, 13)]),
        ({10: 2, 20: 2, 30: 5, 40: 15}, [(1, 10, 2), (21, 40, 13)]),
    ],
)
def test_the_stretches_alone_from_the_counter(counts, stretches):
    record = Record(0)
    for step, count in counts.items():
        record.add({"step": step, "time_s": step, **({} if count is None else {"alone_steps": count})})
    assert facts.solo_intervals(record) == stretches


# --- real workers ---------------------------------------------------------------------------------


@pytest.fixture
def two(tmp_path, redis_url):
    """A function that trains two workers, one of which ends at a step; returns the other's exit code and its text."""
    started: list[Worker] = []

    def train(name: str, step: int, end: str, *overrides: str) -> tuple[int, str]:
        file, out = experiment(tmp_path, name, [redis_url] * 2), tmp_path / "out"
        sets = [word for one in ("bus.lease_s=3", *overrides) for word in ("--set", one)]
        for number in (0, 1):
            words = [number, "--config", file, "--out", out, *sets]
            started.append(Worker(words, tmp_path / f"{number}.log", script={step: end} if number else {}))
        return started[0].end(), started[0].text

    yield train
    for worker in started:
        worker.kill()


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    "mode",
    ["partial_exchange", "federated", "multi_discriminator"],
)
@pytest.mark.slow
def test_a_worker_whose_only_peer_is_killed_ends_with_3(two, mode):
    code, text = two(f"killed-{mode}", 6, "kill", f"mode.name={mode}", "bus.on_isolation=go_on")
    assert code == 3 and "Traceback" not in text, text
    unit = "step" if mode == "partial_exchange" else "round"
    assert text.splitlines()[-1].startswith(f"degan.worker: trained alone since {unit} "), text
    assert "(of 12): worker 1 is unreachable" in text.splitlines()[-1]


@pytest.mark.slow
def test_a_worker_whose_only_peer_was_stopped_ends_with_0(two):
    code, text = two("stopped", 6, "term")
    assert code == 0 and "worker 1 left after round" in text and "alone" not in text, text


@pytest.mark.costly
@pytest.mark.parametrize("mode", ["partial_exchange", at_release("federated")])
def test_a_lone_worker_stops_after_its_patience_and_both_go_on_together(two, tmp_path, redis_url, mode):
    more = (f"mode.name={mode}", "connect_timeout_s=8", "run.steps=1000000")
    more += ("run.checkpoint_every=10", *(("mode.local_steps=1",) if mode == "federated" else ()))
    code, text = two(f"patience-{mode}", 60, "kill", *more)
    assert code == 3 and "did not come back within 8 s" in text.splitlines()[-1], text
    files = [tmp_path / f"patience-{mode}.yaml", "--out", tmp_path / "out", "--resume", "latest"]
    sets = [word for one in ("bus.lease_s=3", *more) for word in ("--set", one)]
    newest = max(int(one.name) for one in tmp_path.glob("out/w*/checkpoints/0*"))
    again = [Worker([n, "--config", *files, *sets], tmp_path / f"again-{n}.log", {newest + 20: "usr2"}) for n in (0, 1)]
    try:
        for worker in again:
            assert worker.end() == 0 and "together with the others" in worker.text, worker.text
        assert any(f"begins at {'round' if mode == 'federated' else 'step'} {newest}" in one.text for one in again)
    finally:
        for worker in again:
            worker.kill()


def test_a_joining_peer_postpones_the_stop_and_is_back_only_with_its_contribution():
    lines = []
    isolation = Isolation(degan.settings.load("smoke", ("connect_timeout_s=10",)), lines.append)
    isolation.note(1, MembershipView((), (1,), False), 0.0)
    for step in (2, 3, 4):
        isolation.note(step, MembershipView((), (1,), False, returning=(1,)), 9.0 * step)
        assert not isolation.must_stop and len(lines) == 1
    isolation.note(5, MembershipView((1,), (), False), 45.0)
    assert lines[1:] == ["worker 1 is back; trained alone from step 1 to 4"] and isolation.alone_steps == 4
