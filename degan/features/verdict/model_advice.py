"""Advice on which model a worker should use for which data, shared by the report and the terminal."""

from collections.abc import Iterator
from typing import NamedTuple

from degan.features.verdict import verdict_text
from degan.features.verdict.records import ALONE, Personal, Verdict
from degan.features.verdict.verdict_text import Verdicts
from degan.reports.text import DASH, many
from degan.storage.runs.values import Comparison
from degan.utils.grouping import grouped
from degan.utils.spelling import short_list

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


def advice_rows(verdicts: Verdicts) -> Iterator[AdviceRow]:
    """For each worker with a personal model: that model on its own data, and the joint model on unseen data."""
    for name, verdict in _with_personal_model(verdicts).items():
        if (personal := verdict.personal) is not None and personal.gain is not None:
            model = f"personal ({personal.chosen}{', undecided' if personal.is_undecided else ''})"
            yield AdviceRow(f"{name}, its own data", model, personal.gain, personal.chosen == ALONE)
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
    advice = _own_data_advice({name: one.personal for name, one in with_personal.items() if one.personal})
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
    """How the models were chosen, and why a choice is undecided."""
    choices = {name: verdict.personal for name, verdict in verdicts.items() if verdict.personal}
    reasons = grouped((personal.why_not, name) for name, personal in choices.items() if personal.why_not)
    lines = [f"The choice for {short_list(names)} is undecided, because {why}." for why, names in reasons.items()]
    if folded := [name for name, personal in choices.items() if personal.cross_validated]:
        lines.insert(0, f"The choice for {short_list(folded)} includes a cross-validation on training patients.")
    if any(personal.validation for personal in choices.values()):
        lines.insert(0, "A personal model is chosen on validation data, never on test data.")
    if any(_has_own_mix(verdict) for verdict in verdicts.values()):
        lines.append("A worker's own data has its own classes in the proportions in which it trains on them.")
    return lines


def for_terminal(verdicts: Verdicts) -> str:
    table: list[tuple[str, ...]] = [(*HEAD, "difference", verdict_text.INTERVAL, "")]
    for row in advice_rows(dict(list(verdicts.items())[: verdict_text.MAX_WORKERS])):
        comparison = row.comparison
        difference = (verdict_text.change(comparison), verdict_text.interval(comparison), comparison.outcome)
        values = verdict_text.both_values(comparison)
        table.append((row.title, row.model, *values, *((DASH, DASH, "same") if row.is_same else difference)))
    advice = [*verdict_text.align_table(table), *map(verdict_text.wrap, [*notes(verdicts), advice_text(verdicts)])]
    return "\n".join([verdict_text.for_terminal(verdicts), *(["", *advice] if _with_personal_model(verdicts) else [])])


def _own_data_advice(choices: dict[str, Personal]) -> str:
    """One sentence each for the decided choices, the undecided ones, and lone models that were kept by default."""
    is_own_site = list(choices) == [verdict_text.THIS_WORKER]
    option = "--model personal" if is_own_site else "--model personal --worker N"

    def on_data(names: list[str]) -> str:
        if len(names) < len(choices):
            return f"On the own data of {short_list(names)}"
        return "On this site's own data" if is_own_site else "On a site's own data"

    def describe(names: list[str]) -> str:
        return _describe_choices([choices[name] for name in names])

    sentences = []
    if decided := [name for name, one in choices.items() if not one.is_undecided]:
        sentences.append(f"{on_data(decided)}, use its personal model ({option}): {describe(decided)}.")
    if undecided := [name for name, one in choices.items() if one.decision == "undecided"]:
        sentences.append(
            f"{on_data(undecided)} it is undecided whether the lone or the joint model is better. The personal model "
            f"({option}) is the best guess: {describe(undecided)}."
        )
    if by_default := [name for name, one in choices.items() if one.is_lone_by_default]:
        sentences.append(
            f"{on_data(by_default)} the choice is undecided: the lone model was kept without "
            "evidence for it. To choose again, run `degan evaluate RUN --baseline --set run.personal=true`, or resume "
            "a script's run."
        )
    return " ".join(sentences)


def _with_personal_model(verdicts: Verdicts) -> dict[str, Verdict]:
    return {name: verdict for name, verdict in verdicts.items() if verdict.personal}


def _is_behind_joint(verdict: Verdict) -> bool:
    """Whether the lone model was chosen, but lost against the joint one on the test data."""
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
    alone, other = verdict_text.both_values(comparison)
    return (
        f"{verdict_text.WORDS[comparison.outcome]} ({verdict_text.word(comparison)} {other} against {alone} alone, "
        f"{verdict_text.INTERVAL} of the difference {verdict_text.interval(comparison)})"
    )
