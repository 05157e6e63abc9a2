"""Describes in plain words what an experiment hides and from whom, based only on its settings.

`degan join`, `degan privacy`, the record, the report and the page for a site's approver all use this text.
"""

from __future__ import annotations

import math

from degan.settings.schema.experiment import Experiment
from degan.storage.runs import outgoing, secure_sum_text

NOT_REVIEWED = "No cryptographer has reviewed the protocol."
FALSE_POSITIVE_RATE = 0.01


def statement(settings: Experiment) -> list[str]:
    """The privacy statement, as a list of paragraphs."""
    if settings.has_epsilon or settings.privacy.has_secure_sum:
        dp_paragraphs = _dp_paragraphs(settings) if settings.has_epsilon else []
        return [*dp_paragraphs, *secure_sum_text.statement(settings), NOT_REVIEWED]
    if outgoing.has_noise(settings):
        return ["The vectors have noise, which protects a worker's data as a whole; `degan privacy` says how much."]
    if not outgoing.allowed_kinds(settings):
        return ["Nothing leaves a worker, but the model can reveal something about single samples."]
    return [
        "Nothing is hidden from those who can read the messages: no noise is added, and each site's update can be read "
        "on its own. It can reveal the site's classes and their shares, and something about single samples. So can "
        "the model itself."
    ]


def guarantee(settings: Experiment) -> str:
    """State the differential privacy guarantee of a run with `privacy.epsilon`, and what it means."""
    privacy = settings.privacy
    assert privacy.epsilon is not None, "the run has an epsilon"
    max_tpr = _max_true_positive_rate(privacy.epsilon, privacy.delta)
    meaning = f"At 1% false alarms, no test finds more than {math.ceil(100 * max_tpr)}% of the patients who took part."
    return (
        f"Differential privacy with epsilon {privacy.epsilon:g} and delta {privacy.delta:g}, for each patient where a "
        "site's data names patients, and else for each image or volume. "
        + (meaning if max_tpr < 0.9 else "An epsilon this large is a weak guarantee.")
    )


def assumption(settings: Experiment) -> str:
    """State the trust assumption of the guarantee."""
    colluders = settings.privacy.colluders
    if colluders is None:
        return (
            "Each site adds the full noise itself, so it trusts neither the other sites, the organiser nor the relay."
        )
    return (
        f"The sites share the noise, so the guarantee needs the secure sum, and holds only while at most {colluders} "
        f"of the {settings.workers} sites leave out or reveal their noise."
    )


def _max_true_positive_rate(epsilon: float, delta: float) -> float:
    """The largest true positive rate that (epsilon, delta) allows at `FALSE_POSITIVE_RATE`."""
    factor = math.exp(min(epsilon, 100))
    return min(factor * FALSE_POSITIVE_RATE + delta, 1 - (1 - FALSE_POSITIVE_RATE - delta) / factor)


def _dp_paragraphs(settings: Experiment) -> list[str]:
    privacy = settings.privacy
    simulated = (
        "The workers divide one dataset, and that division depends on all of it: the guarantee is for the sums over "
        "all workers and for the model, not for one worker's messages."
    )
    return [
        f"{guarantee(settings)} It covers the model and all that is computed from it. {assumption(settings)}",
        *[simulated] * (settings.splits_one_dataset and settings.workers > 1),
        "Sample counts, losses, metrics and error texts stay at the site. A ledger there charges every release, also "
        "repeated ones and those of other experiments with an epsilon, and stops the site at its budget, epsilon "
        f"{privacy.budget or privacy.epsilon:g}. So after a crash a site's messages may have spent more than the "
        "model's epsilon; its log has the ledger's total.",
        "It does not hide what holds for many patients: differences between the sites' cohorts, a class that one site "
        "holds, or a site's approximate size. Nor does it hide the model itself, the settings and class names, when a "
        "site connects and answers, or that it stops. A patient at two sites counts twice.",
    ]


def rows(settings: Experiment) -> list[tuple[str, str, str]]:
    """One row per message kind that this experiment may send: its names in the audit log, content and readers."""
    organiser = " and the organiser" * (settings.security.study is not None)
    return [
        (
            ", ".join(kind.names),
            kind.words(settings),
            kind.reader.value + organiser * (kind.reader is outgoing.Audience.WORKERS),
        )
        for kind in outgoing.allowed_kinds(settings)
    ]


def page(settings: Experiment) -> str:
    """The page for whoever approves a site's participation in this experiment, in Markdown."""
    table = [("in the record", "content", "who can read it"), ("---",) * 3, *rows(settings)]
    blocks = [
        f"# Data protection: {settings.name}",
        "## What is hidden, and what is not",
        *statement(settings),
        "## What leaves the site",
        "The list is complete: every message passes one gate, which refuses any other kind.",
        "\n".join("| " + " | ".join(cell.replace("|", "\\|") for cell in row) + " |" for row in table),
        *outgoing.closing_lines(settings),
    ]
    return "\n\n".join(blocks) + "\n"
