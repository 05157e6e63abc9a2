"""What a cell sends."""

from dataclasses import replace

from degan.outgoing.kinds import BY_NAME, always, is_custom
from degan.outgoing.policy import OutgoingPolicy, Terms
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.cellular import Cellular


def sends_final_model(settings: Experiment) -> bool:
    """A cell without a neighbourhood never sends its networks."""
    has_neighbours = settings.mode_as(Cellular).neighbourhood != "none"
    return has_neighbours and settings.security.study is not None and settings.bus.keep_result_h > 0


def _describe_offer(settings: Experiment, terms: Terms) -> list[str]:
    if is_custom(settings):
        return BY_NAME["offer"].details(settings, terms)
    return [f"{terms.update}, with their optimiser state, fitness and learning rates"]


class CellularPolicy(OutgoingPolicy):
    kinds = (
        replace(BY_NAME["offer"], is_sent=always, details=_describe_offer),
        replace(BY_NAME["joiner"], is_sent=always),
        replace(
            BY_NAME["final"],
            is_sent=sends_final_model,
            details=lambda settings, terms: ["its final generator and discriminator, for the organiser"],
        ),
    )
