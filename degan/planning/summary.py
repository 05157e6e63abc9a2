"""The lines of a plan that state its model, hardware and exchange."""

from collections.abc import Iterator

from degan.planning import exchange
from degan.planning.draft import Draft
from degan.settings import exchange_wording
from degan.settings.schema.base import kind_of
from degan.settings.schema.data import POINT_DATASETS
from degan.settings.schema.experiment import Kind

# The largest size at which each recipe's quality was measured.
MEASURED_SIZE: dict[Kind, int] = {"drawings": 32, "photos": 128}
RECIPES: dict[Kind, tuple[str, str]] = {
    "drawings": ("a DCGAN for drawings", "--kind photos is for photos and scans"),
    "photos": ("a projected GAN for photos and scans", "--kind drawings is for flat colours"),
}


def lines(draft: Draft) -> list[str]:
    """All that the user must check, and then the notes."""
    data = draft.found.lines if draft.found else ()
    return [
        *data,
        *_split(draft),
        _model(draft),
        _hardware(draft),
        _exchange(draft),
        *draft.lines,
        *(f"note: {one}" for one in (*draft.notes, *_notes(draft))),
    ]


def _split(draft: Draft) -> Iterator[str]:
    if not draft.settings.splits_one_dataset:
        yield "data: each worker trains on all that its host has; --set 'data.split={kind: iid}' divides equal copies"
    elif draft.team.workers > 1:
        yield f"data: divided among the workers by the split {kind_of(draft.settings.data.split)}"


def _model(draft: Draft) -> str:
    settings = draft.settings
    size = settings.image_size
    pixels = f", {size} x {size} pixels" if size and settings.data.name not in POINT_DATASETS else ""
    if settings.classifier is not None:
        return f"model: the classifier {kind_of(settings.classifier)}{pixels}"
    if settings.recipe is None:
        return f"model: the generator {kind_of(settings.gan)}{pixels}"
    what, other = RECIPES[settings.recipe]
    classes = "with" if settings.conditional else "without"
    shape = f"width {draft.blocks['model']['width']}, batches of {settings.data.batch_size}"
    if settings.regularisation.frechet:
        shape += ", and the Frechet loss"
    if settings.init_from:
        other = f"it continues from {settings.init_from}"
        if draft.options.width and draft.options.width < draft.blocks["model"]["width"]:
            other += f", which has width {draft.options.width}"
    return f"model: {what}{pixels}, {classes} classes, {shape}; {other}"


def _hardware(draft: Draft) -> str:
    machine, team = draft.machine, draft.team
    workers = _count(team.workers, "worker")
    has = f"{_count(machine.gpus, 'GPU')} ({machine.device})" if machine.gpus else _count(machine.cores, "CPU core")
    threads = "" if machine.gpus else f" of {_count(team.threads, 'thread')}"
    where = "on hosts that are assumed to have this machine's" if draft.options.hosts else "on"
    if machine.speeds:
        where = (
            f"on hosts with {min(machine.speeds):.2g} to {max(machine.speeds):.2g} times the speed of this machine's"
        )
    return f"hardware: {workers}{threads}, {where} {has}"


def _exchange(draft: Draft) -> str:
    line = exchange_wording.describe(draft.settings)
    if (
        not draft.options.hosts
        or draft.team.workers == 1
        or draft.settings.is_discriminant
        or draft.settings.has_epsilon
    ):
        return line
    if not draft.machine.links or draft.found is None:
        return f"{line}; this is not fitted to the links, which degan doctor --hosts measures"
    share = exchange.training_share(draft)
    return (
        f"{line}; at {draft.step.batch_s:.2g} s a step, workers train about {share:.0%} of the time" if share else line
    )


def _notes(draft: Draft) -> Iterator[str]:
    settings, machine, team = draft.settings, draft.machine, draft.team
    if machine.unused_device:
        yield f"this machine's GPU is used only on request; degan new --device {machine.unused_device} plans for it"
    if draft.options.hosts and machine.gpus > team.per_machine:
        yield "a worker uses one GPU; name a host in --hosts once for each of its GPUs"
    if machine.threads and not machine.gpus and machine.threads < machine.cores // team.per_machine:
        yield "OMP_NUM_THREADS leaves cores idle; unset it for degan new and for the run"
    if settings.init_from and settings.data.flip:
        yield "the run also trains on mirrored images; for text and many scans, give --set data.flip=false"
    if settings.has_two_stages:
        yield "two stages: the first 60% of the run learns 64 pixels, so its samples are soft"
    if (
        settings.recipe
        and settings.image_size > (measured := MEASURED_SIZE[settings.recipe])
        and not settings.init_from
    ):
        yield f"this recipe was not tuned at {settings.image_size} pixels; --size {measured} is better tested"


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"
