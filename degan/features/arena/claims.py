"""Claims that one algorithm beats another, and whether a comparison supports them.

A seed gives all algorithms the same split, initial weights and worker failures, so they are compared seed by seed. A
claim holds if its algorithm is ahead with every seed, and fails if it is ahead with none. The rival of the user's
algorithm is the best of the tuned baselines and their controls (baselines rerun with that algorithm's settings), so
settings alone cannot earn a claim.
"""

import json
import math
import statistics
from typing import Any, NamedTuple

from degan.features.arena import variants
from degan.features.arena.budget import AXES, Work
from degan.features.arena.cells import MEASURES, OWN
from degan.features.arena.standings import Standing, Standings, value_text
from degan.reports import text
from degan.settings.schema.base import kind_of

HOLDS, FAILS, OPEN = "Holds", "Fails", "Open"
# (library algorithm, the baseline in its paper, the measure or cost compared); None stands for the ranking measure.
PUBLISHED_CLAIMS = (
    ("scaffold", "fedavg", "batches"),
    ("fedprox", "fedavg", None),
    ("fedadam", "fedavg", None),
    ("slowmo", "fedavg", None),
    ("diloco", "fedavg", None),
    ("fedper", "fedavg", OWN),
    ("sparseloco", "diloco", "received_bytes"),
    ("epidemic_learning", "dpsgd", None),
    ("gradient_tracking", "dpsgd", None),
    ("choco", "dpsgd", "received_bytes"),
    ("push_sum", "dpsgd", "time_s"),
)
AXIS_PHRASES = {"batches": "in fewer batches", "received_bytes": "with fewer bytes", "time_s": "in less simulated time"}
# Results within this relative difference are a tie: rounding alone can cause it.
TIE_TOLERANCE = 0.005
# A side that exceeds the budget by this fraction has had an unfair advantage.
BUDGET_TOLERANCE = 0.05


class Claim(NamedTuple):
    """A claim that one algorithm beats a rival, with its outcome.

    Attributes:
        outcome: `HOLDS`, `FAILS` or `OPEN`.
        sentence: the finding, with its numbers.
        terms: the budget, the work that both sides have done, and the settings in which they differ.
    """

    outcome: str
    sentence: str
    terms: str
    rival: str


def evaluate_claims(standings: Standings) -> list[Claim]:
    """Compare the user's algorithms with the best rival by each kind of cost, then check the papers' claims."""
    baselines = [row for row in standings.rows if not row.cell.settings.mode.is_own and not row.control_of]
    claims = []
    for row in standings.rows:
        if row.cell.settings.mode.is_own and baselines:
            controls = [one for one in standings.rows if one.control_of == row.cell.label]
            claims += _custom_claims(standings, row, baselines, controls)
    # If an algorithm is entered with several settings, the best entry counts.
    by_name = {kind_of(row.cell.settings.mode): row for row in reversed(baselines)}
    for name, other, by in PUBLISHED_CLAIMS:
        if name not in by_name or other not in by_name or (by == OWN and OWN not in standings.measures):
            continue
        pair = [by_name[name], by_name[other]]
        compared = standings
        if by in AXES and not any(math.isfinite(cost) for one in pair for cost in standings.costs(one, by)):
            # Derive a target from these two alone.
            compared = Standings(pair, standings.measure, None)
        claims.append(_compare(compared, pair[0], pair[1], by or standings.measure, "its paper's claim"))
    return claims


def identical_baseline(standings: Standings, row: Standing) -> Standing | None:
    """The baseline or control that has the same results as one of the user's algorithms, at every point."""
    rivals = [one for one in standings.rows if not one.cell.settings.mode.is_own]
    same = [one for one in rivals if one.control_of in ("", row.cell.label) and _curves(one) == _curves(row)]
    return min(same, key=lambda one: len(one.cell.label), default=None) if any(_curves(row)) else None


def _curves(row: Standing) -> list[list[Any]]:
    return [[(point.work.batches, point.scores) for point in result.points] for result in row.results]


def _custom_claims(
    standings: Standings, row: Standing, baselines: list[Standing], controls: list[Standing]
) -> list[Claim]:
    def best(rivals: list[Standing], by: str) -> Standing:
        return min(rivals, key=lambda rival: statistics.median(standings.costs(rival, by)))

    ranking_measure = standings.measure
    if not any(math.isfinite(cost) for one in (row, *baselines, *controls) for cost in standings.costs(one, "batches")):
        # No run reaches the target, so use one that this algorithm reaches.
        standings = Standings(standings.rows, ranking_measure, Standings([row], ranking_measure, None).target)
    claims = [
        _compare(standings, row, best(baselines + controls, by), by, "the best baseline at that")
        for by in (ranking_measure, *AXES)
    ]
    family = variants.family_of(row.cell.settings)
    same_family = [one for one in baselines if variants.family_of(one.cell.settings) is family] + controls
    # A baseline has no control if it already has the settings of the user's algorithm.
    labels = {one.cell.label for one in controls}
    same_settings = [one for one in same_family if f"{one.cell.label}@{row.cell.label}" not in labels]
    for rivals, why in (
        (same_family, "the best baseline of its class"),
        (same_settings, "the best one with its settings"),
    ):
        if rivals and best(rivals, ranking_measure).cell.label not in {
            claim.rival for claim in (claims[0], *claims[4:])
        }:
            claims.append(_compare(standings, row, best(rivals, ranking_measure), ranking_measure, why))
    return claims


def _compare(standings: Standings, row: Standing, rival: Standing, by: str, why: str) -> Claim:
    ours, theirs = standings.costs(row, by), standings.costs(rival, by)
    # The rival may have reached the target at any step since its previous measurement.
    soonest = [standings.work_to_target(result, by)[0] for result in rival.results] if by in AXES else theirs
    ahead = sum(map(_is_ahead, ours, soonest, strict=False))
    maybe_ahead = sum(map(_is_ahead, ours, theirs, strict=False))

    medians = " against ".join(standings.cost_text(statistics.median(costs), by) for costs in (ours, theirs))
    reason = f"ahead with {ahead} of {len(ours)} seeds"
    outcome = HOLDS if ahead == len(ours) else OPEN if maybe_ahead else FAILS
    if maybe_ahead > ahead:
        reason += f"; with {maybe_ahead - ahead} more the measured points are too far apart (--points)"
    if outcome == FAILS and by in AXES and _curves(row) != _curves(rival):
        earliest = [standings.work_to_target(result, by)[0] for result in row.results]
        if any(map(_is_ahead, earliest, theirs, strict=False)):
            outcome = OPEN
            reason = "but the measured points are too far apart (--points)"
    if not any(map(math.isfinite, ours + theirs)):
        outcome = OPEN
        reason = "neither gets there"
    elif len(ours) == 1:
        outcome = OPEN
        reason = "with one seed only"
    elif outcome != OPEN and ((row if outcome == HOLDS else rival).work or Work(0, 0, 0)).exceeds(
        row.cell.budget, BUDGET_TOLERANCE
    ):
        outcome = OPEN
        reason = "but one step of the better one exceeds the budget"
    elif outcome == HOLDS and (shared := _shared_state(row) - _shared_state(rival)):
        outcome = OPEN
        reason = f"but its simulated workers share {min(shared)}, which real ones cannot"

    verb = "end"
    comparison = f"better than {rival.cell.label}"
    if by in AXES:
        target = value_text(standings.metric, standings.target)
        verb = "reach"
        comparison = f"{target} {AXIS_PHRASES[by]} than {rival.cell.label}"
    third_person = f"{verb}es" if verb == "reach" else f"{verb}s"
    predicate = {HOLDS: third_person, FAILS: f"does not {verb}", OPEN: f"is not shown to {verb}"}[outcome]
    measure = f"{text.word(standings.metric)}, {MEASURES[by if by in MEASURES else standings.measure]}"
    sentence = f"{row.cell.label} {predicate} {comparison} ({why}; {measure}): {medians}, {reason}."
    return Claim(outcome, sentence, _conditions_text(row, rival), rival.cell.label)


def _shared_state(row: Standing) -> set[str]:
    return {name for result in row.results for name in result.shared}


def _is_ahead(cost: float, other: float) -> bool:
    return cost < other and not math.isclose(cost, other, rel_tol=TIE_TOLERANCE)


def _conditions_text(row: Standing, rival: Standing) -> str:
    used = " against ".join(str(side.work or "no finished run") for side in (row, rival))
    ours, theirs = (
        {"rate": side.cell.rate, **variants.algorithm_settings(side.cell.settings)} for side in (row, rival)
    )
    differences = [
        f"{key} {setting_text(ours[key])} against {setting_text(theirs[key])}"
        for key in ours
        if key in theirs and ours[key] != theirs[key]
    ]
    for side, side_settings, other_settings in ((row, ours, theirs), (rival, theirs, ours)):
        # A setting that only one side has is listed if it is specific to the algorithm, tuned or given, or the graph's
        # kind.
        base = variants.family_of(side.cell.settings).__struct_fields__
        for key in side_settings:
            if key not in other_settings and (key.partition(".")[0] not in base or key in (*side.shown, "graph.kind")):
                differences.append(f"{key} {setting_text(side_settings[key])} in {side.cell.label}")
    settings = f"Settings that differ: {', '.join(differences)}" if differences else "The settings are the same"
    return f"Budget: {row.cell.budget}. Used: {used}. {settings}."


def setting_text(value: Any) -> str:
    if isinstance(value, float):
        return f"{value:.6g}"
    return value if isinstance(value, str) else json.dumps(value)
