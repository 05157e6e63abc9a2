"""How far the workers' checkpoints may drift apart when saving is no barrier, and how many each must therefore keep."""

from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.partial_exchange import PartialExchange


def saves_each_evaluation(settings: Experiment) -> bool:
    """Workers that choose their own best round all save every candidate, so that they have the same checkpoints."""
    return settings.evaluates_apart and settings.may_validate and settings.run.keep_best


def checkpoint_lag(settings: Experiment) -> int:
    """The most steps by which the newest checkpoints differ under a staleness bound; 0 if workers save together."""
    mode, every = settings.mode, settings.checkpoint_every
    if isinstance(mode, PartialExchange) and saves_each_evaluation(settings):
        return (mode.slack or 0) + min(filter(None, (every, settings.run.evaluate_every)))
    if not isinstance(mode, PartialExchange) or not mode.slack or not every or settings.max_workers == 1:
        return 0
    barriers = () if settings.evaluates_apart else (settings.run.evaluate_every, settings.run.snapshot_every)
    if any(period and every % period == 0 for period in barriers):
        return 0
    # While a worker saves step t, a peer has published step t - slack, but may not have saved it.
    return -(-(mode.slack + 1) // every) * every


def kept_checkpoints(settings: Experiment) -> int:
    """`run.keep_checkpoints`, or as many more as it takes for all workers to have one in common."""
    return max(settings.run.keep_checkpoints, 1 + _lagging(settings))


def least_kept_behind(settings: Experiment) -> int:
    """As many as that takes while a peer's newest checkpoint may still be on its way to the disk."""
    return 2 + _lagging(settings) if settings.max_workers > 1 else 1


def _lagging(settings: Experiment) -> int:
    periods = {settings.checkpoint_every, settings.run.evaluate_every if saves_each_evaluation(settings) else 0} - {0}
    return sum(-(-checkpoint_lag(settings) // every) for every in periods)
