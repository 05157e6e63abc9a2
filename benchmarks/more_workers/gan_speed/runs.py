"""The contestants, and a simulated run of one, with the file that `degan new` plans for its machines.

A machine is one reference core. The simulated clock ends a run and decays its rates, as `run.minutes` does.
"""

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

import degan.settings
from benchmarks.more_workers.gan_speed import timeline
from benchmarks.more_workers.gan_speed.judge import Judge
from benchmarks.more_workers.gan_speed.reference import PIXELS, ReferenceStopwatch, Scale
from benchmarks.more_workers.gan_speed.team import Team
from degan.data.base import Source
from degan.planning.data_survey import inspect_data
from degan.planning.inputs import Dataset, Machine, Options
from degan.planning.plan import plan
from degan.settings import Experiment
from degan.settings.dotted import Values, blocks_of, value_of, with_values
from degan.training.optim import schedule

# The reference core is timed after so many batches of all workers together.
BATCHES_PER_TIMING = 300
# The choices of the plan, which a row records.
CHOICES = "model.width", "data.batch_size", "recipe_exchange", "mode.parts", "mode.slack", "mode.local_time_s"
CHOICES += ("regularisation.frechet",)
METRICS = "fd", "recall", "precision", "variety"


class Contestant(NamedTuple):
    """One way to train; `values` are changes to the file of `degan new`."""

    workers: int
    minutes: float
    link: timeline.Link = timeline.HOME
    values: Values = {}


def rates(generator: float, discriminator: float) -> Values:
    return {"optimiser.generator_lr": generator, "optimiser.discriminator_lr": discriminator}


# What PyTorch's DDP computes with its fp16 hook. It holds only the generator, which lowers its traffic.
DDP: Values = {"recipe_exchange": "update_parts", "mode.exchange": "gradients", "mode.own": "delayed"}
DDP |= {"mode.parts": 1, "mode.slack": 0, "mode.codec": "float16", "optimiser.algorithm": "soap"}
CONTESTANTS = {
    "one": Contestant(1, 20),
    "two": Contestant(2, 10),
    "four": Contestant(4, 20 / 3),
    "eight": Contestant(8, 20 / 5),
    "ddp_near": Contestant(4, 20 / 3, timeline.NEAR, DDP | rates(0.0018, 0.0018)),
    "ddp_home": Contestant(4, 20, timeline.HOME, DDP | rates(0.0025, 0.0022) | {"data.batch_size": 16}),
}


def values_of(assignments: list[str]) -> Values:
    """The values of the options `--set`."""
    return {key: degan.settings.parse(value) for key, value in (one.split("=", 1) for one in assignments)}


def options_of(data: Path, workers: int, minutes: float) -> Options:
    """Of `degan new --root DATA --kind photos --size 64 --workers N --minutes M`."""
    source = {"name": "folder", "root": str(data)}
    return Options(name="race", data=source, kind="photos", size=PIXELS, workers=workers, minutes=minutes)


def inspected(options: Options) -> tuple[Dataset, Source]:
    # The scan prints its progress.
    with contextlib.redirect_stdout(sys.stderr):
        return inspect_data(options)


def settings_of(data: Path, contestant: Contestant, values: Values) -> Experiment:
    """The plan for the contestant's machines and link, with these changes."""
    options = options_of(data, contestant.workers, contestant.minutes)
    found, train = inspected(options)
    # DDP replaces the exchange, so its plan must not fit that to a slow link.
    link = timeline.NEAR if contestant.values.get("mode.slack") == 0 else contestant.link
    planned = plan(options, found, Machine(contestant.workers, ReferenceStopwatch(data, train, found), (link,)))
    return degan.settings.build(with_values(planned.blocks, contestant.values | values))


def choices_of(settings: Experiment) -> Values:
    blocks = blocks_of(settings)
    return {key: value_of(blocks, key, None) for key in CHOICES}


def metrics_of(measured: dict[str, float]) -> dict[str, float]:
    """The judge's metrics that a row records, with short names."""
    metrics = {name: measured[f"{name}_dinov2_fast"] for name in METRICS}
    return metrics | {name: value for name, value in measured.items() if name in ("copies", "utility", "membership")}


def points_of(
    settings: Experiment, contestant: Contestant, judge: Judge, count: int, image: Path
) -> Iterator[dict[str, Any]]:
    """Train, and yield so many evenly spaced measurements. The last one saves samples as `image`."""
    team = Team(settings, judge.train)
    clock = timeline.clock_of(settings.workers, settings.mode.slack, contestant.link)
    scale = Scale(Path(settings.data.root), judge.train)
    length_s = 60 * contestant.minutes
    pass_s = settings.mode.local_time_s
    in_pass, batches, timed_at, computed_s = 1, 0, 0, 0.0

    for point in range(1, count + 1):
        while clock.now_s < length_s * point / count:
            rate_share = schedule.decay(settings.optimiser, clock.now_s / length_s)
            cpu_s = scale.factor * np.array(team.step(rate_share, [in_pass] * settings.workers))
            clock.advance(cpu_s, team.part_bytes)
            batches += in_pass
            computed_s += cpu_s.mean()
            if pass_s:
                in_pass = max(1, round(pass_s * batches / computed_s))
            if (batches - timed_at) * settings.workers >= BATCHES_PER_TIMING:
                scale.renew()
                timed_at = batches

        found = {"step": batches, "seconds": round(clock.now_s, 1), "computed_s": round(computed_s)}
        yield found | metrics_of(judge.measure(team.sample, image if point == count else None))
