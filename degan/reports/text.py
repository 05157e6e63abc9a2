"""Formatting of numbers and metric names for pages and tables."""

import math
from collections.abc import Callable, Sequence

from degan.reports.labels import Labels
from degan.storage.runs import metrics
from degan.storage.runs.folder import Run

DASH = "–"


def many(count: int, noun: str) -> str:
    """`1 line`, `2 lines`."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def printable(cell: str) -> str:
    """Replace control characters; metric names and reasons come from other machines."""
    return "".join(char if char.isprintable() else " " for char in cell)


def total_qualifier(run: Run) -> str:
    """The qualifier of a total: `by all workers`, or `by the 1 of 2 workers whose records are here`."""
    workers = Labels.of(run.experiment).worker + "s"
    return f"by the {run.seen} of {run.size} {workers} whose records are here" if run.absent else f"by all {workers}"


def join_dotted(*parts: str) -> str:
    """Join the non-empty parts: `Step 500 · FID 12`."""
    return " · ".join(filter(None, parts))


def word(name: str) -> str:
    """A metric's display name within a sentence: `FID`, `accuracy`."""
    return metrics.kind_of(name).word


def title(name: str) -> str:
    """A metric's display name at the start of a title: `FID`, `Accuracy`."""
    return word(name) if metrics.is_custom(name) else word(name)[:1].upper() + word(name)[1:]


def metric_label(name: str) -> str:
    """`fid5000_classifier` -> `Classifier distance (5,000 samples)`."""
    return title(name) + details(name) if details(name) else metrics.plain(name)


def details(name: str) -> str:
    """The suffix of a display name: ` (labels, 5,000 samples)`. A source that the name implies is omitted."""
    parts = metrics.parse(name)
    kind = metrics.kind_of(name)
    if parts.samples is None:
        return " (evaluated)" if kind in metrics.KINDS else ""
    source = f"{parts.source.replace('_', ' ')}, " if kind.key == parts.family else ""
    return f" ({source}{parts.samples:,} samples)"


def short(value: float) -> str:
    """A number with three significant digits: 0.0123, 1.23, 45.6, 1,230, 1.2e+07."""
    size = abs(value)
    if size == 0:
        return "0"
    if size >= 1e6 or size < 1e-3:
        mantissa, _, exponent = f"{value:.1e}".partition("e")
        return f"{mantissa.removesuffix('.0')}e{int(exponent)}"
    if size >= 1000:
        return f"{value:,.0f}"
    text = f"{value:.{max(0, 2 - math.floor(math.log10(size)))}f}"
    return text.rstrip("0").rstrip(".") if "." in text else text


def seconds(value: float) -> str:
    """A duration: 850 µs, 12 ms, 3.2 s, 5 min, 2.5 h."""
    size = abs(value)
    if size == 0:
        return "0"
    for limit, factor, unit in ((1e-3, 1e6, "µs"), (1, 1e3, "ms"), (120, 1, "s"), (7200, 1 / 60, "min")):
        if size < limit:
            return f"{short(value * factor)} {unit}"
    return f"{short(value / 3600)} h"


def byte_size(value: float) -> str:
    """A size in decimal units: 512 B, 1.5 kB, 20 MB, 3 GB."""
    size = abs(value)
    for limit, factor, unit in ((1e3, 1, "B"), (1e6, 1e3, "kB"), (1e9, 1e6, "MB"), (1e12, 1e9, "GB")):
        if size < limit:
            return f"{short(value / factor)} {unit}" if value else "0"
    return f"{short(value / 1e12)} TB"


def or_dash(value: float | None, text: Callable[[float], str] = short) -> str:
    """`text(value)`, or a dash for None."""
    return DASH if value is None else text(value)


def metric_value(name: str, value: float) -> str:
    """A finite value of a metric: `93.1%` for a share, else `0.841`."""
    return f"{value:.1%}" if metrics.kind_of(name).unit == "share" else short(value)


def finite(value: float) -> str:
    """Format a metric's value, or return `not finite` for a diverged model."""
    return short(value) if math.isfinite(value) else "not finite"


def count(value: float) -> str:
    """A count: 12,345."""
    return f"{value:,.0f}"


def percent(value: float) -> str:
    """A fraction as a percentage: 25%."""
    return f"{value:.0%}"


def precise_percent(value: float) -> str:
    """A fraction as a percentage with only the decimals it needs, for ticks: 80%, 82.5%."""
    return f"{100 * value:.4g}%"


def format_step(value: float) -> str:
    """Format a step: 1,500. A value between two steps gets three significant digits."""
    return count(value) if value == int(value) else short(value)


def at_step(measured: int, shown: int | None, unit: str = "step") -> str:
    """`at step 500` for a value that stands beside another step than its own; otherwise ""."""
    return "" if shown in (None, measured) else f"at {unit} {count(measured)}"


def time_unit(longest_s: float) -> tuple[str, float]:
    """The unit of a time axis, and the seconds in one unit."""
    return next((unit for unit in (("s", 1), ("min", 60)) if longest_s <= 120 * unit[1]), ("h", 3600))


def joined(words: Sequence[str]) -> str:
    """`a, b and c`."""
    return " and ".join(filter(None, [", ".join(words[:-1]), *words[-1:]]))
