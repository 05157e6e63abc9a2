"""Decides which features a run has. No other module maps settings to features."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.base import ModeSettings
from degan.settings.schema.modes.cellular import Cellular
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.gossip import Gossip
from degan.settings.schema.modes.local import Local
from degan.settings.schema.modes.multi_discriminator import MultiDiscriminator
from degan.settings.schema.modes.one_shot import AtTheEnd, OneShot
from degan.settings.schema.modes.partial_exchange import PartialExchange

if TYPE_CHECKING:
    from degan.core.runtime.context import Context
    from degan.core.runtime.mode import Runner
    from degan.core.runtime.requirements import Requirements
    from degan.features.privacy.site import PrivateSite
    from degan.training.protocol import Learner


def runner_of(mode: ModeSettings) -> type[Runner]:
    """The runner class for a mode; an algorithm's settings derive from the settings of its base class."""
    match mode:
        case Local():
            from degan.core.runtime.alone import AloneRunner

            return AloneRunner
        case PartialExchange():
            from degan.core.runtime.on_all.runner import AllRunner

            return AllRunner
        case Gossip():
            from degan.core.runtime.on_graph.runner import GraphRunner

            return GraphRunner
        case Cellular():
            from degan.features.cellular.runner import CellsRunner

            return CellsRunner
        case Federated() | MultiDiscriminator():
            from degan.core.runtime.on_rounds.runner import RoundsRunner

            return RoundsRunner
        case OneShot():
            from degan.features.one_shot.runner import OneShotRunner

            return OneShotRunner
        case AtTheEnd():
            from degan.core.runtime.on_end.runner import EndRunner

            return EndRunner
    raise AssertionError(f"{mode.algorithm} has no runner")


def build(
    context: Context, before_mask: Callable[[Collection[str]], None] | None = None, site: PrivateSite | None = None
) -> Runner:
    """Build one worker's runner. Raises as `Runner.open`.

    Args:
        before_mask: required with a secure sum; called with the seats of a sum before this worker's term leaves.
        site: required with `privacy.epsilon`.
    """
    from degan.core.runtime.unshared import effective_settings

    context = context._replace(site=site, before_mask=before_mask or context.before_mask)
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
    from degan.core.runtime.unshared import effective_settings

    settings = effective_settings(settings, learner)
    return runner_of(settings.mode).needs(settings, learner)
