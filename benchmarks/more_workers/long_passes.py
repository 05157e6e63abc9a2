"""What four workers gain over one if they exchange only after many steps, as fast GPUs on a slow link must.

    python -m benchmarks.more_workers.long_passes                                the stored runs
    python -m benchmarks.more_workers.long_passes --data DIR --passes 0 32       a lone worker, and passes of 32 steps

The workers are simulated, with the product's step, rule and codec. They train on photos of 32 pixels without classes,
and share their discriminator. The lone worker takes three times the steps of each of the four.
"""

import argparse
from collections import defaultdict
from pathlib import Path

import msgspec
import torch

import degan.settings
from benchmarks.more_workers.gan_speed.runs import values_of
from benchmarks.more_workers.gan_speed.team import Team
from benchmarks.support.results import Results
from degan.datasets import load
from degan.metrics.dinov2 import FAST_INPUT_SIDE, Dinov2
from degan.metrics.dinov2_metrics import Likeness
from degan.planning import links
from degan.settings import Experiment
from degan.settings.dotted import Values, with_values
from degan.training.device.choice import pick_device
from degan.utils.allocator import reuse_large_blocks

RESULTS = Path(__file__).parent / "results" / "long-passes.jsonl"
WORKERS, SPEED_UP = 4, 3
PLAN: Values = {
    "name": "passes",
    "recipe": "photos",
    "recipe_exchange": "shared_update_parts",
    "data": {"name": "folder", "label_column": "none", "batch_size": 4},
    "model": {"name": "projected", "image_size": 32, "width": 16},
}


def settings_of(data: Path, pass_steps: int, seed: int, changes: Values) -> Experiment:
    """The recipe's settings; `pass_steps` is 0 for a lone worker."""
    values = PLAN | {"data.root": str(data), "seed": seed, "peers": 1, "mode.name": "partial_exchange"}
    if pass_steps:
        values |= {"peers": WORKERS, "mode.parts": links.PASS_PARTS, "mode.slack": links.PASS_SLACK}
        # The simulation counts the steps of a pass.
        values["mode.local_time_s"] = 1.0
    outer = {key: value for key, value in changes.items() if key.startswith("mode.outer")}
    inner = {key: value for key, value in changes.items() if key not in outer}
    settings = degan.settings.build(with_values({}, values | inner))
    if not outer:
        return settings
    # The recipe has other values for this mode, so it gets those of the plain mean.
    resolved = {key: value for key, value in msgspec.to_builtins(settings).items() if not key.startswith("recipe")}
    outer = {"mode.name": "streaming_diloco", "mode.outer_momentum": 0.0} | outer
    return degan.settings.build(with_values(resolved, outer))


def train(settings: Experiment, pass_steps: int, options: argparse.Namespace) -> list[list[float]]:
    """The steps of a worker, the distance and the recall, after each multiple of `--steps`."""
    device, samples = pick_device(options.device), options.samples
    images = load(settings.data, settings.image_size, "train")
    likeness = Likeness(Dinov2(device, FAST_INPUT_SIDE), images, None, count=samples)
    latents = torch.randn(samples, settings.gan.latent, generator=torch.Generator().manual_seed(0))
    team = Team(settings, images, device)
    batches = pass_steps or 1

    curve = []
    points = 1 if pass_steps else SPEED_UP
    for point in range(1, points + 1):
        while team.steps * batches < point * options.steps:
            team.step(1.0, [batches] * settings.workers)
        values = likeness.measure([team.sample(latents, None)])
        metrics = {name.replace(str(samples), ""): value for name, value in values.items()}
        distance, recall = metrics["fd_dinov2_fast"], metrics["recall_dinov2_fast"]
        curve.append([team.steps * batches, round(distance, 1), round(recall, 3)])
    return curve


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--data", type=Path)
    parser.add_argument("--passes", type=int, nargs="+", default=[0, 8, 32, 128], help="steps; 0 is a lone worker")
    parser.add_argument("--steps", type=int, default=2048, help="of each of the four workers")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1])
    parser.add_argument("--set", action="append", default=[], metavar="a.b=c", help="a change to the recipe")
    parser.add_argument("--samples", type=int, default=1024, help="that DINOv2 measures")
    parser.add_argument("--device", default="cpu")
    parser.add_argument("--results", type=Path, default=RESULTS)
    options = parser.parse_args()
    torch.set_num_threads(1)
    reuse_large_blocks()

    if options.data:
        results = Results(options.results, {"data": options.data.name, "steps": options.steps})
        for seed in options.seeds:
            for pass_steps in options.passes:
                label = " ".join([f"passes of {pass_steps}" if pass_steps else "one worker", *options.set])
                if results.has(label, seed):
                    continue
                settings = settings_of(options.data, pass_steps, seed, values_of(options.set))
                results.add(label, seed, {"curve": train(settings, pass_steps, options)})

    rows = defaultdict(list)
    for run in msgspec.json.Decoder().decode_lines(options.results.read_bytes()):
        for steps, distance, recall in run["curve"]:
            rows[run["data"], run["setting"], steps].append(f"{distance:.0f}, {recall:.2f}")
    print("| images | workers | steps of a worker | distance and recall of each seed |\n| --- | --- | --- | --- |")
    for (data, setting, steps), entries in sorted(rows.items()):
        print(f"| {data} | {setting} | {steps:,} | {'; '.join(entries)} |")


if __name__ == "__main__":
    main()
