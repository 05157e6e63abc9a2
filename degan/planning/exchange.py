"""Fits a plan's parts, slack and route to the measured step and links, by the arithmetic of `links`."""

import math

from degan.errors import SettingsError
from degan.planning import links
from degan.planning.draft import Draft
from degan.settings import recipes
from degan.settings.dotted import Values
from degan.settings.schema.base import kind_of
from degan.settings.schema.modes.all_reduce import ALL_REDUCE
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.partial_exchange import PartialExchange

# Whether another algorithm fits the all-reduce shows only when it is rehearsed.
ALL_REDUCE_MODES = ("partial_exchange", "streaming_diloco", "federated", "diloco")
LOG_EVERY_S = 5


def fit(draft: Draft) -> Draft:
    measured = draft.machine.links
    if advice := for_recipe(draft):
        if not advice.mode["local_time_s"]:
            return _with_mode(draft, advice.mode)
        if draft.settings.mode.traits.exchanges_gradients:
            shared: Values = {} if draft.settings.has_local_discriminator else {"keep_local": []}
            draft = draft.set({"recipe_exchange": "weight_parts"} | shared)
        return _with_passes(draft, advice)
    if not draft.options.hosts:
        return draft
    draft = _by_the_clock(draft) if measured else draft
    return draft if "route" in draft.blocks["mode"] else _with_route(draft)


def for_recipe(draft: Draft) -> links.Advice | None:
    """None without measured links, or without a recipe's exchange."""
    mode = draft.settings.mode
    if not draft.machine.links or not draft.settings.recipe or not recipes.has_exchange(draft.settings):
        return None
    assert isinstance(mode, PartialExchange), "only this mode has a recipe's exchange"
    return links.for_recipe(mode, draft.machine.links, draft.step.values, draft.steps_s)


def training_share(draft: Draft) -> float | None:
    """The share of its time in which the fastest worker does not wait; None without an estimate."""
    if not draft.machine.links or draft.team.workers == 1:
        return None
    mode, steps_s = draft.settings.mode, draft.steps_s
    share = links.training_share(mode, draft.machine.links, len(steps_s), draft.step.values, max(steps_s))
    return share if share is None or mode.traits.streams else share * min(steps_s) / max(steps_s)


def _by_the_clock(draft: Draft) -> Draft:
    """Passes by the clock, unless the links are fast, or the user has named another mode than the recommended one."""
    step, settings = draft.step, draft.settings
    advice = links.recommend(
        draft.machine.links, settings.workers, step.values, step.batch_s, settings.has_discriminator
    )
    if not advice.mode or draft.options.mode not in (None, advice.mode["name"]):
        return draft
    return _with_passes(draft, advice)


def _with_passes(draft: Draft, advice: links.Advice) -> Draft:
    log_every = min(draft.settings.run.log_every, math.ceil(LOG_EVERY_S / advice.mode["local_time_s"]))
    draft = _with_mode(draft, advice.mode).set({"run.log_every": log_every})
    return draft.warn(advice.reason) if advice.may_not_pay and draft.settings.recipe else draft.note(advice.reason)


def _with_route(draft: Draft) -> Draft:
    """The all-reduce, if it pays and the mode's settings allow it."""
    mode = draft.settings.mode
    if kind_of(mode) not in ALL_REDUCE_MODES:
        return draft
    assert isinstance(mode, PartialExchange | Federated), "only these have a route"
    if not links.prefers_all_reduce(
        draft.machine.links, draft.team.workers, links.round_bytes(mode, draft.step.values)
    ):
        return draft
    routed = draft.set({"mode.route": ALL_REDUCE})
    try:
        routed.settings.check()
    except SettingsError as error:
        return draft.note(f"an all-reduce would save traffic, but {error}")
    return routed


def _with_mode(draft: Draft, mode: Values) -> Draft:
    """What the recipe's exchange gives already stays out of the file, so that another name can replace it."""
    table = recipes.EXCHANGES[draft.settings.recipe_exchange] if draft.settings.recipe else {}
    values = {f"mode.{key}": value for key, value in mode.items()}
    return draft.set({key: value for key, value in values.items() if table.get(key) != value})
