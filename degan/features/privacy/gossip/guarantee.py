"""Counts a step's noisy releases for the privacy accountant; algorithms other than gossip need a rehearsal."""

from degan.core.runtime.program import Program
from degan.datasets import load
from degan.features.privacy.gossip.releases import GOSSIP_RELEASES, Releases, is_gossip, noise_of
from degan.training import build
from degan.training.learner.protocol import Learner


def count_releases(program: Program, learner: Learner) -> Releases:
    """Count the noisy releases of one step. Raises UsageError: the algorithm fails."""
    if noise_of(program.settings) is None or is_gossip(program.settings):
        return GOSSIP_RELEASES
    rehearsal = program.rehearse(learner)
    return Releases(rehearsal.exchanges, len(rehearsal.given))


def rehearsed_releases(program: Program) -> Releases:
    """As `count_releases`, before there is a worker. Raises UsageError: the data is missing."""
    settings = program.settings
    return count_releases(program, build.on_cpu(settings, load(settings.data, settings.image_size, "train")))
