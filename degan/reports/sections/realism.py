"""How real a generator's images look, by DINOv2, and how many are copies; without DINOv2, what the page cannot say."""

from degan.reports.blocks import Alert, Block, Table
from degan.reports.text import count, short
from degan.settings.schema.data import POINT_DATASETS
from degan.storage.runs import facts, likeness, metrics, symptoms
from degan.storage.runs.folder import Run


def section(run: Run) -> list[Block]:
    return [*_likeness(run), _copies(run), _blind_spot(run)]


def _likeness(run: Run) -> list[Block]:
    """The DINOv2 proximity, distance, precision and recall, each beside its value for real images."""
    if (figures := likeness.of_run(run)) is None:
        is_elsewhere = run.absent and run.experiment is not None and run.experiment.evaluates_once and 0 in run.absent
        return ["The first worker evaluates the model for all, so see the report on its host."] if is_elsewhere else []

    names, values, reals, noisy = zip(*figures.rows, strict=True)
    aside = "" if figures.proximity is None else f"{metrics.PROXIMITY.note} "
    aside += "The distance is better when lower; precision and recall (variety) when higher. "
    aside += "Shapeless samples can have a high precision. "
    if figures.caveat:
        aside += f"{figures.caveat} "
    aside += "From the newest evaluation, and of several models the one with the greatest distance."

    rows = [["samples", *values], ["real images", *reals]]
    if noisy[0] != likeness.MISSING:
        rows.append([f"real images with noise of {metrics.NOISE_LEVELS} grey levels", *noisy])
    table = Table(["by DINOv2", *names], rows, aside=aside, css="dense by-site")
    return [Alert([figures.warning]) if figures.warning else None, table, likeness.age_note(run) or None]


def _copies(run: Run) -> str | None:
    """The number of copies in the newest evaluation; of several models, that of the one with most."""
    newest = facts.newest_evaluations(run, metrics.COPIES)
    found = [(share, worker, name) for worker, (_, name, share) in newest.items() if share is not None]
    if not found:
        return None

    share, worker, name = max(found)
    samples = metrics.parse(name).samples or 0
    flagged = f"{count(round(share * samples))} of {count(samples)} samples"
    floor = facts.summarise_metric(run, name + metrics.FLOOR, worker).last
    if share and floor is not None and not symptoms.shows_copies(run, name, worker):
        outcome = f"{flagged} are flagged, which false alarms explain ({short(100 * floor)}% of real images are)"
    else:
        outcome = f"{flagged} copy a training image"

    searched = facts.copy_search_note(run, worker)
    if not searched and metrics.SEARCHED + metrics.parse(name).source in run.measures:
        has_others = run.size > 1 and run.experiment is not None and not run.experiment.splits_one_dataset
        searched = f"every training image{f' of {run.name_of(worker)}' if has_others else ''} was searched"
    return f"Copies: {'; '.join(filter(None, [outcome, searched]))}."


def _blind_spot(run: Run) -> Block:
    """A warning if images have a classifier distance, but none by a network that knows photos."""
    kinds = {metrics.kind_of(name) for name in facts.metric_names(run)}
    if metrics.CLASSIFIER not in kinds or kinds & {metrics.DISTANCE, metrics.DINOV2, metrics.INCEPTION}:
        return None
    if run.experiment is not None and run.experiment.data.name in POINT_DATASETS:
        return None

    lines = [metrics.CLASSIFIER.caution]
    if metrics.UTILITY in kinds:
        lines.append("The utility has the same limits.")
    lines.append("Look at the samples.")
    return Alert([" ".join(lines)], css="doubt")


def command(run: Run) -> list[Block]:
    """The command that measures what `section` warns of. It has a long path, so it follows the curves."""
    if _blind_spot(run) is None:
        return []
    return [f'To measure with DINOv2: `degan evaluate {run.argument} --set "run.metrics=[dinov2]"`']
