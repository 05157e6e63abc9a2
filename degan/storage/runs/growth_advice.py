"""Tells the user of a long extension that a grown model would use the time better."""

import shlex
import statistics
from pathlib import Path

from degan.settings import Experiment, recipes
from degan.settings.network_sizes import better_networks
from degan.storage.runs.folder import DATA, worker_folders
from degan.storage.runs.lines import read_object
from degan.storage.runs.model_steps import steps_in
from degan.utils.command_names import program


def lines(run: Path, settings: Experiment, trained_s: float, minutes: float) -> list[str]:
    """The advice and its command, for a run that gets so many more minutes; empty if its networks suit them."""
    if trained_s <= 0:
        return []
    batches = max(steps_in(run), default=0) * recipes.batches_per_step(settings)
    better = better_networks(settings, batches * 60 * minutes / trained_s, _typical_side(run))
    if better is None:
        return []

    command = [*program(), "new", "--from", str(run.resolve()), "--minutes", f"{minutes:g}"]
    gain = "a wider generator"
    if better.image_size > settings.image_size:
        command += ["--size", str(better.image_size)]
        gain = f"{better.image_size} pixels"
    return [
        f"note: {minutes:g} minutes are enough for {gain}, and a resume keeps the networks as they are",
        f"to grow the model instead, stop this run, and in a new folder: {shlex.join(command)}",
    ]


def _typical_side(run: Path) -> float:
    """Between the shorter sides of the smallest and the largest image; 0 if no worker has recorded them."""
    for home in worker_folders(run).values():
        if sizes := read_object(home / DATA).get("sizes"):
            return statistics.geometric_mean(map(min, sizes))
    return 0.0
