"""Versions 1 and 2 of the GAN recipes, for the files of degan 0.4 to 0.6. Frozen: a table of tests pins the results.

These versions search. Of each list of alternatives they take the first bundle of values that the experiment's checks
accept. A fitted value never replaces the user's, and a warning names the fitted values that the user's have displaced.
"""

from __future__ import annotations

import logging

from degan.errors import SettingsError
from degan.settings.dotted import (
    MISSING,
    Blocks,
    Build,
    Values,
    assignments,
    blocks_of,
    value_of,
    with_defaults,
    with_values,
)
from degan.settings.schema.data import Iid
from degan.settings.schema.experiment import Experiment, Kind
from degan.settings.schema.models import AnyOwn, Projected
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.multi_discriminator import MultiDiscriminator
from degan.settings.schema.modes.partial_exchange import PartialExchange

log = logging.getLogger(__name__)

BATCH = 16
# Workers on CPUs divide the batch, down to this size.
MIN_DIVIDED_BATCH = 4
LARGE_RATE: Values = {"optimiser.generator_lr": 0.0008}
ALWAYS: Values = {"optimiser.betas": [0, 0.99]}
# From this total batch on: the rates of the benchmark's tuned references, up to the rate beyond which they gain
# little. A warm-up or a shorter EMA has helped no batch consistently. Only partial exchange was measured.
RATES: dict[Kind, dict[int, Values]] = {
    "drawings": {
        batch: {"optimiser.lr_scale": rate, "optimiser.betas": [0, 0.9]}
        for batch, rate in ((16, 3), (32, 6), (128, 12))
    },
    "photos": {16: {}},
}
# With simultaneous updates the game of the two networks limits the progress, and a larger batch gains less.
ALTERNATING: Values = {"mode.updates": "alternating"}
# At high rates, late parts cost more steps than further workers save.
FULL_EXCHANGE: Values = {"mode.exchange": "gradients", "mode.own": "lookahead", "mode.parts": 1, "mode.slack": 0}
# The rates hold only for the rule that these settings choose.
RULE = ("mode.exchange", "mode.own", "mode.updates", "keep_local", "model.two_stages")
# Version 2 for photos. A late discriminator teaches badly, so each worker keeps its own, and updates it at once. It
# also learns faster than the generator, whose updates are late.
PARTITIONED: Values = {
    "keep_local": ["discriminator"],
    "optimiser.generator_lr": 0.0011,
    "optimiser.discriminator_lr": 0.0018,
    "optimiser.lr_scale": 1,
    "mode.exchange": "gradients",
    "mode.own": "lookahead",
    "mode.updates": "alternating",
    "mode.parts": 2,
    "mode.slack": 1,
    "mode.codec": "int8",
}
# In any other run, version 2 fits the rates that a file of version 1 gives.
PHOTO_RATES: Values = {"optimiser.generator_lr": 0.0016, "optimiser.discriminator_lr": 0.0011}
# Without the reconstruction loss a small GAN collapses to one image per class. Each entry is used if the mode takes it.
RECONSTRUCTION: Values = {"regularisation.reconstruction": 14, "regularisation.warm_start": 100}
IN_ANY_RUN: dict[Kind, list[Values]] = {
    "drawings": [],
    "photos": [RECONSTRUCTION | {"regularisation.warm_start": 50}, {"optimiser.schedule": "late_linear"}, ALTERNATING],
}
WITH_CLASSES: dict[Kind, list[Values]] = {
    "drawings": [RECONSTRUCTION, {"class_statistics": True}],
    "photos": [{"model.class_gain": 10}],
}
LOCAL_DISCRIMINATOR: Values = {"keep_local": ["discriminator"]}
# For photos at sites whose classes may differ. On random shards they only cost time.
UNEQUAL_SITES: Values = {"class_statistics": True}
PIXEL_HEAD: Values = {"model.pixel_head": 2}
# With `model.fine_head` each head has half of the adversarial loss, so the reconstruction is halved too.
FINE_RECONSTRUCTION: Values = {"regularisation.reconstruction": 7}
FINE_RATES: dict[int, Values] = {1: {}, 32: {"optimiser.lr_scale": 1.5}}
# The heads of a projected discriminator for large images, which see most of an image only from a later stage.
SCALES = {128: 4, 256: 5}
# With `model.lean`, large images train in two stages if the mode takes that. Other files keep their one stage.
TWO_STAGES: Values = {"model.two_stages": True, "optimiser.schedule": "two_stages"}
# A class is trained only in rounds in which one of its sites takes part. Longer rounds need more batches.
ROUNDS_WITH_CLASSES: Values = {"mode.fraction": 1.0, "mode.local_steps": 20}


def divided_batch(batch: int, workers: int) -> int:
    """A worker's share of the recipe's batch; at most `batch`."""
    return min(batch, max(MIN_DIVIDED_BATCH, BATCH // workers))


def partitioned_gradients(workers: int) -> Values:
    """The exchange and the rates of version 2 for so many workers."""
    return PARTITIONED | {"mode.lookahead_scale": round(workers**-0.5, 2)}


def has_fine_head(settings: Experiment) -> bool:
    """Whether the run has the recipe for photos of 0.5. Files without the head keep the values of their release."""
    return settings.recipe == "photos" and isinstance(settings.model, Projected) and settings.model.fine_head


def for_workers(kind: Kind, workers: int, batch: int, is_fine: bool = False) -> Values:
    """The rates and the exchange for partial exchange with this batch at each worker; empty if it is too small."""
    rates = [rates for total, rates in (FINE_RATES if is_fine else RATES[kind]).items() if total <= workers * batch]
    return rates[-1] | (FULL_EXCHANGE if workers > 1 else {}) | ALTERNATING if rates else {}


def _has_exchange(settings: Experiment) -> bool:
    return type(settings.mode) is PartialExchange and settings.workers > 1


def _batch_of(settings: Experiment) -> int:
    # Sites that choose their own batch size must still agree on the rates.
    return BATCH if settings.has_own_batch_size else settings.data.batch_size


def _choices(settings: Experiment) -> list[list[Values]]:
    """Lists of alternatives, of which the first that fits is used."""
    kind = settings.recipe
    assert kind is not None, "only a recipe fits values"
    choices = _choices_of_version_1(kind, settings)
    if settings.recipe_version == 1 or kind != "photos" or not settings.has_discriminator:
        return choices
    may_partition = _has_exchange(settings) and (has_fine_head(settings) or isinstance(settings.model, AnyOwn))
    # Over the relay of a study this was not measured.
    partitioned = [partitioned_gradients(settings.workers)] if may_partition and not settings.seats else []
    is_large = isinstance(settings.model, Projected) and settings.model.lean and settings.model.image_size in SCALES
    return [[*partitioned, PHOTO_RATES | (LARGE_RATE if is_large else {})], *choices]


def _choices_of_version_1(kind: Kind, settings: Experiment) -> list[list[Values]]:
    mode, batch = settings.mode, _batch_of(settings)
    if settings.model is None:
        return []
    if isinstance(settings.model, AnyOwn):
        return [[ALWAYS]]

    is_fine = has_fine_head(settings)
    is_random = isinstance(settings.data.split, Iid)
    urls = settings.peers if isinstance(settings.peers, list) else []
    has_relay = bool(settings.seats) or (len(urls) > 1 and len(set(urls)) == 1)
    # With classes, workers share the discriminator of photos only where that was measured to pay.
    is_shared = is_fine and is_random and type(mode) is PartialExchange and not (mode.local_time_s or has_relay)
    is_local = kind == "photos" and settings.conditional and not is_shared

    choices = [[FINE_RECONSTRUCTION]] if is_fine else []
    if type(mode) is PartialExchange and not is_local:
        # Workers that do not average their gradients in each step have the rates of one worker.
        choices.append([for_workers(kind, workers, batch, is_fine) for workers in (settings.workers, 1)])
    if isinstance(model := settings.model, Projected) and model.image_size in SCALES:
        one_stage = {"model.scales": SCALES[model.image_size], "model.min_width": model.width}
        choices.append([TWO_STAGES, one_stage] if model.lean or model.two_stages else [one_stage])
    choices += [[values] for values in IN_ANY_RUN[kind]]
    if settings.conditional:
        choices += [[values] for values in WITH_CLASSES[kind]]
        if is_local:
            choices.append([LOCAL_DISCRIMINATOR])
        if kind == "photos" and settings.workers > 1 and not is_random:
            choices += [[UNEQUAL_SITES]] if is_fine else [[UNEQUAL_SITES], [PIXEL_HEAD]]
        if isinstance(mode, MultiDiscriminator):
            choices.append([{"mode.own_classes": True, "mode.batches": settings.workers}])
        elif isinstance(mode, Federated):
            choices.append([ROUNDS_WITH_CLASSES])
    return [*choices, [ALWAYS]]


def all_keys(data: Blocks) -> list[str]:
    """Every setting that a file's recipe may fit, in any mode."""
    tables = [table for kind in RATES for table in (*RATES[kind].values(), *IN_ANY_RUN[kind], *WITH_CLASSES[kind])]
    tables += [ALWAYS, FULL_EXCHANGE, ALTERNATING, ROUNDS_WITH_CLASSES, LOCAL_DISCRIMINATOR, UNEQUAL_SITES, PIXEL_HEAD]
    if data.get("recipe_version") == 2:
        tables.append(partitioned_gradients(2))
    if value_of(data, "model.lean") is True:
        tables.append(TWO_STAGES)
    return sorted({"mode.own_classes", "mode.batches", "model.scales", "model.min_width"}.union(*tables))


def keys_for(settings: Experiment) -> list[str]:
    """The settings that the recipe may fit to this run."""
    return [key for alternatives in _choices(settings) for values in alternatives for key in values]


def fit(data: Blocks, build: Build, is_start: bool) -> Blocks:
    """A file's blocks with the fitted values. Raises SettingsError."""
    fitted, error = _fit(data, build)
    if is_start and not error:
        _warn_of_displaced(data, fitted, build)
        _warn_of_other_rule(data, fitted, build)
    return fitted


def _fit(data: Blocks, build: Build) -> tuple[Blocks, str]:
    choices = _choices(build(data, False))
    adapted = [[_adapted(values, data) for values in alternatives] for alternatives in choices]
    return _search(data, _error_of(data, build), adapted, build)


def _adapted(values: Values, given: Blocks) -> Values:
    """A bundle with what the user's options for the exchange of gradients need, so that they do not cost it."""
    if "mode.exchange" not in values:
        return values
    if str(value_of(given, "mode.codec")).startswith("rank"):
        values = values | {"mode.parts": 1}
    if value_of(given, "mode.exchange") is not MISSING:
        return values

    rule = {key: value_of(given, key, values[key]) for key in ("mode.own", "mode.updates")}
    is_lookahead = rule["mode.own"] == "lookahead"
    if "keep_local" in values:
        return values | rule | ({} if is_lookahead else {"mode.lookahead_scale": 1})
    # A shared discriminator alternates only with the lookahead, and the rates are too high for simultaneous updates.
    return values if is_lookahead else FULL_EXCHANGE | {"mode.own": rule["mode.own"]}


def _search(data: Blocks, error: str, choices: list[list[Values]], build: Build) -> tuple[Blocks, str]:
    """The blocks with the first bundles that are accepted together; and the checks' `error`, before and afterwards.

    A value of the user's may be valid only with a later bundle, as a warm start is with the reconstruction loss. Until
    then each bundle is taken on trial.
    """
    if not choices:
        return data, error
    for values in choices[0]:
        if _contradicts(data, values):
            continue
        tried = with_defaults(data, values)
        tried_error = _error_of(tried, build)
        if tried_error and not error:
            continue
        found, last_error = _search(tried, tried_error, choices[1:], build)
        # No bundle mends an error that has outlasted them all.
        if last_error in ("", error):
            return found, last_error
    return _search(data, error, choices[1:], build)


def _contradicts(data: Blocks, values: Values) -> bool:
    if any(value_of(data, key, values[key]) != values[key] for key in RULE if key in values):
        return True
    # The checks of 0.6 refused this, also with a local discriminator.
    alternates = "mode.updates" in values and value_of(data, "mode.updates") is MISSING
    own = value_of(data, "mode.own", values.get("mode.own"))
    return alternates and value_of(data, "mode.exchange") == "gradients" and own != "lookahead"


def _error_of(data: Blocks, build: Build) -> str:
    try:
        build(data, True)
    except SettingsError as error:
        return str(error)
    return ""


def _warn_of_displaced(given: Blocks, fitted: Blocks, build: Build) -> None:
    """Compare the fit with that of the same file without the settings that can displace a value."""
    settings = build(fitted, False)
    flags = _disabled_flags(settings, given)
    keys = [*all_keys(with_values(given, flags)), *flags, "discriminator_steps"]
    # A custom algorithm may need its settings.
    keys += [] if settings.mode.is_own else [f"mode.{key}" for key in settings.mode.__struct_fields__]
    own = {key: value_of(given, key) for key in keys if value_of(given, key) is not MISSING}
    plain, error = _fit(with_values(given, dict.fromkeys(own, MISSING) | flags), build) if own else (fitted, "")
    if error:
        return

    before, after = blocks_of(build(plain, False)), blocks_of(settings)
    changed = {key: value_of(after, key) for key in keys if value_of(after, key) != value_of(before, key)}
    if displaced := {key: value for key, value in changed.items() if key not in own}:
        causes = assignments({key: value for key, value in changed.items() if key in own} or own)
        log.warning(
            "with %s, the recipe also changes to %s; give these values to confirm them", causes, assignments(displaced)
        )
    elif "mode.exchange" not in own and (cause := _why_weights(settings)):
        log.warning(
            "with %s, recipe_version %d gives %s; give mode.exchange to confirm that, or "
            "recipe_version=3 to exchange gradients",
            cause,
            settings.recipe_version,
            assignments({key: value_of(after, key) for key in (*PARTITIONED, *RECONSTRUCTION)}),
        )


def _warn_of_other_rule(given: Blocks, fitted: Blocks, build: Build) -> None:
    """Warn if degan 0.6 trained the same file by another algorithm."""
    released = _fit_of_0_6(given, build)
    if not _ran_in_0_6(released, build):
        return
    before = blocks_of(build(released, False))
    now = blocks_of(build(fitted, False))
    keys = [key for key in RULE if value_of(before, key) != value_of(now, key)]
    if keys:
        log.warning(
            "warning: degan 0.6 trained this file with %s, but it now has %s; give the values that you want",
            assignments({key: value_of(before, key) for key in keys}),
            assignments({key: value_of(now, key) for key in keys}),
        )


def _fit_of_0_6(data: Blocks, build: Build) -> Blocks:
    """That release took the first bundle that ran, adapted none, and partitioned only its own networks' gradients."""
    settings = build(data, False)
    for alternatives in _choices(settings):
        for values in alternatives:
            is_partitioned = PARTITIONED.items() <= values.items()
            if _contradicts(data, values) or (is_partitioned and not has_fine_head(settings)):
                continue
            if _ran_in_0_6(with_defaults(data, values), build):
                data = with_defaults(data, values)
                break
    return data


def _ran_in_0_6(data: Blocks, build: Build) -> bool:
    """Whether its checks accepted the blocks. They made no exceptions for a local discriminator."""
    try:
        settings = build(data, True)
    except SettingsError:
        return False
    mode = settings.mode
    if not isinstance(mode, PartialExchange) or mode.exchange != "gradients":
        return True
    return settings.discriminator_steps == 1 and (mode.looks_ahead or mode.updates == "simultaneous")


def _disabled_flags(settings: Experiment, given: Blocks) -> Values:
    """The model's flags that select values and that the user has turned off, as `degan new` wrote them."""
    keys = ("model.fine_head", "model.lean") if settings.recipe == "photos" else ()
    return {key: True for key in keys if value_of(given, key) is False}


def _why_weights(settings: Experiment) -> str:
    """The networks or the batch, if they are why the workers exchange no gradients; else ""."""
    if not _has_exchange(settings) or not settings.has_discriminator or settings.mode.traits.exchanges_gradients:
        return ""
    if settings.model is None or isinstance(settings.model, AnyOwn):
        return "your own networks"
    # The files of 0.4 never had that head.
    is_of_0_4 = settings.recipe_version == 1 and isinstance(settings.model, Projected)
    if settings.recipe == "photos" and not has_fine_head(settings) and not is_of_0_4:
        return "a model without model.fine_head"
    if settings.recipe == "drawings" and settings.workers * _batch_of(settings) < BATCH:
        return f"data.batch_size={settings.data.batch_size}"
    return ""
