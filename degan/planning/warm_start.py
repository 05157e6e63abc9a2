"""The plan of a run that starts from an earlier run's settings: only what follows from an option changes.

| option | what the plan fits again |
| --- | --- |
| other images | how they are read, the classes, the augmentation, the Frechet loss, a shared discriminator |
| other labels, another `data.fit` | the classes; the aspect |
| `--size`, `--device` | the Frechet loss, if the size rules it out; on a GPU, the batch and what keeps the GPU busy |
| `--minutes` | the width, the batch, the Frechet loss, the length and the evaluations |
| `--hosts` | the exchange, if the links are measured |

The recipe's own values follow the workers, the size and the classes, as in any file.
"""

import dataclasses

from degan.planning import exchange, length, networks
from degan.planning.draft import Draft
from degan.planning.inputs import Change, Options
from degan.settings.dotted import MISSING, Blocks, Values, value_of, with_values
from degan.settings.schema.data import FILE_SETTINGS
from degan.settings.schema.experiment import Kind
from degan.settings.schema.models import DINOV2

_READING = tuple(f"data.{key}" for key in FILE_SETTINGS)
_OF_IMAGES = ("recipe_exchange", "recipe_frechet")
_FOLLOWING: dict[Change, tuple[str, ...]] = {
    "images": (*_READING, "data.classes", "data.channels", "data.window", "data.aspect", *_OF_IMAGES),
    "labels": (*_READING, "data.classes"),
    "classes": (*_READING, "data.classes"),
    "fit": (*_READING, "data.aspect"),
    "time": ("model.width", "data.batch_size", "recipe_frechet"),
    "device": ("data.batch_size",),
}
_ON_A_GPU = ("data.batch_size", "data.num_workers", "optimiser.refresh_every", "optimiser.refresh_delay")
_OF_LINKS = ("mode.parts", "mode.slack", "mode.local_time_s", "mode.route")
_OF_CLASSES = ("class_statistics", "mode.own_classes", "model.class_gain", "model.class_gain_fades_after")


def restricted(draft: Draft) -> Draft:
    """The draft in which the stages change only what follows from the options."""
    changes = draft.options.changes
    # Too few images turn the evaluations off.
    keys = {"run.evaluate_every", *(key for change in changes for key in _FOLLOWING.get(change, ()))}
    if draft.machine.gpus and not {"size", "device", "time"}.isdisjoint(changes):
        keys.update(_ON_A_GPU)
    if "images" in changes and value_of(draft.blocks, "regularisation.augment") is MISSING:
        keys.add("regularisation.augment")
    if not draft.blocks.get("recipe"):
        keys.discard("recipe_exchange")

    blocks = with_values(draft.blocks, {"conditional": _is_conditional(draft)})
    if DINOV2 in draft.machine.missing_weights:
        # The run could not start.
        blocks = _without_metrics(blocks, "dinov2", "fd_dinov2")
    return dataclasses.replace(draft, blocks=consistent(blocks), open_keys=frozenset(keys))


def _is_conditional(draft: Draft) -> bool:
    options = draft.options
    was_conditional = bool(draft.blocks.get("conditional"))
    if {"images", "labels"}.isdisjoint(options.changes) and not (was_conditional and "classes" in options.changes):
        return was_conditional
    if draft.found is None:
        return options.data.get("label_column") != "none"
    return len(draft.found.classes) > 1


def consistent(blocks: Blocks) -> Blocks:
    """The blocks without the earlier settings that need classes or held-out images, if there are none."""
    if not blocks.get("conditional"):
        blocks = with_values(blocks, dict.fromkeys(_OF_CLASSES, MISSING))
    if blocks["data"].get("train_on_all"):
        blocks = with_values(blocks, {"run.patience": MISSING})
    if blocks["data"].get("train_on_all") or not blocks.get("conditional"):
        blocks = with_values(_without_metrics(blocks, "utility"), {"run.baseline": MISSING})
    return blocks


def _without_metrics(blocks: Blocks, *names: str) -> Blocks:
    metrics = value_of(blocks, "run.metrics", [])
    if set(names).isdisjoint(metrics):
        return blocks
    return with_values(blocks, {"run.metrics": [one for one in metrics if one not in names]})


def fit(draft: Draft, kind: Kind) -> Draft:
    """Fit a `restricted` draft's networks, exchange and length. Raises UsageError."""
    options = draft.options
    # Timing the networks can take a minute.
    has_open_choices = set(options.changes) - {"size", "hosts", "fit"} or "data.batch_size" in (draft.open_keys or ())
    fitted = networks.fit(draft, kind) if has_open_choices else draft
    # The notes explain choices, and give advice on the images.
    has_choices = "images" in options.changes and bool(draft.blocks.get("recipe"))
    draft = dataclasses.replace(fitted, notes=fitted.notes if has_choices else draft.notes, open_keys=None)
    if "size" in options.changes and draft.settings.recipe_frechet and not networks.has_frechet_size(draft):
        draft = draft.set({"recipe_frechet": MISSING})
        draft = draft.note("the Frechet loss is unmeasured at this size; recipe_frechet: true in the file keeps it")
    has_new_links = "hosts" in options.changes and bool(draft.machine.links) and draft.found is not None
    if options.minutes is None or not ("time" in options.changes or has_new_links):
        return draft.say("time: the length is that of the earlier run; --minutes plans another")
    if draft.found is None:
        return draft.set(_untimed_length(options, options.minutes)).say(
            f"time: {options.minutes:g} minutes; without the data here, the networks and the intervals stay as they are"
        )

    if has_new_links:
        draft = exchange.fit(draft.set(dict.fromkeys(_OF_LINKS, MISSING)))
    unlimited = draft.set(dict.fromkeys(("run.minutes", "run.epochs", "recipe_minutes", "recipe_steps"), MISSING))
    fitted = length.fit(unlimited)
    if "time" in options.changes or not fitted.settings.recipe_minutes:
        return fitted
    return fitted.set({"recipe_minutes": options.minutes})


def _untimed_length(options: Options, minutes: float) -> Values:
    """The earlier run's pace gives the steps for a mode that cannot end by the clock."""
    assert options.base is not None, "this stage runs only for a warm start"
    limits: Values = dict.fromkeys(("run.steps", "run.minutes", "run.epochs"), MISSING)
    earlier_minutes, earlier_steps = options.base.get("recipe_minutes"), options.base.get("recipe_steps")
    if not (earlier_minutes and earlier_steps):
        return limits | {"run.minutes": minutes}
    return limits | {"recipe_minutes": minutes, "recipe_steps": max(1, int(earlier_steps * minutes / earlier_minutes))}
