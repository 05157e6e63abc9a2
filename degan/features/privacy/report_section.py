"""The privacy guarantee of the noise, by graph distance and for each pair, beside the bounds that attacks prove."""

import math
from collections.abc import Callable, Iterator, Mapping

from degan.errors import UsageError
from degan.features.privacy import protection, run_units
from degan.features.privacy.gossip.resumes import is_outdated
from degan.features.secure_sum import identities
from degan.migrations import privacy_reports
from degan.outgoing.policy import Outgoing
from degan.reports.blocks import Alert, Block, Cell, Grid, Heading, Row, Table
from degan.reports.labels import Labels
from degan.reports.matrix import Matrix, by_position
from degan.reports.sections.tolerant import as_list, as_map
from degan.reports.text import or_dash, short
from degan.settings.schema.experiment import Experiment
from degan.storage.runs.folder import Run
from degan.storage.runs.records import as_count, as_finite

DEFECT_WARNING = (
    "An attack has proven more than the bound, with 95% confidence. This is a defect of degan; please report it."
)


def section(run: Run, outgoing_of: Callable[[Experiment], Outgoing]) -> list[Block]:
    """Show the content of privacy.json; unreadable values are skipped."""
    record = run.privacy
    if not record:
        return hidden(run, outgoing_of)
    if reason := _why_unknown(run):
        return [Heading("Privacy"), Alert([f"Epsilon is unknown: {reason}."])]
    gaps = [str(gap) for gap in as_list(record.get("gaps"))]
    resumes = [str(step) for step in privacy_reports.uncounted_resumes(record)]
    lower_bound = _proven_epsilon(run)
    epsilon = as_finite(record.get("epsilon"))
    is_defect = lower_bound is not None and epsilon is not None and lower_bound[0] > epsilon and not resumes
    labels = Labels.of(run.experiment)
    rows = list(_bounds(record, lower_bound, labels))
    return [
        Heading("Privacy"),
        Alert([f"The noise guarantees nothing: {'; '.join(gaps)}."])
        if gaps
        else " ".join(_guarantee_sentences(record, resumes, run.argument)),
        Alert([DEFECT_WARNING]) if is_defect else None,
        Table(["who learns", "", "epsilon"], rows) if rows else None,
        f"The bounds for single workers are unknown: {record['why']}." if record.get("why") and not gaps else None,
        Grid([_by_distance(record), _by_pair(record, labels)], "wide"),
    ]


def _why_unknown(run: Run) -> str:
    """Why the record's epsilon may be too low, as in a folder that was collected from several hosts; else ""."""
    try:
        if is_outdated(run.privacy, run.folder):
            return f"steps were sent again; run `degan privacy {run.argument}`, which counts them for this report"
    except UsageError as error:
        return str(error)
    return ""


def hidden(run: Run, outgoing_of: Callable[[Experiment], Outgoing]) -> list[Block]:
    """Describe what differential privacy or a secure sum protects, and what a site sends; empty without either."""
    settings = run.experiment
    if settings is None or not (settings.has_epsilon or settings.privacy.has_secure_sum):
        return []
    outgoing = outgoing_of(settings)
    sent: list[Row] = [list(row) for row in protection.rows(outgoing)]
    sites = identities.summaries(run.folder, settings) if settings.privacy.has_secure_sum else []
    table = Table(["what leaves a site", "content", "who can read it"], sent, css="sentences stacked")
    return [Heading("Privacy"), *protection.statement(outgoing, run_units.read(run.folder, settings)), *sites, table]


def _guarantee_sentences(record: Mapping[str, object], resumes: list[str], folder: str) -> Iterator[str]:
    std, clip, delta = (or_dash(as_finite(record.get(key))) for key in ("std", "clip", "delta"))
    yield (
        f"The noise ({record.get('noise')}, std {std}, clip {clip}) bounds what other workers learn about the data of "
        f"one worker. The smaller epsilon, the less they learn; delta is {delta}."
    )
    if (every := as_count(record.get("every")) or 1) > 1:
        yield f"The bounds are for data that is used no more than once in {every} steps."
    yield (
        "The bound against all together holds whatever they do. That of a single worker holds while the others' "
        "training does not react to what it has sent."
    )
    if repeated := as_count(record.get("repeated")):
        yield f"The bound includes up to {repeated:,} steps that were sent again, after a crash or going back."
    if resumes:
        yield (
            f"The run was resumed from step {' and from step '.join(resumes)}. After a crash, steps are sent twice, "
            f"and the bounds count them once. For N sent steps, `degan privacy {folder} --set run.steps=N` has "
            "the epsilon of all together."
        )


def _parse_epsilon(raw: object) -> float:
    """Read an epsilon from the record; null means that there is no bound."""
    value = as_finite(raw)
    return math.inf if value is None else value


def _format_epsilon(epsilon: float) -> str:
    return short(epsilon) if math.isfinite(epsilon) else "no bound"


def _bounds(record: Mapping[str, object], lower_bound: tuple[float, str] | None, labels: Labels) -> Iterator[Row]:
    """The bounds on epsilon: upper bounds from the guarantee, and lower bounds from attacks."""
    if not record.get("gaps"):
        yield [
            Cell("all other workers together", is_strong=True),
            "at most",
            _format_epsilon(_parse_epsilon(record.get("epsilon"))),
        ]
    for key, who in (("worst", "the worst single worker"), ("coalition", "the worst neighbours together")):
        worst = as_map(record.get(key))
        if attackers := " and ".join(labels.name(str(attacker)) for attacker in as_list(worst.get("attackers"))):
            epsilon = _format_epsilon(_parse_epsilon(worst.get("epsilon")))
            yield [f"{who}: {attackers} about {labels.name(str(worst.get('worker')))}", "at most", epsilon]
    if lower_bound is not None:
        yield [f"the attack {lower_bound[1]}", "at least", short(lower_bound[0])]


def _proven_epsilon(run: Run) -> tuple[float, str] | None:
    """The largest epsilon that an attack on this run proves, and the attack's name; None without attacks."""
    if not run.attacks:
        return None
    # SciPy is slow to import, and most runs have no attacks.
    from degan.features.privacy.gossip.proven import epsilon_lower_bound

    return epsilon_lower_bound(run.attacks, as_finite(run.privacy.get("delta")) or 0.0)


def _by_distance(record: Mapping[str, object]) -> Table | None:
    """The mean and the largest epsilon by graph distance."""
    pairs = {distance: as_list(pair) for distance, pair in as_map(record.get("by_distance")).items()}
    rows = [
        [distance, *(_format_epsilon(_parse_epsilon(each)) for each in pair)]
        for distance, pair in pairs.items()
        if len(pair) == 2
    ]
    return Table(["edges between two workers", "mean epsilon", "largest"], rows) if rows else None


def _by_pair(record: Mapping[str, object], labels: Labels) -> Table | None:
    """The epsilon of each pair; None unless the record has a square matrix."""
    rows = [[_parse_epsilon(each) for each in as_list(row)] for row in as_list(record.get("pairs"))]
    if any(len(row) != len(rows) for row in rows):
        return None
    names = labels.first(len(rows))
    others = {(row, column): value for (row, column), value in by_position(rows).items() if row != column}
    aside = "How much the column's worker can learn about the row's worker."
    return Matrix(names, names, others, _format_epsilon, merge=max).table("Epsilon of each pair", aside)
