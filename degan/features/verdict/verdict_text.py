"""Verdicts as text: the summary, the table and the notes, shared by the report and the terminal."""

import textwrap
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import fmean
from typing import NamedTuple

from degan.features.verdict.records import OfClass, Verdict
from degan.reports.text import count, joined, many
from degan.storage.runs.values import CONFIDENCE, Comparison, Outcome, small_class_warning
from degan.utils.spelling import short_list

# Verdicts by worker name.
type Verdicts = Mapping[str, Verdict]

THIS_WORKER = "this worker"
WORDS: dict[Outcome, str] = {"gain": "a gain", "loss": "a loss", "unclear": "no clear gain or loss"}
# The CSS class of each outcome.
TONES: dict[str, str] = {"gain": "good", "loss": "bad", "unclear": "soft"}
INTERVAL = f"{CONFIDENCE:.0%} interval"
# An accuracy is near chance if it covers less than this fraction of the gap between chance and 100%.
NEAR_CHANCE = 0.25
# The maximum number of workers, and the line width, in a terminal.
MAX_WORKERS, WIDTH = 16, 80
FOREIGN = "written with another site's data, so this verdict may not be about its own"


class VerdictRow(NamedTuple):
    """A row of the table; `own` names the worker's own classes in its second row, and is "" in its first."""

    title: str
    own: str
    comparison: Comparison


def by_name(verdicts: Mapping[int, Verdict], seats: Sequence[str]) -> Verdicts:
    """Key the verdicts by seat name, or by `worker 2`."""
    return {seats[n] if n < len(seats) else f"worker {n}": verdict for n, verdict in sorted(verdicts.items())}


def sentence(verdicts: Verdicts) -> str:
    """The effect of training together, in one sentence; a second says why equal shards leave little to gain."""
    with_verdict = {name: verdict for name, verdict in verdicts.items() if verdict.overall}
    if not with_verdict:
        reasons = {verdict.why_not for verdict in verdicts.values()}
        name, first = next(iter(verdicts.items()))
        return f"No verdict{'' if len(reasons) == 1 else f' for {name}'}: {first.why_not}."
    comparisons = [verdict.overall for verdict in with_verdict.values() if verdict.overall]
    if all(map(_is_expected_of_equal_shards, with_verdict.values())):
        return _equal_shards_sentences(with_verdict, comparisons)
    if len(with_verdict) == 1:
        return _single_worker_sentence(*with_verdict.popitem())

    overall = tally(comparisons)
    if not any(verdict.own for verdict in with_verdict.values()):
        return f"Training together was {overall}."
    own = tally([verdict.own or verdict.overall for verdict in with_verdict.values() if _held_classes(verdict)])
    return f"On all classes, training together was {overall}; on a worker's own classes it was {own}."


def _is_expected_of_equal_shards(verdict: Verdict) -> bool:
    """Equal shards explain no difference, and a GAN's loss: its samples displace real ones that are as good."""
    expected = ("unclear", "loss") if verdict.batches is None else ("unclear",)
    return bool(verdict.has_equal_shards) and verdict.overall is not None and verdict.overall.outcome in expected


def _equal_shards_sentences(verdicts: Verdicts, comparisons: Sequence[Comparison]) -> str:
    """What was measured comes first, because the outcome alone reads as a failure of the training."""
    name, verdict = next(iter(verdicts.items()))
    first = comparisons[0]
    if len(comparisons) == 1:
        values, outcome = _format_comparison(first), f"{WORDS[first.outcome]} for {name}"
    else:
        alone, together = fmean(one.alone for one in comparisons), fmean(one.together for one in comparisons)
        values = f"{value(first, alone)} alone and {value(first, together)} together, on average"
        outcome = tally(comparisons)

    measured = f"The model's {word(first)} on held-out data"
    if verdict.batches is None:
        measured = "The accuracy of a small classifier, trained on a worker's data without and with generated samples,"
    has_loss = any(one.outcome == "loss" for one in comparisons)
    return (
        f"{measured} is {values}: {outcome}. Each worker holds an equal, random share of one dataset; if that share is "
        "ample, the others add little that is new, and little is to gain. Expect a gain where workers have few samples "
        "or different classes."
        + (" A loss means that the samples are poorer than real ones; train longer." if has_loss else "")
    )


def _single_worker_sentence(name: str, verdict: Verdict) -> str:
    overall = verdict.overall
    own = verdict.own
    assert overall is not None, "the worker has a verdict"
    text = f"Training together was {WORDS[overall.outcome]} for {name}: {word(overall)} {_format_comparison(overall)}"
    if own is None and all(each.train is None for each in verdict.classes):
        return f"{text}."
    if own is not None:
        return (
            f"{text}; on its own {_classes(len(_held_classes(verdict)))} it was {WORDS[own.outcome]}: "
            f"{_format_comparison(own)}."
        )
    return f"{text}." if _held_classes(verdict) else f"{text}, but only on classes that it does not hold."


def _format_comparison(comparison: Comparison) -> str:
    return (
        f"{value(comparison, comparison.alone)} alone, {value(comparison, comparison.together)} together "
        f"({change(comparison)}{'' if comparison.metric else ' points'}, {INTERVAL} {interval(comparison)})"
    )


def tally(comparisons: Sequence[Comparison | None]) -> str:
    """`a gain for 3 workers and a loss for 1 worker`."""
    counts = Counter(comparison.outcome for comparison in comparisons if comparison)
    if len(counts) == 1 and counts.total() > 1:
        outcome, number = counts.popitem()
        if outcome == "unclear":
            return f"{WORDS[outcome]} for {'either worker' if number == 2 else f'any of the {number:,} workers'}"
        return f"{WORDS[outcome]} for {'both' if number == 2 else f'all {number:,}'} workers"
    return joined([f"{WORDS[one]} for {many(counts[one], 'worker')}" for one in WORDS if counts[one]])


def points(difference: float) -> str:
    """A difference of accuracies in percentage points: `+4.2`. A non-zero difference is never printed as zero."""
    return f"{100 * difference:+.1g}" if 0 < abs(difference) < 0.0005 else f"{100 * difference:+.1f}"


def word(comparison: Comparison) -> str:
    return comparison.metric or "accuracy"


def value(comparison: Comparison, number: float) -> str:
    """Format a value of the comparison's metric: `93.1%`, `0.8412`."""
    return f"{number:.4g}" if comparison.metric else f"{number:.1%}"


def both_values(comparison: Comparison) -> tuple[str, str]:
    """Format the results alone and together."""
    return value(comparison, comparison.alone), value(comparison, comparison.together)


def change(comparison: Comparison, number: float | None = None) -> str:
    """Format the comparison's difference, or `number`, with its sign; accuracies are in percentage points."""
    number = comparison.difference if number is None else number
    return f"{number:+.3g}" if comparison.metric else points(number)


def interval(comparison: Comparison) -> str:
    """`bounds`, followed by the comparison's caveat if it has one."""
    return bounds(comparison) + (f"; {comparison.doubt}" if comparison.doubt else "")


def bounds(comparison: Comparison) -> str:
    """`-1.3 to +4.2`."""
    return f"{change(comparison, comparison.low)} to {change(comparison, comparison.high)}"


def rows(verdicts: Verdicts) -> Iterator[VerdictRow]:
    """A row for each worker, and a second row for its own classes if it is also tested on other classes."""
    for name, verdict in verdicts.items():
        if verdict.overall is not None and not verdict.classes:
            yield VerdictRow(name, "", verdict.overall)
        elif verdict.overall is not None:
            tested = sum(each.test > 0 for each in verdict.classes)
            prefix = "all " if tested == len(verdict.classes) else f"{tested:,} of "
            yield VerdictRow(f"{name}, {prefix}{_classes(len(verdict.classes))}", "", verdict.overall)
        if verdict.own is not None:
            yield VerdictRow("its own", short_list(_held_classes(verdict)), verdict.own)


def method(verdicts: Verdicts, who: str = "worker") -> str:
    """Describe what was compared; "" if no worker has a verdict."""
    first = next((verdict for verdict in verdicts.values() if verdict.overall), None)
    if first is None:
        return ""
    if first.batches is None:
        return (
            f"Accuracy on held-out data of a small classifier, trained on the {who}'s own data (alone) or on that and "
            f"generated samples (together); mean of {many(first.seeds, 'seed')}."
        )
    overall = first.overall
    what = f"{overall.metric} ({overall.better} is better)" if overall and overall.metric else "Accuracy"
    if not first.batches:
        return f"{what} on held-out data. Alone is the same classifier, computed from the {who}'s own data only."
    with_verdict = [verdict for verdict in verdicts.values() if verdict.overall]
    at_best = sum(verdict.best_batches is not None for verdict in with_verdict)
    checkpoint = "at its best on validation data" + (" where there is some" if at_best < len(with_verdict) else "")
    return (
        f"{what} on held-out data. Alone is the same network, trained on the {who}'s own data for as long as the run, "
        f"{checkpoint if at_best else 'after its last batch'}. Together is the final model."
    )


def cautions(verdicts: Verdicts) -> list[str]:
    """What was not tested or is unreliable. Workers with the same caution share a line."""
    workers: dict[str, list[str]] = {}
    has_any = any(verdict.overall for verdict in verdicts.values())
    for name, verdict in verdicts.items():
        classes = verdict.classes
        untested = [each.name for each in classes if not each.test]
        for text in (
            verdict.why_not and has_any and f"no verdict: {verdict.why_not}",
            verdict.overall and verdict.overall.doubt and len(verdicts) > 1 and f"unclear: {verdict.overall.doubt}",
            verdict.overall and verdict.overall.left_out and _left_out_note(verdict.overall),
            verdict.foreign_files and f"the script has read {short_list(verdict.foreign_files)}, {FOREIGN}",
            _near_chance(classes),
            untested and f"no test samples of {short_list(untested)}, so the verdict says nothing about these",
            small_class_warning(
                [each.name for each in classes], [each.train for each in classes], [each.test for each in classes]
            ),
        ):
            if text:
                workers.setdefault(text, []).append(name)
    return [
        f"{text[:1].upper()}{text[1:]}." if len(names) == len(verdicts) else f"{short_list(names)}: {text}."
        for text, names in workers.items()
    ]


def _near_chance(classes: Sequence[OfClass]) -> str:
    """A caution if neither model separates the classes that the worker trains on; otherwise ""."""
    held = [each for each in classes if each.train and each.alone is not None and each.together is not None]
    if len(held) < 2:
        return ""
    # The mean over classes, so that a frequent class cannot dominate.
    alone, together = fmean(each.alone or 0.0 for each in held), fmean(each.together or 0.0 for each in held)
    chance = 1 / len(held)
    if max(alone, together) - chance >= NEAR_CHANCE * (1 - chance):
        return ""
    return (
        "even with real data the classifier is near chance, so the verdict says little; check the labels, and "
        "whether the classes can be told apart at this image size"
    )


def _left_out_note(comparison: Comparison) -> str:
    return f"left out for a {comparison.metric} of NaN with either model: {many(comparison.left_out, 'test sample')}"


def sample_size(comparison: Comparison) -> str:
    """`120 test samples of 30 patients`."""
    is_grouped = comparison.patients not in (None, comparison.samples)
    return many(comparison.samples, "test sample") + (
        f" of {many(comparison.patients or 0, 'patient')}" if is_grouped else ""
    )


def for_terminal(verdicts: Verdicts) -> str:
    """The table, its notes and the summary."""
    shown = dict(list(verdicts.items())[:MAX_WORKERS])
    table = [("", "alone", "together", "difference", INTERVAL, "")]
    for title, own, comparison in rows(shown):
        values = *both_values(comparison), change(comparison), bounds(comparison)
        outcome = (
            comparison.outcome + (f" on {own}" if own else "") + (f": {comparison.doubt}" if comparison.doubt else "")
        )
        table.append((f"  {title}" if own else title, *values, outcome))
    lines = align_table(table)
    if len(shown) < len(verdicts):
        lines.append(f"and {count(len(verdicts) - len(shown))} more workers in the report")

    notes = [wrap(text) for text in (method(verdicts), *cautions(verdicts)) if text]
    return "\n".join([*lines, *notes, sentence(verdicts)])


def align_table(table: Sequence[Sequence[str]]) -> list[str]:
    """Align a table whose first row is the header and whose outer columns are text; no lines without data rows."""
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    return [
        "  ".join([first.ljust(widths[0]), *map(str.rjust, values, widths[1:-1], strict=True), outcome]).rstrip()
        for first, *values, outcome in (table if len(table) > 1 else [])
    ]


def wrap(text: str) -> str:
    return textwrap.fill(text, WIDTH, break_on_hyphens=False)


def _held_classes(verdict: Verdict) -> list[str]:
    """The classes that a worker trains on and is tested on."""
    return [each.name for each in verdict.classes if each.train and each.test]


def _classes(number: int) -> str:
    return f"{number:,} {'class' if number == 1 else 'classes'}"


def for_card(each: Comparison, escape: Callable[[str], str]) -> str:
    return f"Training together was {WORDS[each.outcome]}: {escape(word(each))} {_format_comparison(each)}."
