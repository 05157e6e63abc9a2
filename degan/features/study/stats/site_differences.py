"""Finds the sites whose statistics differ from the others', and describes each difference in a sentence. No I/O.

A column is one site or a sum of sites. A difference must be large and statistically significant, and must hold against
most other columns, so that one outlier does not make all others outliers. Intensities are compared within each class,
because different class proportions alone change a site's overall intensity. Significance is computed over patients,
not images.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from scipy.special import betainc

from degan.features.study.stats.messages import FEATURES, SIZE_EDGES, ClassSummary, Omission, Summary

# The minimum intensity difference: in standard errors, in standard deviations between patients, and in grey levels.
MIN_Z, MIN_EFFECT, MIN_LEVELS = 4.0, 0.5, 3.0
# The minimum factor by which the fraction of a class, or of omitted samples, must differ.
MIN_RATIO = 2.0
MAX_P_ABSENT, MAX_P_PROPORTION = 1e-2, 1e-4
MIN_SIZE_RATIO = 1.1
# The minimum number of omitted samples, as a fraction of the used samples.
MIN_OMITTED_FRACTION = 0.1
OMISSION_REASONS = (Omission.OTHER_LABEL, Omission.NO_LABEL, Omission.UNREADABLE)
MAX_NAMES = 8
# By feature, the phrases for a lower and for a higher value.
DIFFERENCE_PHRASES = {
    "brightness": ("darker images", "brighter images"),
    "contrast": ("images of lower contrast", "images of higher contrast"),
    "red": ("less red images", "redder images"),
    "blue": ("less blue images", "bluer images"),
}

Columns = Mapping[str, Summary]
# How much the first summary exceeds the second: 0 if they do not differ, None if they cannot be compared.
Comparison = Callable[[Summary, Summary], float | None]


class Difference(NamedTuple):
    """`topic` is `classes`, `sizes`, `colour`, `left out`, or one of `FEATURES`."""

    site: str
    topic: str
    text: str


def find(columns: Columns) -> list[Difference]:
    """All differences, in the order of the columns."""
    columns = {f"the {name}" if summary.sites > 1 else name: summary for name, summary in columns.items()}
    differences = [*_class_differences(columns), *_omission_differences(columns)]
    images = {name: summary for name, summary in columns.items() if summary.has_images}
    for site, others, _ in _outliers(images, _compare_sizes):
        theirs = _join_names(list(dict.fromkeys(describe_size(images[other]) for other in others)))
        text = (
            f"{site} has other image sizes than {_join_names(others)}: {describe_size(images[site])}, against {theirs}."
        )
        differences.append(Difference(site, "sizes", text))
    for site, others, sign in _outliers(images, lambda one, other: one.has_colour - other.has_colour):
        text = f"{site} has {'colour' if sign > 0 else 'grey'} images, unlike {_join_names(others)}."
        differences.append(Difference(site, "colour", text))

    # Darker images have less contrast and colour too, so a site gets only the first feature in which it differs.
    reported = {one.site for one in differences if one.topic == "colour"}
    for feature in FEATURES:
        rest = {name: summary for name, summary in images.items() if name not in reported}
        for site, others, amount in _outliers(rest, _feature_comparison(feature)):
            phrase = DIFFERENCE_PHRASES[feature][1 if amount > 0 else 0]
            text = f"{site} has {phrase} than {_join_names(others)}, by {abs(amount):.0f} of 255 levels."
            differences.append(Difference(site, feature, text))
            reported.add(site)
    return sorted(differences, key=lambda one: list(columns).index(one.site))


def not_compared(columns: Columns) -> list[str]:
    """The columns with images that share no unsuppressed class with any other column."""
    images = {name: summary for name, summary in columns.items() if summary.has_images}
    return [
        name
        for name, summary in images.items()
        if len(columns) > 1 and not any(_common_classes(summary, other) for key, other in images.items() if key != name)
    ]


def describe_size(summary: Summary) -> str:
    """The usual size, or else the most common bin of the shorter side."""
    if summary.usual_size:
        return "{} x {}".format(*summary.usual_size)
    max_count = max(summary.sizes)
    return f"a shorter side of {size_bin(summary.sizes.index(max_count))} most often" if max_count else "various"


def size_bin(number: int) -> str:
    is_last = number == len(SIZE_EDGES) - 1
    return f"{SIZE_EDGES[number]}+" if is_last else f"{SIZE_EDGES[number]}–{SIZE_EDGES[number + 1] - 1}"


def _join_names(names: Sequence[str]) -> str:
    if len(names) > MAX_NAMES:
        names = [*names[: MAX_NAMES - 1], f"{len(names) - MAX_NAMES + 1} more"]
    return " and ".join(filter(None, [", ".join(names[:-1]), names[-1]]))


def _outliers(columns: Columns, compare: Comparison) -> Iterator[tuple[str, list[str], float]]:
    """Yield (column, others, mean difference) for each column that differs in one direction from most others."""
    candidates = []
    for site, summary in columns.items():
        compared = {name: compare(summary, other) for name, other in columns.items() if name != site}
        amounts = {name: amount for name, amount in compared.items() if amount is not None}
        for sign in (-1, 1):
            others = [name for name, amount in amounts.items() if sign * amount > 0]
            if 2 * len(others) > len(amounts):
                candidates.append((site, others, sum(amounts[name] for name in others) / len(others)))

    # A pair that differs is reported once, from the side of a single site if possible.
    pairs: set[frozenset[str]] = set()
    for site, others, amount in sorted(candidates, key=lambda one: (-len(one[1]), columns[one[0]].sites, one[2])):
        site_pairs = {frozenset((site, other)) for other in others}
        if not site_pairs <= pairs:
            yield site, others, amount
        pairs |= site_pairs


def _common_classes(one: Summary, other: Summary) -> list[tuple[ClassSummary, ClassSummary]]:
    theirs = {each.name: each for each in other.classes if each.patients}
    return [(mine, theirs[mine.name]) for mine in one.classes if mine.patients and mine.name in theirs]


def _feature_comparison(feature: str) -> Comparison:
    index = FEATURES.index(feature)

    def compare(one: Summary, other: Summary) -> float | None:
        pairs = _common_classes(one, other)
        if not pairs:
            return None
        weights = [a.patients * b.patients / (a.patients + b.patients) for a, b in pairs]
        total = sum(weights)
        difference = error_variance = variance = 0.0
        for (a, b), weight in zip(pairs, weights, strict=True):
            share = weight / total
            difference += share * (a.means[index] - b.means[index])
            error_variance += share**2 * sum(side.deviations[index] ** 2 / (side.patients - 1) for side in (a, b))
            variance += share * (a.deviations[index] ** 2 + b.deviations[index] ** 2) / 2
        threshold = max(MIN_Z * math.sqrt(error_variance), MIN_EFFECT * math.sqrt(variance), MIN_LEVELS)
        return difference if abs(difference) >= threshold else 0.0

    return compare


def _compare_sizes(one: Summary, other: Summary) -> float:
    if one.usual_size and other.usual_size:
        ratios = [max(sides) / max(1, min(sides)) for sides in zip(one.usual_size, other.usual_size, strict=True)]
        return float(max(ratios) >= MIN_SIZE_RATIO)
    # Assume that counts hidden by rounding or suppression overlap. Sums have no usual size and always get here.
    mine, theirs = ([count / summary.samples for count in summary.sizes] for summary in (one, other))
    overlap = sum(map(min, mine, theirs, strict=False)) + (1 - sum(mine)) + (1 - sum(theirs))
    return float(overlap < 0.5)


def _patients_of(summary: Summary, name: str, is_upper: bool) -> float:
    """A class's sample count, scaled to patients; for a suppressed class, the upper or lower bound."""
    one = next((one for one in summary.classes if one.name == name), ClassSummary(name))
    if one.is_suppressed:
        return summary.min_count - 1 if is_upper else 1
    return one.samples * summary.patients / summary.samples


def _class_comparison(name: str) -> Comparison:
    def is_rarer(one: Summary, other: Summary) -> bool:
        mine, theirs = _patients_of(one, name, is_upper=True), _patients_of(other, name, is_upper=False)
        return mine > 0 and theirs / other.patients >= MIN_RATIO * mine / one.patients

    return lambda one, other: is_rarer(other, one) - is_rarer(one, other)


def _p_value(summary: Summary, others: Sequence[Summary], name: str, is_rarer: bool) -> float:
    """The binomial p-value of a site's patient count in a class, if all sites had the same class proportions."""
    mine = _patients_of(summary, name, is_upper=is_rarer)
    theirs = sum(_patients_of(other, name, is_upper=not is_rarer) for other in others)
    share = summary.patients / (summary.patients + sum(other.patients for other in others))
    few, many, probability = (mine, theirs, 1 - share) if is_rarer else (theirs, mine, share)
    return float(betainc(many, few + 1, probability)) if many else 1.0


def _class_differences(columns: Columns) -> Iterator[Difference]:
    names = list(dict.fromkeys(one.name for summary in columns.values() for one in summary.classes))
    others = {site: [other for key, other in columns.items() if key != site] for site in columns}
    complete = {}
    for site, summary in columns.items():
        absent = [one.name for one in summary.classes if not one.samples and not one.is_suppressed]
        if lacking := [name for name in absent if _p_value(summary, others[site], name, True) < MAX_P_ABSENT]:
            # In a sum, a class that the sites have suppressed is indistinguishable from an absent one.
            verb = "has no samples of" if summary.sites == 1 else "has too few patients to report for"
            yield Difference(site, "classes", f"{site} {verb} {_join_names(lacking)}.")
        else:
            complete[site] = summary

    # At a site that lacks classes, all other classes have larger fractions.
    shares: dict[tuple[str, bool], list[str]] = {}
    for name in names:
        for site, _, sign in _outliers(complete, _class_comparison(name)):
            rest = [other for key, other in complete.items() if key != site]
            if _p_value(complete[site], rest, name, is_rarer=sign < 0) < MAX_P_PROPORTION:
                shares.setdefault((site, sign < 0), []).append(name)
    for (site, is_rarer), unusual in shares.items():
        text = (
            f"{site} has {'at most half' if is_rarer else 'at least twice'} the usual share of {_join_names(unusual)}."
        )
        yield Difference(site, "classes", text)


def _omission_differences(columns: Columns) -> Iterator[Difference]:
    def omitted(summary: Summary) -> dict[Omission, int]:
        return {
            reason: count
            for reason, count in zip(Omission, summary.left_out, strict=True)
            if reason in OMISSION_REASONS
        }

    def omits_more(one: Summary, other: Summary) -> float:
        mine = sum(omitted(one).values()) / one.samples
        at_most = (sum(omitted(other).values()) + (other.min_count - 1) * other.sites) / other.samples
        return float(mine >= max(MIN_OMITTED_FRACTION, MIN_RATIO * at_most))

    for site, _, _ in _outliers(columns, omits_more):
        counts = omitted(columns[site])
        reason = max(counts, key=counts.__getitem__).value
        text = f"{site} leaves out {sum(counts.values()):,} samples or more, and uses {columns[site].samples:,}"
        yield Difference(site, "left out", f"{text} (mostly: {reason}).")
