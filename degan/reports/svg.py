"""Line charts as inline SVG.

Styling is left to CSS: the classes `c0` to `c7` set a series' colour and `d0` to `d2` its dashes, which gives 24
distinct styles. Light and dark pages differ only in the style sheet.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from html import escape

from markupsafe import Markup

type Point = tuple[float, float | None]
# (index, name, points) for each curve.
type Curves = Sequence[tuple[int, str, Sequence[Point]]]
# A band: (x, low, high).
type Area = Sequence[tuple[float, float, float]]

WIDTH, HEIGHT = 400, 236
LEFT, RIGHT, TOP, BOTTOM = 50, 10, 12, 38
COLOURS, DASHES = 8, 3
MAX_POINTS = 360  # a series is thinned to about its width in pixels
MAX_DOTS = 30  # fewer points than this are also drawn as dots


def style_of(index: int) -> str:
    """The CSS classes of series `index`."""
    return f"c{index % COLOURS} d{index // COLOURS % DASHES}"


def are_constant(series: Curves) -> bool:
    """Whether each curve has only one finite value, so that numbers say all that a chart over steps would."""
    return all(len({y for _, y in points if y is not None}) < 2 for _, _, points in series)


def chart(
    series: Curves,
    *,
    x_label: str,
    x_text: Callable[[float], str],
    y_text: Callable[[float], str],
    describe: str,
    areas: Sequence[tuple[int, Area]] = (),
    floor: float | None = None,
    log: bool = False,
    log_x: bool = False,
    has_whole_x: bool = False,
    from_zero: bool = False,
    count_of: float | None = None,
    smooth: bool = False,
    height: int = HEIGHT,
) -> Markup:
    """A line chart as an `<svg>` element; "" if no series has a finite point.

    Args:
        series: a point is (x, y), and y = None breaks the line.
        x_text, y_text: format a value for the ticks and the points' tooltips.
        describe: the alternative text.
        areas: bands behind the curves, each with the index of its curve.
        floor: a baseline, drawn as a dashed horizontal line.
        log: use a logarithmic y axis, if every value is above zero.
        log_x: use a logarithmic x axis; points at x <= 0 are left out.
        has_whole_x: put the ticks of x at whole numbers only.
        from_zero: the y axis begins at 0 (linear only).
        count_of: the values count some of this many things, so the y axis has whole numbers from 0 to it.
        smooth: draw the values faintly, and a centred running mean over them.
        height: the chart's height, in the same units as `WIDTH`.
    """
    if log_x:
        series = [(index, name, [point for point in points if point[0] > 0]) for index, name, points in series]
    finite = [(x, y) for _, _, points in series for x, y in points if y is not None]
    if not finite:
        return Markup()
    values = [y for _, y in finite] + ([floor] if floor is not None else [])
    values += [value for _, area in areas for _, *ends in area for value in ends]
    log = log and min(values) > 1e-30
    right = max(x for x, _ in finite)
    left = min(x for x, _ in finite) / 1.1 if log_x else 0
    x_ticks = _log_ticks(left, right) if log_x else step_ticks(right) if has_whole_x else ticks(0, right, 5)
    if log:
        low, high = min(values) / 1.2, max(values) * 1.2
        y_ticks = _log_ticks(low, high)
    else:
        y_ticks = _linear_ticks(values, y_text, from_zero, count_of)
        low, high = y_ticks[0], y_ticks[-1]
    x_at = scale(left, right, LEFT, WIDTH - RIGHT, log_x)
    y_at = scale(low, high, height - BOTTOM, TOP, log)

    parts = [f'<svg viewBox="0 0 {WIDTH} {height}" role="img" aria-label="{escape(describe)}">']
    parts += _y_axis([(y_at(tick), y_text(tick)) for tick in y_ticks])
    parts += _x_axis([(x_at(tick), x_text(tick)) for tick in x_ticks], x_label, height)
    if floor is not None:
        parts.append(f'<path class="floor" d="M{LEFT} {y_at(floor):.1f}H{WIDTH - RIGHT}"/>')
    for index, area in areas:
        parts.append(f'<path class="area c{index % COLOURS}" d="{_band(area, x_at, y_at)}"/>')
    for index, name, points in series:
        faint = smooth and sum(y is not None for _, y in points) >= MAX_DOTS
        line = _downsample(points)
        parts.append(f'<path class="line{" faint" if faint else ""} {style_of(index)}" d="{_path(line, x_at, y_at)}"/>')
        if faint:
            parts.append(
                f'<path class="line {style_of(index)}" d="{_path(_downsample(_running_mean(points)), x_at, y_at)}"/>'
            )
        elif len(line) < MAX_DOTS:
            parts += [
                f'<circle class="dot c{index % COLOURS}" cx="{x_at(x):.1f}" cy="{y_at(y):.1f}" r="3">'
                f"<title>{escape(f'{name}, {x_label} {x_text(x)}: {y_text(y)}')}</title></circle>"
                for x, y in line
                if y is not None
            ]
    return Markup("".join(parts) + "</svg>")


def _y_axis(marks: Sequence[tuple[float, str]]) -> Iterator[str]:
    for y, text in marks:
        yield f'<path class="grid" d="M{LEFT} {y:.1f}H{WIDTH - RIGHT}"/>'
        yield f'<text class="tick" x="{LEFT - 6}" y="{y + 4:.1f}" text-anchor="end">{escape(text)}</text>'


def _x_axis(marks: Sequence[tuple[float, str]], label: str, height: int) -> Iterator[str]:
    y = height - BOTTOM
    yield f'<path class="axis" d="M{LEFT} {y}H{WIDTH - RIGHT}"/>'
    for x, text in marks:
        if x <= WIDTH - RIGHT + 0.5:
            anchor = "end" if x > WIDTH - RIGHT - 16 else "middle"
            yield f'<path class="axis" d="M{x:.1f} {y}v4"/>'
            yield f'<text class="tick" x="{x:.1f}" y="{y + 16}" text-anchor="{anchor}">{escape(text)}</text>'
    middle = (LEFT + WIDTH - RIGHT) // 2
    yield f'<text class="label" x="{middle}" y="{height - 5}" text-anchor="middle">{escape(label)}</text>'


def scale(low: float, high: float, start: float, end: float, log: bool = False) -> Callable[[float], float]:
    """A function that maps `low` to the coordinate `start`, and `high` to `end`."""
    transform: Callable[[float], float] = math.log10 if log else float
    origin = transform(low)
    span = (transform(high) - origin) or 1.0
    return lambda value: start + (transform(value) - origin) / span * (end - start)


def ticks(low: float, high: float, wanted: int) -> list[float]:
    """Round values (1, 2, 2.5 or 5 times a power of ten) that cover low to high, at most `wanted` + 2 of them."""
    if high - low <= 1e-9 * max(abs(low), abs(high), 1e-20):
        high = low + (abs(low) if abs(low) > 1e-20 else 1.0) * 0.5
    raw = (high - low) / wanted
    power = 10.0 ** math.floor(math.log10(raw))
    step = next(factor * power for factor in (1, 2, 2.5, 5, 10) if factor * power >= raw * 0.999)
    first, last = math.floor(low / step + 1e-9), math.ceil(high / step - 1e-9)
    return [index * step for index in range(first, last + 1)]


def step_ticks(last: float) -> list[float]:
    """Round whole numbers that cover 0 to `last`."""
    candidates = ticks(0, max(last, 5), 5)
    return [tick for tick in candidates if float(tick).is_integer()]


def _linear_ticks(
    values: Sequence[float], text: Callable[[float], str], from_zero: bool, count_of: float | None
) -> list[float]:
    """The ticks of a y axis. They end at the first round value at or above the highest, so a share's never pass 1."""
    low, high = min(values), max(values)
    if count_of and high <= count_of:
        return [*(tick for tick in step_ticks(count_of) if tick < 0.92 * count_of), count_of]
    if not from_zero and not math.isclose(low, high, rel_tol=1e-6):
        # Widen a range that is too narrow for its labels to differ.
        for factor in (1, 3, 10, 30, 100):
            found = ticks(max(high - factor * (high - low), min(0.0, factor * low)), high, 5)
            if len(set(map(text, found))) == len(found):
                return found
    return ticks(min(0.0, low), max(0.0, high), 5)


def _log_ticks(low: float, high: float) -> list[float]:
    """Round values from low to high: powers of ten, plus multiples by 3, or by 2 and 5, if there are too few."""
    first, last = math.floor(math.log10(low)), math.ceil(math.log10(high))
    every = max(1, math.ceil((last - first) / 7))
    candidates: list[float] = []
    for factors in ((1,), (1, 3), (1, 2, 5)):
        candidates = [factor * 10.0**power for power in range(first, last + 1, every) for factor in factors]
        candidates = [tick for tick in candidates if low <= tick <= high]
        if len(candidates) >= 3:
            break
    return candidates


def _downsample(points: Sequence[Point]) -> list[Point]:
    """Downsample to about `MAX_POINTS` points, keeping the minimum and the maximum of each bucket."""
    if len(points) <= MAX_POINTS:
        return list(points)
    size = math.ceil(2 * len(points) / MAX_POINTS)
    kept = {0, len(points) - 1}
    for start in range(0, len(points), size):
        known = [(y, index) for index, (_, y) in enumerate(points[start : start + size], start) if y is not None]
        kept |= {min(known)[1], max(known)[1]} if known else {start}
    return [points[index] for index in sorted(kept)]


def _running_mean(points: Sequence[Point]) -> list[Point]:
    """The centred running mean over a twentieth of the curve, one-sided where the curve ends."""
    half = max(2, len(points) // 40)
    total = [0.0]
    count = [0]
    for _, y in points:
        total.append(total[-1] + (y or 0.0))
        count.append(count[-1] + (y is not None))
    mean: list[Point] = []
    for index, (x, y) in enumerate(points):
        start, end = max(0, index - half), min(len(points), index + half + 1)
        known = count[end] - count[start]
        mean.append((x, (total[end] - total[start]) / known if y is not None and known else None))
    return mean


def _band(area: Area, x_at: Callable[[float], float], y_at: Callable[[float], float]) -> str:
    """The outline of a band: along its upper edge, and back along its lower edge."""
    size = math.ceil(2 * len(area) / MAX_POINTS)
    groups = [area[start : start + size] for start in range(0, len(area), size)]
    upper = [(group[0][0], max(high for _, _, high in group)) for group in groups]
    lower = [(group[0][0], min(low for _, low, _ in group)) for group in groups]
    return _path([*upper, *reversed(lower)], x_at, y_at) + "Z"


def _path(points: Sequence[Point], x_at: Callable[[float], float], y_at: Callable[[float], float]) -> str:
    path = []
    command = "M"
    for x, y in points:
        if y is None:
            command = "M"
            continue
        path.append(f"{command}{x_at(x):.1f} {y_at(y):.1f}")
        command = "L"
    return "".join(path)
