"""Modes with a leader under faults, in real processes: successors, returns, and equal models of all workers."""

import signal
from pathlib import Path

import pytest

from degan.storage.runs.lines import read_lines
from tests.degan.core.job.test_resume import Run, ends, same
from tests.support.workers import paced, wait_for

pytestmark = pytest.mark.slow

STEPS = 12
FEDERATED = (
    *("mode.name=federated", "mode.local_steps=2", "mode.fraction=1.0", "bus.lease_s=3", "bus.finish_timeout_s=20"),
    *("run.steps=12", "mode.deadline.floor_s=5"),
)
# Without a death the lease is long, so that no lease expires on a busy machine.
CALM = (*FEDERATED, "bus.lease_s=20")


@pytest.fixture
def make(tmp_path, redis_url):
    runs = []

    def new(settings: tuple[str, ...], workers: int = 3) -> Run:
        runs.append(Run(tmp_path, redis_url, settings, workers))
        return runs[-1]

    yield new
    for run in runs:
        run.clear()


def last(run: Run, number: int) -> dict:
    return read_lines(run.out / f"w{number}" / "stats.jsonl")[-1]


def hold_the_same(run: Run, numbers, step: int = STEPS) -> bool:
    first, *rest = (run.weights(number, step) for number in numbers)
    return all(same(first, other) for other in rest)


def test_when_the_leader_is_killed_the_next_one_goes_on(make):
    run = make(FEDERATED)
    incarnations = [run.start(0, script={6: "kill"}), run.start(1), run.start(2)]
    assert incarnations[0].end() == -signal.SIGKILL
    ends(incarnations[1:])
    assert "this worker leads from round" in incarnations[1].text
    assert hold_the_same(run, (1, 2))
    for number in (1, 2):
        line = last(run, number)
        assert line["step"] == STEPS and line["leader"] == 1 and line["void_rounds"] <= 1
    # The lowest live worker takes over the pictures of the gone one.
    assert "worker 0 is gone" in incarnations[1].text


def test_a_member_that_dies_is_missing_from_its_round_only_and_returns(make, tmp_path):
    run, joined = make((*FEDERATED, "run.steps=60", "run.checkpoint_every=5")), tmp_path / "joined"
    incarnations = [run.start(0, script=paced(7, 60, joined)), run.start(1), run.start(2, script={6: "kill"})]
    assert incarnations[2].end() == -signal.SIGKILL
    wait_for(lambda: run.step(0) >= 8, "the others to go on")
    back = run.start(2, "--resume", "latest")
    back.until("joins at round")
    joined.touch()
    ends([incarnations[0], incarnations[1], back])
    assert hold_the_same(run, (0, 1, 2), 60)
    assert last(run, 0)["void_rounds"] == 0


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("killed_after", [7, STEPS - 1])
def test_the_only_leader_returns_and_leads_on(make, killed_after):
    run = make((*FEDERATED, "mode.leaders=1", "run.checkpoint_every=3"))
    incarnations = [run.start(0, script={killed_after: "kill"}), run.start(1), run.start(2)]
    assert incarnations[0].end() == -signal.SIGKILL
    back = run.start(0, "--resume", "latest")
    ends([back, incarnations[1], incarnations[2]])
    assert "no leader is left" in back.text
    assert hold_the_same(run, (0, 1, 2))
    # No member had to join again.
    assert not any("rejoining them" in incarnation.text for incarnation in incarnations[1:])
    assert f"{killed_after - killed_after % 3:06d}" in [
        path.name for path in (run.out / "w0" / "checkpoints").iterdir()
    ], "its own checkpoints are still there"


@pytest.mark.costly
@pytest.mark.parametrize(
    "extra",
    [(), ("mode.sampling=balanced", "mode.weighting=kl", "mode.cohort=2")],
    ids=["plain", "balanced"],
)
def test_a_run_that_is_resumed_ends_like_the_undisturbed_one(make, extra):
    settings = (*CALM, *extra)
    plain, interrupted = make(settings), make(settings)
    ends([plain.start(number) for number in range(3)])
    incarnations = [interrupted.start(0, script={6: "usr2"}), interrupted.start(1), interrupted.start(2)]
    ends(incarnations)
    stopped = [interrupted.step(number) for number in range(3)]
    assert len(set(stopped)) == 1 and stopped[0] < STEPS, stopped
    assert hold_the_same(interrupted, (0, 1, 2), stopped[0])
    ends([interrupted.start(number, "--resume", "latest") for number in range(3)])
    for number in range(3):
        assert same(plain.weights(number), interrupted.weights(number))


def test_a_worker_that_is_told_to_leave_is_not_missed(make):
    run = make(CALM)
    incarnations = [run.start(0, script={5: "term"}), run.start(1), run.start(2)]
    ends(incarnations)
    assert run.step(0) < STEPS and run.step(1) == run.step(2) == STEPS
    assert last(run, 1)["leader"] == 1
    assert hold_the_same(run, (1, 2))


def test_every_worker_measures_and_draws_the_same_model(make):
    run = make((*CALM, "run.evaluate_every=6", "run.evaluate_samples=64", "run.snapshot_every=6"))
    ends([run.start(number) for number in range(3)])
    lines = read_lines(run.out / "metrics.jsonl")
    assert {line["worker"] for line in lines} == {0, 1, 2}
    assert len({line["value"] for line in lines if (line["step"], line["metric"]) == (12, "fid64_classifier")}) == 1
    assert {line["step"] for line in lines} == {0, 6, 12}
    drawn = sorted(path.relative_to(run.out) for path in run.out.glob("w*/fakes-*.png"))
    assert drawn == [Path(f"w{worker}") / f"fakes-{step:06d}.png" for worker in range(3) for step in (0, 6, 12)]


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("server", ["fake_url", "redis_url"])
def test_either_server_will_do(tmp_path, request, server):
    run = Run(tmp_path, request.getfixturevalue(server), CALM, 3)
    try:
        ends([run.start(number) for number in range(3)])
        assert hold_the_same(run, (0, 1, 2))
    finally:
        run.clear()
