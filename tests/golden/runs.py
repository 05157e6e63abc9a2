"""Whole runs of the real loop in one process: every worker in a thread, on the memory bus."""

from pathlib import Path

import degan.settings
from degan.assemble import build_setup
from degan.core.job.setup import Setup
from degan.storage.artifacts.checkpoints import Checkpoints
from tests.golden.weights import as_vectors
from tests.support.fleets import in_threads, memory_buses
from tests.support.learner_views import tensors_of
from tests.support.runners import new_runner
from tests.support.worker_loop import new_loop


def silent(line: str) -> None:
    """Takes a line for a person, and leaves it."""


def build_mode(settings: degan.settings.Experiment, setup: Setup, bus):
    return new_runner(settings, setup.learner, bus, setup.peer_info, facts=setup.facts)


def live(settings: degan.settings.Experiment, out: Path, resumes: bool = False) -> None:
    """Train all workers of an experiment into a run folder.

    Args:
        resumes: go on from the newest checkpoint of each worker in the folder.
    """
    # One after the other: making networks sets torch's global generator.
    all_setups = [build_setup(settings, worker) for worker in range(settings.workers)]
    buses = memory_buses(settings.workers)
    modes = [build_mode(settings, setup, bus) for setup, bus in zip(all_setups, buses, strict=True)]

    def one(worker: int) -> None:
        folder = out / f"w{worker}"
        folder.mkdir(parents=True, exist_ok=True)
        checkpoints = Checkpoints(folder / "checkpoints", settings.run.keep_checkpoints)
        steps = checkpoints.intact_steps() if resumes else []
        new_loop(all_setups[worker], modes[worker], out, checkpoints, steps, silent).run()

    try:
        in_threads([lambda w=w: one(w) for w in range(settings.workers)], timeout_s=100)
    finally:
        for mode in modes:
            mode.close()


def initial(settings: degan.settings.Experiment) -> dict:
    """The weights that every worker begins with, as `weights.read` gives them."""
    return as_vectors({name: tensor.numpy() for name, tensor in tensors_of(build_setup(settings, 0).learner).items()})
