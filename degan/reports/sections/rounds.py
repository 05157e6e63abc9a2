"""The rounds of a run: leaders, answers, void rounds and discriminator swaps."""

from collections.abc import Iterator

from degan.reports.blocks import Figure, Table
from degan.reports.figures import figure, series_of
from degan.reports.labels import Labels
from degan.reports.matrix import Matrix
from degan.reports.sections.tolerant import by_peer, newest_line
from degan.reports.sections.workers import COUNTERS
from degan.reports.text import count, many
from degan.storage.runs import facts
from degan.storage.runs.folder import Run
from degan.storage.runs.records import as_finite


def leaders(run: Run) -> str:
    """Describe the sequence of leaders, and the void rounds; "" for a run without rounds."""
    terms = facts.leaders(run)
    if not terms:
        return ""
    labels = Labels.of(run.experiment)
    later = "".join(f", {labels.name(leader)} from {labels.step} {count(step)} on" for leader, step in terms[1:])
    first = labels.title([terms[0][0]])
    rounds = "all of them" if labels.step == "step" else "all rounds"
    sentence = f"{first} led first{later}." if later else f"{first} led {rounds}."
    void = facts.void_rounds(run)
    if void is not None:
        sentence += f" {many(void, 'round')} void." if void else " No round was void."
    if labels.step == "step":
        return f"A step is a round; one worker evaluates and draws samples for all. {sentence}"
    return sentence


def charts(run: Run) -> Iterator[Figure | Table | None]:
    """The cohort of each round, and the counters that are not zero."""
    if not facts.has_rounds(run):
        return
    series = {0: facts.leader_series(run, "cohort"), 1: facts.leader_series(run, "answered", by_others=False)}
    labels = Labels.of(run.experiment)
    title = f"{labels.worker.capitalize()}s asked and answering per round"
    yield figure(title, series, names={0: "asked", 1: "answered in time"}, labels=labels, from_zero=True)
    for key in ("void_rounds", "late", "swaps", "swaps_missed"):
        counted = {index: samples for index, samples in series_of(run, key).items() if run.workers[index].last(key)}
        yield figure(f"{COUNTERS[key].capitalize()} so far", counted, labels=labels, from_zero=True)
    yield _swaps(run)


def _swaps(run: Run) -> Table | None:
    swaps = {
        (index, sender): times
        for index in range(run.size)
        for sender, raw_count in by_peer(newest_line(run, index).get("swapped_from"), run.size).items()
        if (times := as_finite(raw_count))
    }
    names = Labels.of(run.experiment).first(run.size)
    aside = "How often the row's worker received the discriminator of the column's worker."
    return Matrix(names, names, swaps, count).table("Discriminator swaps", aside)
