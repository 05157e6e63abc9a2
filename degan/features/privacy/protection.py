"""Describes in plain words what an experiment hides and from whom.

`degan join`, `degan privacy`, the record, the report and the page for a site's approver all use this text. Before a
run the unit of epsilon is stated as a rule; afterwards it comes from the run's records (`run_units`).
"""

import math

from degan.features.privacy.gossip.releases import guarantee_gaps, noise_of
from degan.features.privacy.run_units import RunUnits
from degan.features.secure_sum import statement as secure_sum_text
from degan.outgoing.policy import Audience, Outgoing
from degan.settings.schema.data import NONE
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.gossip import Zip
from degan.storage.runs.provenance import RunUnit

NOT_REVIEWED = "No cryptographer has reviewed the protocol."
FALSE_POSITIVE_RATE = 0.01
_UNITS: dict[RunUnit, str] = {
    "patient": "for each patient; an image without a patient counts as one",
    "image": "for each image or volume, not for a patient who has several",
    "mixed": "for each image or volume; for a patient who has several, it does not hold at every site",
    "unknown": "for each patient where a site has grouped its images by patient, and else for each image or volume",
}


def statement(outgoing: Outgoing, units: RunUnits | None = None, is_group_by_own: bool | None = None) -> list[str]:
    """The privacy statement, as a list of paragraphs.

    Args:
        units: those of the run or its dry run; None before either.
        is_group_by_own: whether the site has set `data.group_by` itself; by default, outside of a study.
    """
    settings = outgoing.settings
    if settings.has_epsilon or settings.privacy.has_secure_sum:
        dp_paragraphs = _dp_paragraphs(settings, units, is_group_by_own) if settings.has_epsilon else []
        return [*dp_paragraphs, *secure_sum_text.statement(outgoing), NOT_REVIEWED]
    if settings.has_noise:
        return [_gossip_noise(settings)]
    if not outgoing.kinds:
        return ["Nothing leaves a worker, but the model can reveal something about single samples."]
    return [
        "Nothing is hidden from those who can read the messages: no noise is added, and each site's update can be read "
        "on its own. It can reveal the site's classes and their shares, and something about single samples. So can "
        "the model itself."
    ]


def _gossip_noise(settings: Experiment) -> str:
    gaps = list(guarantee_gaps(settings))
    noise = noise_of(settings)
    if isinstance(noise, Zip) and not noise.own_noise:
        gaps.append("without mode.noise.own_noise, all neighbours together can cancel it")
    if gaps:
        return f"The vectors have noise, but it guarantees nothing: {'; '.join(gaps)}."
    return "The vectors have noise; `degan privacy` says how well it protects a worker's data as a whole."


def guarantee(settings: Experiment, unit: RunUnit) -> str:
    """State the differential privacy guarantee of a run with `privacy.epsilon`, and what it means."""
    return _guarantee(settings, _UNITS[unit], is_per_image=unit in ("image", "mixed"))


def _planned_guarantee(settings: Experiment, is_group_by_own: bool) -> str:
    """Like `guarantee`, before the data has been read."""
    group_by = settings.data.group_by
    if is_group_by_own and group_by == NONE:
        text = guarantee(settings, "image") + " This site has chosen that unit, by data.group_by: none."
    elif is_group_by_own and group_by is not None:
        text = guarantee(settings, "patient") + f" This site names its patients by data.group_by: {group_by}."
    else:
        unit = "for each patient where a site's data names patients, and else for each image or volume"
        text = _guarantee(settings, unit, is_per_image=False)
        text += " No setting of the organiser makes this site's unit smaller." if not is_group_by_own else ""
    return text + " Copies of an image count once."


def _guarantee(settings: Experiment, unit: str, is_per_image: bool) -> str:
    privacy = settings.privacy
    assert privacy.epsilon is not None, "the run has an epsilon"
    max_tpr = _max_true_positive_rate(privacy.epsilon, privacy.delta)
    who = "the images that were used" if is_per_image else "the patients who took part"
    meaning = f"At 1% false alarms, no test finds more than {math.ceil(100 * max_tpr)}% of {who}."
    return f"Differential privacy with epsilon {privacy.epsilon:g} and delta {privacy.delta:g}, {unit}. " + (
        meaning if max_tpr < 0.9 else "An epsilon this large is a weak guarantee."
    )


def assumption(settings: Experiment) -> str:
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


def _dp_paragraphs(settings: Experiment, units: RunUnits | None, is_group_by_own: bool | None) -> list[str]:
    privacy = settings.privacy
    if units is None:
        is_own = settings.security.study is None if is_group_by_own is None else is_group_by_own
        promise = _planned_guarantee(settings, is_own)
    else:
        promise = " ".join([guarantee(settings, units.unit), *units.sentences()])
        assert privacy.epsilon is not None, "the run has an epsilon"
        if units.has_repeated(privacy.epsilon):
            promise += f" {units.spending(privacy.epsilon)}"
    simulated = (
        "The workers divide one dataset, and that division depends on all of it: the guarantee is for the sums over "
        "all workers and for the model, not for one worker's messages."
    )
    return [
        f"{promise} The guarantee covers the model and all that is computed from it. {assumption(settings)}",
        *([simulated] if settings.splits_one_dataset and settings.workers > 1 else []),
        "Sample counts, losses, metrics and error texts stay at the site. A ledger there charges every release once, "
        "also those of other experiments with an epsilon, and stops the site at its budget, epsilon "
        f"{privacy.budget or privacy.epsilon:g}. A repeated round gets the answer that was paid for; the site's log "
        "has the ledger's total.",
        "It does not hide what holds for many patients: differences between the sites' cohorts, a class that one site "
        "holds, or a site's approximate size. Nor does it hide the model itself, the settings and class names, when a "
        "site connects and answers, or that it stops. A patient at two sites counts twice.",
    ]


def rows(outgoing: Outgoing) -> list[tuple[str, str, str]]:
    """One row per message kind that this experiment may send: its names in the audit log, content and readers."""
    organiser = " and the organiser" if outgoing.settings.security.study is not None else ""
    return [
        (
            ", ".join(kind.names),
            outgoing.words(kind),
            kind.reader.value + (organiser if kind.reader is Audience.WORKERS else ""),
        )
        for kind in outgoing.kinds
    ]
