"""Counts a step's noisy releases for the privacy accountant; algorithms other than gossip need a rehearsal."""

from __future__ import annotations

from degan.core.runtime.rehearsal import rehearse
from degan.data.sources import load
from degan.features.privacy.gossip.releases import GOSSIP_RELEASES, Releases, is_gossip, noise_of
from degan.settings.schema.experiment import Experiment
from degan.training import build
from degan.training.protocol import Learner


def count_releases(settings: Experiment, learner: Learner) -> Releases:
    """Count the noisy releases of one step. Raises UsageError: the algorithm fails."""
    if noise_of(settings) is None or is_gossip(settings):
        return GOSSIP_RELEASES
    rehearsal = rehearse(settings, learner)
    return Releases(rehearsal.exchanges, len(rehearsal.given))


def rehearsed_releases(settings: Experiment) -> Releases:
    """As `count_releases`, before there is a worker. Raises UsageError: the data is missing."""
    return count_releases(settings, build.on_cpu(settings, load(settings.data, settings.image_size, "train")))
