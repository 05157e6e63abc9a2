"""Plans for imagined datasets and machines."""

import math
from typing import NamedTuple

import degan.settings
from degan.planning.inputs import Dataset, EvaluationCosts, Machine, Options, StepCosts
from degan.planning.plan import plan
from launch.new_text import experiment_text
from peers.doctor.link import Link

LOOPBACK, NEAR, FAR = Link(0.001, 5e8), Link(0.0005, 1e9 / 8), Link(0.1, 1e8 / 8)


class Speed(NamedTuple):
    """A cost model. The defaults resemble a CPU core; `image_s` is for 64 pixels and a width of 16."""

    fixed_s: float = 0.04
    image_s: float = 0.015
    features_s: float = 0.02
    values: int = 400_000
    most_pixels: float = math.inf
    read_s: float = 1e-4

    def step(self, settings, threads):
        width = getattr(settings.model, "width", 16) / 16
        pixels = settings.data.batch_size * (64 if settings.has_two_stages else settings.image_size) ** 2
        batch_s = self.fixed_s + self.image_s * pixels / 64**2 * (5 + width**2) / 6 / math.sqrt(threads)
        if settings.regularisation.frechet:
            batch_s += 0.6 * (batch_s - self.fixed_s)
        batch_s = batch_s if pixels <= self.most_pixels else math.inf
        return StepCosts(batch_s, self.image_s / 8, self.read_s, round(self.values * width**2))

    def evaluation(self, settings, threads):
        run = settings.run
        samples = (run.evaluate_samples or 512) if "dinov2" in run.metrics else 0
        utility = 300 if "utility" in run.metrics else 0
        reals = run.evaluate_reals + min(300, run.evaluate_reals)
        costs = 1000 + utility + (samples and reals + 2 * samples), 50 + samples + utility, 1500 * run.has_verdict
        return EvaluationCosts(*(self.features_s * cost for cost in costs))

    def backbone_s(self, size, threads):
        return self.features_s


GPU = Speed(fixed_s=0.02, image_s=0.0003, features_s=0.005)
MACHINES = {
    "2 cores": Machine(2, Speed(), (LOOPBACK,)),
    "16 cores": Machine(16, Speed(), (LOOPBACK,)),
    "a Mac": Machine(10, Speed(), (LOOPBACK,), unused_device="mps"),
    "1 GPU": Machine(8, GPU, (LOOPBACK,), "cuda", 1),
    "4 GPUs": Machine(32, GPU, (LOOPBACK,), "cuda", 4),
    "4 GPU hosts": Machine(8, GPU, (NEAR,), "cuda", 1),
}


def hosts(count):
    return tuple(f"redis://host{number}:6379" for number in range(count))


def images(count=4000, side=64, kind="photos"):
    return Dataset(("a", "b"), (count // 4, count - count // 4), count // 10, count // 10, side, kind)


def planned(machine=MACHINES["2 cores"], dataset=None, data=(), **options):
    """The settings of the written file, and all that the plan says."""
    data = {"name": "folder", "root": "images"} | dict(data)
    result = plan(Options(name="a", data=data, **options), dataset or images(), machine)
    return degan.settings.build(degan.settings.parse(experiment_text(result.blocks))), "\n".join(
        [*result.lines, *result.warnings]
    )


def text_of(name, data, root, mode, peers, kind=None):
    """The file of `degan new` for data that is not on this machine."""
    data = {"name": data} | ({} if root is None else {"root": root})
    team = {"workers": peers} if isinstance(peers, int) else {"hosts": tuple(peers)}
    return experiment_text(plan(Options(name=name, data=data, mode=mode, kind=kind, **team), None, Machine(2)).blocks)
