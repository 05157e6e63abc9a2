"""Advice on which model a worker should use for which data, shared by the report and the terminal."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from degan.reports import verdict_text
from degan.reports.text import DASH, many
from degan.reports.verdict_text import Verdicts
from degan.storage.runs.verdict import ALONE, Comparison, Personal, Verdict, short_list

HEAD = "tested on", "model", "alone", "this model"
# How each candidate completes the sentence "the personal model is ...".
CANDIDATES = {
    ALONE: "the lone model",
    "joint": "the joint model",
    "fine-tuned": "the joint model, fine-tuned",
}


class AdviceRow(NamedTuple):
    """A row of the table; `is_same` means that the model is the lone model, so there is no difference to test."""

    title: str
    model: str
    comparison: Comparison
    is_same: bool = False

    @property
    def figures(self) -> list[str]:
        return [verdict_text.value(self.comparison, one) for one in (self.comparison.alone, self.comparison.together)]


def advice_rows(verdicts: Verdicts) -> Iterator[AdviceRow]:
    """For each worker with a personal model: that model on its own data, and the joint model on unseen data."""
    for name, verdict in _with_personal_model(verdicts).items():
        if (personal := verdict.personal) is not None and personal.gain is not None:
            yield AdviceRow(
                f"{name}, its own data", f"personal ({personal.chosen})", personal.gain, personal.chosen == ALONE
            )
            if personal.of_joint is not None and personal.chosen != "joint":
                yield AdviceRow(f"{name}, its own data", "joint", personal.of_joint)
        if verdict.unseen is not None:
            yield AdviceRow(f"{name}, unseen classes", "joint", verdict.unseen)
        if verdict.elsewhere is not None:
            yield AdviceRow(f"{name}, other sites", "joint", verdict.elsewhere)


def advice_text(verdicts: Verdicts) -> str:
    """The advice as text; "" if no worker has a personal model."""
    with_personal = _with_personal_model(verdicts)
    if not with_personal:
        return ""
    choices = [verdict.personal for verdict in with_personal.values() if verdict.personal]
    whose, option = (
        ("this site's", "") if list(with_personal) == [verdict_text.THIS_WORKER] else ("a site's", " --worker N")
    )
    advice = f"On {whose} own data, use its personal model (--model personal{option}): {_describe_choices(choices)}."
    if behind := [name for name, verdict in with_personal.items() if _is_behind_joint(verdict)]:
        advice += (
            f" But on the test data of {short_list(behind)} the joint model was better than that lone model; prefer it "
            "if the test cases represent the use better than the validation cases do."
        )

    elsewhere = [verdict.elsewhere for verdict in with_personal.values() if verdict.elsewhere]
    transfer_results = elsewhere or [verdict.unseen for verdict in with_personal.values() if verdict.unseen]
    if not transfer_results:
        return (
            f"{advice} The joint model (--model joint) is meant for other classes and sites; that gain is not measured "
            "separately here."
        )
    what = "other sites" if elsewhere else "classes that it has not seen"
    result = f"against the lone model it was {_describe_outcome(transfer_results)}"
    outcomes = [one.outcome for one in transfer_results]
    if outcomes.count("gain") > outcomes.count("loss"):
        return f"{advice} On {what}, use the joint model (--model joint): {result}."
    return f"{advice} On {what} the joint model (--model joint) has not proved better: {result}."


def notes(verdicts: Verdicts) -> list[str]:
    """How the models were chosen, and where no choice was possible."""
    choices = {name: verdict.personal for name, verdict in verdicts.items() if verdict.personal}
    reasons: dict[str, list[str]] = {}
    for name, personal in choices.items():
        if personal.why_not:
            reasons.setdefault(personal.why_not, []).append(name)
    lines = [
        f"The personal model of {short_list(names)} is the lone one, because {why}." for why, names in reasons.items()
    ]
    if any(not personal.why_not for personal in choices.values()):
        lines.insert(0, "A personal model is chosen on validation data; the lone model stays unless another is ahead.")
    if any(_has_own_mix(verdict) for verdict in verdicts.values()):
        lines.append("A worker's own data has its own classes in the proportions in which it trains on them.")
    return lines


def for_terminal(verdicts: Verdicts) -> str:
    """Format the verdicts, followed by the advice, for the terminal."""
    table: list[tuple[str, ...]] = [(*HEAD, "difference", verdict_text.INTERVAL, "")]
    for row in advice_rows(dict(list(verdicts.items())[: verdict_text.MAX_WORKERS])):
        comparison = row.comparison
        difference = (verdict_text.change(comparison), verdict_text.interval(comparison), comparison.outcome)
        table.append((row.title, row.model, *row.figures, *((DASH, DASH, "same") if row.is_same else difference)))
    advice = [*verdict_text.align_table(table), *map(verdict_text.wrap, [*notes(verdicts), advice_text(verdicts)])]
    return "\n".join([verdict_text.for_terminal(verdicts), *(["", *advice] if _with_personal_model(verdicts) else [])])


def _with_personal_model(verdicts: Verdicts) -> dict[str, Verdict]:
    return {name: verdict for name, verdict in verdicts.items() if verdict.personal}


def _is_behind_joint(verdict: Verdict) -> bool:
    """Whether the lone model was chosen on validation data, but lost against the joint one on the test data."""
    personal = verdict.personal
    return bool(personal and personal.chosen == ALONE and personal.of_joint and personal.of_joint.outcome == "gain")


def _has_own_mix(verdict: Verdict) -> bool:
    """Whether the personal model's test samples differ from those in the row of the worker's own classes."""
    gain = verdict.personal and verdict.personal.gain
    by_class = verdict.own or verdict.overall
    return bool(gain and by_class and gain.samples != by_class.samples)


def _describe_choices(choices: list[Personal]) -> str:
    if len(choices) == 1:
        chosen = choices[0].chosen
        gain = choices[0].gain
        text = f"it is {CANDIDATES.get(chosen, 'a blend of the lone and the joint model')}"
        return text if chosen == ALONE or gain is None else f"{text}, and was {_describe_outcome([gain])}"

    lone_count = sum(one.chosen == ALONE for one in choices)
    tested = [one.gain for one in choices if one.gain and one.chosen != ALONE]
    parts = [f"it is the lone model for {many(lone_count, 'worker')}"] if lone_count else []
    parts += [f"against the lone model it was {verdict_text.tally(tested)}"] if tested else []
    return "; ".join(parts) or "there is no test data to measure it on"


def _describe_outcome(comparisons: list[Comparison]) -> str:
    if len(comparisons) > 1:
        return verdict_text.tally(comparisons)
    (comparison,) = comparisons
    alone, other = (verdict_text.value(comparison, one) for one in (comparison.alone, comparison.together))
    return (
        f"{verdict_text.WORDS[comparison.outcome]} ({verdict_text.word(comparison)} {other} against {alone} alone, "
        f"{verdict_text.INTERVAL} of the difference {verdict_text.interval(comparison)})"
    )
