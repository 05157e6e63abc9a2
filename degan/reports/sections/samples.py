"""The images of a run: generated samples by step beside real ones, each worker's samples, and possible copies."""

from dataclasses import replace

from degan.reports.blocks import Block, CaptionedImage, Grid, Heading, SampleSlider
from degan.reports.labels import Labels
from degan.reports.text import count, join_dotted, many, short, word
from degan.settings.schema.data import SITE_DATASETS
from degan.storage.runs import facts, metrics, symptoms
from degan.storage.runs.folder import NEAREST, REALS, Run
from degan.storage.runs.images import FAKES_GLOB, RunImage
from degan.storage.runs.model_steps import steps_in
from degan.utils.grouping import grouped

# The maximum number of class rows in a grid.
MAX_NAMES = 100


def sample_slider(run: Run) -> list[Block]:
    """A slider over the first worker's samples, each with the primary metric at that step."""
    if not run.sample_grids or _has_only_reals(run):
        return []
    name = facts.primary_metric(run) or ""
    by_worker = run.measures.get(name, {})
    values = by_worker[min(by_worker)] if by_worker else {}

    frames: list[CaptionedImage] = []
    reals = None
    for image in run.sample_grids:
        if image.is_reals:
            reals = CaptionedImage(image, "reals", "Real samples")
            continue
        value = None if image.step is None else values.get(image.step)
        remark = join_dotted(image.remark, "" if value is None else f"{word(name)} {short(value)}")
        frames.append(CaptionedImage(image, f"frame-{len(frames)}", _step(image, Labels.of(run.experiment)), remark))
    notes = []
    if run.sample_grids_left_out:
        notes.append(f"{many(run.sample_grids_left_out, 'image')} in between not shown; they are in the run folder.")
    offered = sorted({image.step for image in run.sample_grids if image.step is not None} & set(steps_in(run.folder)))
    if len(offered) > 1:
        steps = ", ".join(map(str, offered))
        notes.append(f"`degan generate {run.argument} --step N` draws from an earlier model; N is one of {steps}.")
    if metrics.HELD_OUT + metrics.COPIES_SOURCE in run.measures:
        notes.append("A cross replaces a sample that is close to a training image.")
    block = SampleSlider(frames, reals, " ".join([*notes, _row_names(run)]).strip())
    if run.experiment is not None and not run.experiment.run.snapshot_every:
        block = replace(block, empty="No samples were drawn; see run.snapshot_every.")
    return [block]


def has_private_reals(run: Run) -> bool:
    """Whether the real images of a run may be the user's private data rather than a public dataset."""
    return run.experiment is None or run.experiment.data.name in SITE_DATASETS


def without_reals(run: Run) -> Run:
    """Return a copy of the run without any image that shows real samples.

    If the generator copies, its other samples may be copies that the check has missed, so they are left out too.
    """
    if symptoms.has_copies(run):
        return replace(run, sample_grids=[], newest={}, nearest={})
    return replace(run, sample_grids=[image for image in run.sample_grids if not image.is_reals], nearest={})


def left_out(run: Run) -> list[Block]:
    """A note on where to find the images that `without_reals` removes."""
    files = [REALS] if any(image.is_reals for image in run.sample_grids) else []
    if run.nearest:
        files.append(f"wN/{NEAREST}")
    what = "the real images"
    if symptoms.has_copies(run):
        files.append(FAKES_GLOB)
        what += ", and the samples, because the generator copies"
    if not files:
        return []
    where = f"They are in the run folder ({', '.join(files)}); degan report --real-images adds them."
    return [Heading("Real images"), f"This page leaves out {what}. {where}"]


def _has_only_reals(run: Run) -> bool:
    """Whether the run trains a classifier, and so generates no samples."""
    return bool(run.plain.get("classifier")) and all(image.is_reals for image in run.sample_grids)


def _row_names(run: Run) -> str:
    """The class names that the grid's font may not render; the grid shows their numbers instead."""
    names = run.shards.classes if run.shards and run.experiment and run.experiment.conditional else []
    non_ascii = [f"class {label} is {name}" for label, name in enumerate(names[:MAX_NAMES]) if not name.isascii()]
    return f"Rows: {'; '.join(non_ascii)}." if non_ascii else ""


def worker_samples(run: Run) -> list[Block]:
    """Each worker's latest samples, with identical grids shown once; for a classifier, real samples."""
    if run.sample_grids and _has_only_reals(run):
        return [
            Heading("Training data"),
            Grid([CaptionedImage(run.sample_grids[0], "reals", "Real samples")], "pictures"),
        ]
    workers_by_image = grouped((image.data, worker) for worker, image in run.newest.items())
    if len(workers_by_image) < 2:
        return []
    labels = Labels.of(run.experiment)
    shown = []
    for workers in workers_by_image.values():
        image = run.newest[workers[0]]
        shown.append(CaptionedImage(image, f"worker-{workers[0]}", labels.title(workers), _step(image, labels)))
    return [
        Heading(f"Samples of each {labels.worker}"),
        "The same latents each time, through the EMA of the generator's weights.",
        Grid(shown, "pictures"),
    ]


def nearest(run: Run) -> list[Block]:
    """The samples closest to training images, above those images, so that copies are visible."""
    if not run.nearest:
        return []
    shown = [
        CaptionedImage(
            image, f"nearest-{worker}", Labels.of(run.experiment).title([worker]), _copies_caption(run, worker)
        )
        for worker, image in run.nearest.items()
    ]
    return [
        Heading("Nearest training images"),
        "Top row: the samples of the newest evaluation that are nearest to a training image. "
        "Bottom row: those training images. Everyone who gets this page sees them.",
        Grid(shown, "wide"),
    ]


def _copies_caption(run: Run, worker: int) -> str:
    _, name, _ = facts.newest_evaluations(run, metrics.COPIES).get(worker, (0, "", None))
    copies = facts.summarise_metric(run, name, worker).last
    floor = facts.summarise_metric(run, name + metrics.FLOOR, worker).last
    is_chance = copies and floor is not None and not symptoms.shows_copies(run, name, worker)
    outcome = "flagged, which false alarms explain" if is_chance else "copies"
    return join_dotted(
        "" if copies is None else f"{short(100 * copies)}% of the samples are {outcome}",
        "" if floor is None else f"floor {short(100 * floor)}%",
        facts.copy_search_note(run, worker),
    )


def _step(image: RunImage, labels: Labels) -> str:
    return image.name if image.step is None else f"{labels.step.capitalize()} {count(image.step)}"
