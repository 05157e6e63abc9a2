"""What a replaced host's untrained discriminator does to a trained generator.

    python -m benchmarks.recipes.replacement --data DIR

Simulated workers train with the recipe at constant rates. From one state they continue twice: undisturbed, and after
the last worker has lost its discriminator. The working weights are measured too, because the EMA would hide a dip.
"""

import argparse
import json
import multiprocessing
from pathlib import Path

import torch

from benchmarks.more_workers.gan_speed.judge import Judge
from benchmarks.more_workers.gan_speed.reference import fixed_settings
from benchmarks.more_workers.gan_speed.runs import metrics_of, values_of
from benchmarks.more_workers.gan_speed.team import Team
from degan.training.names import AVERAGE, BATCHES, BUFFERS, DISCRIMINATOR, GENERATOR
from degan.utils.allocator import reuse_large_blocks


def distances(team: Team, judge: Judge) -> dict[str, int]:
    learner = team.workers[0].learner
    of_ema = metrics_of(judge.measure(team.sample, None))["fd"]
    saved = [worker.learner.state([AVERAGE, f"{AVERAGE}.{BUFFERS}"]) for worker in team.workers]
    for worker in team.workers:
        worker.learner.load({name: learner.view(name.replace(AVERAGE, GENERATOR)) for name in saved[0][0]}, {})
    of_weights = metrics_of(judge.measure(team.sample, None))["fd"]
    for worker, state in zip(team.workers, saved, strict=True):
        worker.learner.load(*state)
    return {"ema": round(of_ema), "weights": round(of_weights)}


def branch(name: str, team: Team, judge: Judge, after: list[int]) -> None:
    for step in range(1, max(after) + 1):
        team.step(1.0)
        if step in after:
            print(json.dumps({"branch": name, "after": step} | distances(team, judge)), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--steps", type=int, default=600, help="before the replacement")
    parser.add_argument("--after", type=int, nargs="+", default=[10, 30, 100], help="the steps to measure after it")
    parser.add_argument("--seed", type=int, default=4)
    parser.add_argument("--samples", type=int, default=512, help="that DINOv2 measures")
    parser.add_argument("--set", action="append", default=[], metavar="a.b=c", help="a change to the plan")
    options = parser.parse_args()
    torch.set_num_threads(1)
    reuse_large_blocks()

    settings = fixed_settings(options.data, {"peers": options.workers, "seed": options.seed} | values_of(options.set))
    judge = Judge(settings, options.samples)
    team = Team(settings, judge.train)
    last = team.workers[-1].learner
    untrained = {name: one.clone() for name, one in last.modules[DISCRIMINATOR].state_dict().items()}
    moments, counters = last.local_state()
    for _ in range(options.steps):
        team.step(1.0)

    undisturbed = multiprocessing.get_context("fork").Process(
        target=branch, args=("undisturbed", team, judge, options.after)
    )
    undisturbed.start()
    undisturbed.join()
    if undisturbed.exitcode:
        raise SystemExit("the undisturbed branch has failed")

    last.modules[DISCRIMINATOR].load_state_dict(untrained)
    # A joiner takes the count of batches, so it repeats no warm start.
    last.load_local_state(moments, counters | {BATCHES: options.steps})
    branch("replaced", team, judge, options.after)


if __name__ == "__main__":
    main()
