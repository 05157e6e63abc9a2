"""The exchanges of the recipes against one worker, at equal steps of each simulated worker.

python -m benchmarks.recipes.exchanges drawings --data DIR    on MNIST, by the classifier distance
python -m benchmarks.recipes.exchanges photos --data DIR      on class folders, by the DINOv2 metrics
"""

import argparse
import json
from collections.abc import Callable
from pathlib import Path

import torch

import degan.settings
from benchmarks.more_workers.gan_speed.judge import Judge
from benchmarks.more_workers.gan_speed.runs import values_of
from benchmarks.more_workers.gan_speed.team import Team
from benchmarks.support import digits as of_digits
from degan.datasets import load
from degan.planning.inputs import Machine, Options
from degan.planning.plan import plan
from degan.settings import Experiment
from degan.settings.dotted import with_values
from degan.settings.recipes import EXCHANGES
from degan.training import schedule
from degan.utils.allocator import reuse_large_blocks

WORKERS = 4
ROWS = {
    "alone": {"peers": 1},
    **{name: {"recipe_exchange": name} for name in EXCHANGES if name != "none"},
    "late_gradients": {"recipe_exchange": "gradient_parts", "mode.parts": 8, "mode.slack": 4},
}
METRICS = "fd_dinov2_fast", "recall_dinov2_fast", "copies"


def judge_of(settings: Experiment, samples: int) -> Callable[[Team], dict[str, float]]:
    if settings.recipe == "photos":
        photos = Judge(settings, samples)
        return lambda team: {
            name: value for name, value in photos.measure(team.sample, None).items() if name in METRICS
        }
    digits = of_digits.Judge(settings)
    return lambda team: {"distance": round(digits.distance(team.sample(digits.latents, None)), 2)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("kind", choices=("drawings", "photos"))
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    parser.add_argument("--seeds", type=int, nargs="+", default=[4, 5, 6])
    parser.add_argument("--steps", type=int, default=400)
    parser.add_argument("--samples", type=int, default=512, help="that DINOv2 measures")
    parser.add_argument("--set", action="append", default=[], metavar="a.b=c", help="a setting for all rows")
    options = parser.parse_args()
    torch.set_num_threads(1)
    reuse_large_blocks()

    data = {"name": "folder" if options.kind == "photos" else "mnist", "root": str(options.data), "validation": 0}
    blocks = plan(Options(name="exchanges", data=data, kind=options.kind), None, Machine(WORKERS)).blocks
    blocks = with_values(blocks, values_of(options.set))
    settings = degan.settings.build(blocks)
    train, judge = load(settings.data, settings.image_size, "train"), judge_of(settings, options.samples)
    for seed in options.seeds:
        for row in options.rows:
            team = Team(degan.settings.build(with_values(blocks, ROWS[row] | {"seed": seed})), train)
            while team.steps < options.steps:
                team.step(schedule.share(settings.optimiser, team.steps + 1, options.steps))
            print(json.dumps({"row": row, "seed": seed, "part_bytes": team.part_bytes} | judge(team)), flush=True)


if __name__ == "__main__":
    main()
