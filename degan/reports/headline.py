"""The first sentence about a run whose workers each lack classes, for its report and the launcher's summary."""

from degan.settings.schema.experiment import Experiment
from degan.storage.runs import facts, metrics
from degan.storage.runs.folder import Shards
from degan.storage.runs.records import Records

DIGIT_DATASETS = ("digits", "mnist")
# A classifier also finds many classes in noise, but not in the data's proportions.
MAX_TV = 0.2


def headline(records: Records, settings: Experiment | None, shards: Shards | None) -> str:
    """How many classes each worker has and, if an evaluation shows it, that the generator draws all; or ""."""
    if settings is None or settings.model is None or shards is None:
        return ""
    total = len(shards.classes)
    held = [sum(count > 0 for count in row) for row in shards.counts]
    fewest, most = min(held), max(held)
    # The classes of a newcomer, or of a worker on another host, may be unknown.
    if len(held) < len(records.workers) or not fewest or most == total:
        return ""

    span = str(most) if fewest == most else f"{fewest} {'or' if most == fewest + 1 else 'to'} {most}"
    noun = "digits" if settings.data.name in DIGIT_DATASETS else "classes"
    seen = f"Each worker saw only {span} of the {total} {noun}"
    return f"{seen}, and the generator draws all {total}." if _draws_all(records, total) else f"{seen}."


def _draws_all(records: Records, total: int) -> bool:
    """Whether each worker's newest evaluation, after some training, has found every class."""
    coverages = facts.newest_evaluations(records, metrics.COVERAGE).values()
    distances = facts.newest_evaluations(records, metrics.TV).values()
    return (
        bool(coverages and distances)
        and all(step > 0 and value == total for step, _, value in coverages)
        and all(value is not None and value <= MAX_TV for _, _, value in distances)
    )
