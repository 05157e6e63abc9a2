"""Says in one sentence what a run's workers send each other, from its resolved settings."""

from degan.settings.schema.base import kind_of
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.partial_exchange import PartialExchange


def describe(settings: Experiment) -> str:
    mode = settings.mode
    if settings.workers == 1:
        return "exchange: a lone worker has no peers"
    if type(mode) is not PartialExchange:
        return f"exchange: that of the mode {kind_of(mode)}"

    when = f"every {mode.local_time_s:g} s" if mode.local_time_s else "in each step"
    share = {1: "all", "auto": "a part"}.get(mode.parts, f"1/{mode.parts}")
    whose = "its generator's" if settings.has_local_discriminator else "its"
    what = "gradient" if mode.exchange == "gradients" else "weights"
    if mode.exchange == "parameters" and mode.codec == "sign":
        what = f"update (the gradients after {settings.optimiser.algorithm}, accumulated)"
    bound = {0: "and waits for all others", None: "without a staleness bound"}.get(
        mode.slack, f"under a staleness bound (SSP) of {mode.slack}"
    )
    return f"exchange: {when} a worker sends {share} of {whose} {what} as {mode.codec}, {bound}"
