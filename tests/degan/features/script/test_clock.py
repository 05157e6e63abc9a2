"""Passes by the clock, and the run's progress. The scripts have a clock of their own, which each step advances."""

import itertools
import json

import pytest
import torch
from torch import nn

import degan
from degan.features.script import rounds
from degan.features.script.iterations import Iterations
from degan.features.script.schedules import Schedules
from tests.degan.features.script.scripts import Sites, assert_equal
from tests.support.workers import wait_for

# The script of `Sites` with a clock: a step takes `PACE` seconds, and writes its number, pass, progress and rate.
CLOCKED = """
import json, time
from degan.features.script import rounds
PACE, now, plain_rounds = [25, 50, 100][W + RANK], [0.0], degan.rounds
rates = None

def with_clock(*arguments, **more):
    loop = plain_rounds(*arguments, **more)
    if loop.clock is not None:
        loop.clock.now = lambda: now[0]
    return loop

def step(number):
    index, name = rounds.current().index, "alone" if "DEGAN_WITHOUT_PEERS" in os.environ else "steps"
    with open(f"{HERE}/{name}-{W}-{RANK}", "a") as file:
        print(json.dumps([number, index, degan.progress(), rates and rates.param_groups[0]["lr"]]), file=file)
    save(f"after{index}")
    now[0] += PACE
    while W == 0 and os.path.exists(f"{HERE}/hold-{index}"):
        time.sleep(0.01)

degan.rounds = with_clock
"""


@pytest.fixture(autouse=True)
def no_loop():
    yield
    rounds.forget()


@pytest.fixture
def sites(tmp_path, redis_url):
    made = []

    def make(workers, *overrides, arguments="rounds=2, seconds=100", before="", inside="", after=""):
        lines = {"before": CLOCKED + before, "arguments": arguments, "inside": f"step(epoch)\n{inside}", "after": after}
        made.append(Sites(tmp_path / str(len(made)), redis_url, workers, *overrides, **lines))
        return made[-1]

    yield make
    for one in made:
        one.close()


def steps_of(run: Sites, worker: int = 0, rank: int = 0) -> list[list]:
    path = run.folder / f"steps-{worker}-{rank}"
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def train(run: Sites, *words: str) -> str:
    codes = run.train(*words)
    text = "".join(one.text for one in run.started[-run.workers :])
    assert codes == [0] * run.workers, text
    return text


def plain_steps(step_s: float, **arguments) -> tuple[list[tuple[int, int, float]], float]:
    """The number, the pass and the progress of each step of a plain loop, and the time that it takes."""
    loop, now, steps = degan.rounds(nn.Linear(1, 1), samples=1, **arguments), [0.0], []
    if loop.clock is not None:
        loop.clock.now = lambda: now[0]
    for number in loop:
        steps.append((number, loop.index, degan.progress()))
        now[0] += step_s
    assert loop.is_finished and loop.progress == 1
    return steps, now[0]


def test_a_plain_loop_lasts_rounds_times_seconds_although_its_steps_overrun_each_pass():
    steps, took_s = plain_steps(3.0, rounds=6, seconds=10)
    numbers, passes, progress = zip(*steps, strict=True)

    assert took_s == 60 and list(numbers) == list(range(20)) and set(passes) == set(range(6))
    assert all(0 < later - earlier < 0.07 for earlier, later in itertools.pairwise([*progress, 1]))


def test_a_pass_has_one_step_however_slow_it_is():
    assert plain_steps(50.0, rounds=4, seconds=1)[0] == [(0, 0, 0), (1, 1, 0.25), (2, 2, 0.5), (3, 3, 0.75)]


@pytest.mark.parametrize("arguments", [{"rounds": 7}, {"over": range(3, 17, 2), "steps": 3}])
def test_the_progress_without_a_clock_is_the_share_of_the_iterations(arguments):
    assert degan.progress() == 0
    assert [one[2] for one in plain_steps(1.0, **arguments)[0]] == pytest.approx([done / 7 for done in range(7)])


@pytest.mark.parametrize(
    ("arguments", "name"),
    [
        *(({"rounds": 2, "seconds": one}, "seconds") for one in (0, -1, "2", True, float("nan"), float("inf"))),
        ({"over": range(9), "seconds": 1}, "seconds"),
        ({"rounds": 2, "steps": 5, "seconds": 1}, "seconds"),
        ({"rounds": 2, "work": 32}, "work"),
        ({"rounds": 2, "seconds": 1, "work": 0.5}, "work"),
    ],
)
def test_arguments_that_contradict_the_clock_are_refused(arguments, name):
    with pytest.raises(degan.UsageError, match=f"^{name}: "):
        degan.rounds(nn.Linear(1, 1), samples=1, **arguments)


def test_missed_passes_advance_no_scheduler_but_renew_a_rate_that_follows_the_progress():
    progress, warnings = [0.0], []
    optimisers = [torch.optim.SGD([torch.zeros(1)], lr=2.0) for _ in range(2)]
    following = torch.optim.lr_scheduler.LambdaLR(optimisers[0], lambda _: 1 - progress[0])
    counting = torch.optim.lr_scheduler.ExponentialLR(optimisers[1], 0.5)

    progress[0] = 0.75
    Schedules([*optimisers, following, counting], Iterations(range(8), seconds=1.0), warnings.append).begin(range(6, 7))
    assert [one.param_groups[0]["lr"] for one in optimisers] == [0.5, 2.0] and not warnings


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("overrides", "inside", "weights"),
    [
        ((), "", (4, 2)),
        (("mode.route=all_reduce",), "rounds.current().work = [1, 7][W]", (4, 14)),
        (("mode.weighting=size",), "", (2000, 200)),
    ],
)
def test_each_worker_counts_by_its_work_unless_the_user_decides(sites, overrides, inside, weights):
    run = sites(2, *overrides, inside=inside)
    train(run)

    assert [len(steps_of(run, worker)) for worker in (0, 1)] == [8, 4]
    ends = [run.saved("after1", worker)["0.weight"] for worker in (0, 1)]
    expected = sum(weight * end for weight, end in zip(weights, ends, strict=True)) / sum(weights)
    torch.testing.assert_close(run.saved("final")["0.weight"], expected)
    assert [path.name for path in run.run.glob("w0/checkpoints/0*")] == ["000002"]


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("mode", ["streaming_diloco", "partial_exchange", "diloco", "gossip"])
def test_workers_of_unequal_speed_end_alike_in_each_mode(sites, mode):
    run = sites(2, f"mode.name={mode}", arguments="rounds=6, seconds=100")
    train(run)

    assert len(steps_of(run, 0)) > 6 and {one[1] for one in steps_of(run, 1)} == set(range(6))
    assert torch.equal(run.saved("final", 0)["0.weight"], run.saved("final", 1)["0.weight"])


@pytest.mark.costly
def test_a_stream_of_one_part_without_slack_and_clock_is_diloco(sites):
    outer = "mode.outer_lr=0.6", "mode.outer_momentum=0.5", "mode.codec=raw"
    # Running statistics have no outer step in a stream.
    lines = {"arguments": "rounds=4", "before": "model[1] = nn.Identity()"}
    stream = sites(2, "mode.name=streaming_diloco", "mode.parts=1", "mode.slack=0", *outer, **lines)
    diloco = sites(2, "mode.name=diloco", "mode.weighting=uniform", *outer, **lines)
    train(stream)
    train(diloco)
    assert_equal(stream.saved("final"), diloco.saved("final"))


@pytest.mark.costly
def test_ranks_end_each_pass_together_and_a_resume_continues_their_count(sites):
    stop = "if (epoch, RANK) == (1, 0): os.kill(os.getpid(), signal.SIGTERM)"
    run = sites(1, "script.ranks=2", before="torch.distributed.init_process_group('gloo')", inside=stop)
    train(run)
    assert len(steps_of(run)) == 4

    train(run, "--resume", "latest")
    assert steps_of(run, rank=0) == steps_of(run, rank=1) == [[done, done // 4, done / 8, None] for done in range(8)]


@pytest.mark.costly
def test_a_late_worker_begins_at_the_runs_progress_and_rate(sites):
    rates = "rates = torch.optim.SGD([torch.zeros(1)], lr=1.0)\n"
    rates += "schedule = torch.optim.lr_scheduler.LambdaLR(rates, lambda _: 1 - degan.progress())"
    arguments = "rounds=8, seconds=100, keep=[rates, schedule]"
    run = sites(2, "bus.begin_with=1", "connect_timeout_s=0.5", arguments=arguments, before=rates)
    (hold := run.folder / "hold-2").touch()
    first = run.start(0)
    wait_for(lambda: "[8, " in "".join(path.read_text() for path in run.folder.glob("steps-0-0")), "the third pass")
    late = run.start(1)
    late.until("waiting")
    hold.unlink()
    assert (first.end(), late.end()) == (0, 0), late.text

    number, index, progress, rate = steps_of(run, 1)[0]
    assert index > 2 and (number, progress, rate) == (0, index / 8, 1 - index / 8) and "warning" not in late.text


@pytest.mark.release
def test_the_setting_overrides_the_argument_also_in_the_run_for_the_verdict(sites):
    after = "degan.score(dict(loss=(model.eval()(x) - y).square().flatten()))"
    run = sites(2, "mode.local_time_s=50", "run.baseline=true", after=after)
    assert "mode.local_time_s decides" in train(run)
    (alone,) = (run.run / "w0" / "without-peers").rglob("alone-0-0")
    assert len(steps_of(run)) == len(alone.read_text().splitlines()) == 4


@pytest.mark.slow
def test_a_step_is_progress_for_the_watch_of_the_workers_thread(sites):
    watch = "site = rounds.current().site; record = site.note_progress.__self__; assert record.grace_s is not None\n"
    watch += "seen.append(record._alive_at)"
    train(sites(2, before="seen = []", inside=watch, after="assert len(set(seen)) == len(seen)"))


@pytest.mark.slow
def test_the_setting_is_refused_for_a_loop_over_epochs(sites):
    run = sites(1, "mode.local_time_s=50", arguments="rounds=2")
    assert run.train() == [2] and "mode.local_time_s: " in run.started[0].text and not steps_of(run)


@pytest.mark.slow
def test_workers_with_different_seconds_do_not_train_together(sites):
    run = sites(2, "bus.begin_with=2", arguments="rounds=2, seconds=100 + W")
    first, second = run.start(0), run.start(1)
    wait_for(lambda: "mode.local_time_s is" in first.text + second.text, "the refusal")
    assert not steps_of(run, 0) and not steps_of(run, 1)
