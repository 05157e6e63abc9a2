"""Decides which features a run has. No other module maps settings to features."""

from __future__ import annotations

from degan.core.runtime.alone import AloneRunner
from degan.core.runtime.context import Context
from degan.core.runtime.mode import Runner
from degan.core.runtime.on_all.runner import AllRunner
from degan.core.runtime.on_end.runner import EndRunner
from degan.core.runtime.on_graph.runner import GraphRunner
from degan.core.runtime.on_rounds.runner import RoundsRunner
from degan.core.runtime.requirements import Requirements
from degan.core.runtime.unshared import effective_settings
from degan.features.cellular.runner import CellsRunner
from degan.features.one_shot.runner import OneShotRunner
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.base import ModeSettings
from degan.settings.schema.modes.cellular import Cellular
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.gossip import Gossip
from degan.settings.schema.modes.local import Local
from degan.settings.schema.modes.multi_discriminator import MultiDiscriminator
from degan.settings.schema.modes.one_shot import AtTheEnd, OneShot
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.training.protocol import Learner


def runner_of(mode: ModeSettings) -> type[Runner]:
    """The runner class for a mode; an algorithm's settings derive from the settings of its base class."""
    match mode:
        case Local():
            return AloneRunner
        case PartialExchange():
            return AllRunner
        case Gossip():
            return GraphRunner
        case Cellular():
            return CellsRunner
        case Federated() | MultiDiscriminator():
            return RoundsRunner
        case OneShot():
            return OneShotRunner
        case AtTheEnd():
            return EndRunner
    raise AssertionError(f"{mode.algorithm} has no runner")


def build(context: Context) -> Runner:
    """Build one worker's runner. Raises as `Runner.open`."""
    if not context.learner.size:
        context.log("keep_local names every parameter, so nothing is exchanged: this worker trains alone")
        context = context._replace(settings=effective_settings(context.settings, context.learner))
    if context.checks_nodes:
        context = context._replace(needs=needs(context.settings, context.learner))
    return runner_of(context.settings.mode).open(context)


def check(settings: Experiment) -> None:
    """As `Runner.check`."""
    runner_of(settings.mode).check(settings)


def needs(settings: Experiment, learner: Learner) -> Requirements:
    """As `Runner.needs`."""
    settings = effective_settings(settings, learner)
    return runner_of(settings.mode).needs(settings, learner)
