"""The values that a recipe gives up, so that the user's options for the mode work.

A concession has the same effect as giving that value in the file. The recipe concedes only what an option needs, and
never a value that the user has given. If two of the user's options conflict, the experiment's checks refuse them.
"""

from collections.abc import Callable

from degan.settings.dotted import MISSING, Blocks, Values, value_of, with_values
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.multi_discriminator import MultiDiscriminator
from degan.settings.schema.modes.partial_exchange import DIFFERENCE_CODECS, PartialExchange

DEFAULT = PartialExchange()
DELAYED_RULES = ("delayed", "lookahead")


def concessions(settings: Experiment, given: Blocks, tables: Callable[[Blocks], Values]) -> Values:
    """The values that replace the recipe's.

    Args:
        given: the values that the file itself sets.
        tables: gives the recipe's values for a file with these blocks.
    """
    mode = settings.mode
    if isinstance(mode, MultiDiscriminator):
        needs_common_samples = bool(mode.swap_every) or mode.reduce != "mean"
        needed: Values = {"mode.own_classes": False} if needs_common_samples else {}
        return _changes(needed, given, tables(given))
    if type(mode) is not PartialExchange or settings.recipe_exchange == "none":
        return {}

    conceded = _changes(_needed_exchange(settings, mode, given), given, tables(given))
    given = with_values(given, conceded)
    planned = tables(given)
    if _final("exchange", given, planned) == "gradients":
        needed = _for_gradients(settings, mode, given, planned)
    elif mode.slack is None and _final("codec", given, planned) in DIFFERENCE_CODECS:
        needed = {"mode.codec": DEFAULT.codec}
    else:
        needed = {}
    return conceded | _changes(needed, given, planned)


def _changes(needed: Values, given: Blocks, planned: Values) -> Values:
    """The needed values that the user has left open, and that the run would not have anyway."""
    defaults = {"mode.own_classes": False, "mode.exchange": DEFAULT.exchange, "mode.own": DEFAULT.own}
    planned = defaults | planned
    left_open = [key for key in needed if value_of(given, key) is MISSING]
    return {key: needed[key] for key in left_open if needed[key] != planned.get(key)}


def _final(name: str, given: Blocks, planned: Values) -> object:
    """A setting of the mode: the user's value, else the recipe's, else the default."""
    key = f"mode.{name}"
    return value_of(given, key, planned.get(key, getattr(DEFAULT, name)))


def _needed_exchange(settings: Experiment, mode: PartialExchange, given: Blocks) -> Values:
    """Gradients or weights, if the user's options work with only one of them."""
    if _has_low_rank(given) or _has_scale(given):
        return {"mode.exchange": "gradients"}
    if _rules_out_gradients(settings, mode, given):
        return {"mode.exchange": "parameters"}

    # An exchange of weights ignores these options.
    is_delayed = value_of(given, "mode.own") in DELAYED_RULES
    if settings.max_workers > 1 and (is_delayed or mode.reduce == "sum"):
        return {"mode.exchange": "gradients"}
    return {}


def _rules_out_gradients(settings: Experiment, mode: PartialExchange, given: Blocks) -> bool:
    own = value_of(given, "mode.own")
    if mode.local_time_s:
        return True
    if mode.slack is None and own in DELAYED_RULES:
        return True
    if own == "immediate" and _is_robust(mode):
        return True

    if value_of(given, "keep_local") is MISSING or settings.has_local_discriminator:
        return False
    # The user shares the discriminator.
    if settings.discriminator_steps > 1:
        return True
    may_look_ahead = mode.slack is not None and own in (MISSING, "lookahead")
    return value_of(given, "mode.updates") == "alternating" and not may_look_ahead


def _for_gradients(settings: Experiment, mode: PartialExchange, given: Blocks, planned: Values) -> Values:
    needed: Values = {}
    if _has_low_rank(given):
        needed["mode.parts"] = 1
    if mode.slack is None:
        needed["mode.own"] = "immediate"
    elif _has_scale(given) or _is_robust(mode):
        needed["mode.own"] = "lookahead"

    planned = planned | needed
    alternates = _final("updates", given, planned) == "alternating"
    looks_ahead = _final("own", given, planned) == "lookahead"
    needs_local_discriminator = settings.discriminator_steps > 1 or (alternates and not looks_ahead)
    if not needs_local_discriminator:
        return needed
    if value_of(given, "keep_local") is MISSING:
        needed["keep_local"] = ["discriminator"]
    elif not settings.has_local_discriminator:
        needed["mode.updates"] = "simultaneous"
    return needed


def _has_low_rank(given: Blocks) -> bool:
    return str(value_of(given, "mode.codec", "")).startswith("rank")


def _has_scale(given: Blocks) -> bool:
    return bool(value_of(given, "mode.lookahead_scale", 1) != 1)


def _is_robust(mode: PartialExchange) -> bool:
    return mode.reduce not in ("mean", "sum")
