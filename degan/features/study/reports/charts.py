"""The forest plot and the attendance chart as inline SVG, and the export of any chart as a standalone file.

Each row has its label above its bar, so that long names stay readable at a width of 400 pixels.
"""

import re
import textwrap
from collections.abc import Callable, Sequence
from html import escape
from typing import NamedTuple

from markupsafe import Markup

from degan.reports import svg

MARGIN = 14
ROW_HEIGHT = 36
NOTE_HEIGHT = 13
# The characters that fit into one line of a chart.
LINE_LENGTH = 58
# The light theme of templates/style.css, which a standalone file cannot refer to.
COLOURS = ("#1f6fd6", "#d9590b", "#0a8a63", "#b0249b", "#8f7100", "#6741d9", "#c2272d", "#54606c")
STYLE = (
    "text{font:11px Helvetica,Arial,sans-serif;fill:#1b2430}.grid{stroke:#e9edf1;fill:none}"
    ".axis{stroke:#5c6875;fill:none}.floor{stroke:#1b2430;stroke-dasharray:6 4;fill:none}"
    ".line{fill:none;stroke:currentColor;stroke-width:1.9;stroke-linecap:round}.dot{fill:currentColor}"
    ".absent{fill:#e9edf1}"
    ".d1{stroke-dasharray:7 4}.d2{stroke-dasharray:1.5 4}.good{color:#087a55}.bad{color:#b42318}.soft{color:#5c6875}"
    + "".join(f".c{index}{{color:{colour}}}" for index, colour in enumerate(COLOURS))
)


class Effect(NamedTuple):
    """A row of a forest plot.

    Attributes:
        text: the difference and its interval, as printed beside the label.
        interval: None for a mean without an interval, which is drawn as a diamond.
        css: the class that colours the row.
        note: a caveat, printed below the bar.
    """

    label: str
    text: str
    difference: float
    interval: tuple[float, float] | None
    css: str
    note: str = ""


class Presence(NamedTuple):
    """A row of the attendance chart: the spans in which a site trained, and the last step that is known."""

    label: str
    text: str
    style: int
    spans: Sequence[tuple[int, int]]
    known_until: int


def forest(effects: Sequence[Effect], tick_text: Callable[[float], str], axis_label: str) -> Markup:
    """Draw the differences with their intervals, on one axis that includes zero."""
    values = [0.0, *(value for effect in effects for value in (effect.difference, *(effect.interval or ())))]
    ticks = svg.ticks(min(values), max(values), 5)
    x_at = svg.scale(ticks[0], ticks[-1], MARGIN, svg.WIDTH - MARGIN)

    parts = []
    top = 0
    for effect in effects:
        y = top + 25
        x = x_at(effect.difference)
        parts += [
            _labels(effect.label, effect.text, top),
            f'<path class="grid" d="M{MARGIN} {y}H{svg.WIDTH - MARGIN}"/>',
        ]
        parts.append(f'<path class="axis" d="M{x_at(0):.1f} {y - 8}v16"/>')
        if effect.interval is None:
            parts.append(f'<path class="dot {effect.css}" d="M{x - 6:.1f} {y}l6 -6l6 6l-6 6Z"/>')
        else:
            low, high = map(x_at, effect.interval)
            parts.append(f'<path class="line {effect.css}" d="M{low:.1f} {y - 3}v6v-3H{high:.1f}v-3v6"/>')
            parts.append(f'<circle class="dot {effect.css}" cx="{x:.1f}" cy="{y}" r="4"/>')
        top += ROW_HEIGHT
        for line in textwrap.wrap(effect.note, LINE_LENGTH):
            parts.append(f'<text class="tick" x="{MARGIN}" y="{top + 8}">{escape(line)} </text>')
            top += NOTE_HEIGHT
    return _with_axis(parts, top, [(x_at(tick), tick_text(tick)) for tick in ticks], axis_label)


def attendance(rows: Sequence[Presence], last_step: int, unit: str) -> Markup:
    """Draw a bar for each site. Step n fills the axis from n - 1 to n."""
    last_step = max(1, last_step, *(presence.known_until for presence in rows))
    x_at = svg.scale(0, last_step, MARGIN, svg.WIDTH - MARGIN)

    def bar(first: int, last: int, row: int, css: str) -> str:
        left = x_at(max(0, first - 1))
        width = max(0.0, x_at(min(last, last_step)) - left)
        return f'<rect class="{css}" x="{left:.2f}" y="{row * ROW_HEIGHT + 19}" width="{width:.2f}" height="11"/>'

    parts = []
    for row, presence in enumerate(rows):
        parts += [_labels(presence.label, presence.text, row * ROW_HEIGHT), bar(1, presence.known_until, row, "absent")]
        parts += [bar(first, last, row, f"dot c{presence.style % svg.COLOURS}") for first, last in presence.spans]
    ticks = [(x_at(tick), f"{tick:,.0f}") for tick in svg.step_ticks(last_step) if tick <= last_step]
    return _with_axis(parts, len(rows) * ROW_HEIGHT, ticks, unit)


def standalone_svg(chart: Markup, title: str, legend: Sequence[tuple[int, str, str]] = ()) -> str:
    """Render a chart as a standalone SVG file, with its style, its title above and its legend below."""
    match = re.fullmatch(r'<svg viewBox="0 0 \d+ (\d+)"[^>]*>(.*)</svg>', str(chart), re.DOTALL)
    assert match is not None, "the chart is one of this package"
    top = 22
    height = top + int(match[1])
    parts = [f'<text x="{MARGIN}" y="14">{escape(title)}</text>', f'<g transform="translate(0 {top})">{match[2]}</g>']
    for index, name, _ in legend:
        parts.append(f'<path class="line {svg.style_of(index)}" d="M{svg.LEFT} {height + 8}h20"/>')
        parts.append(f'<text x="{svg.LEFT + 26}" y="{height + 12}">{escape(name)}</text>')
        height += 16
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {svg.WIDTH} {height + 4}"><style>{STYLE}</style>'
        f"{''.join(parts)}</svg>\n"
    )


def _labels(label: str, text: str, top: int) -> str:
    max_length = max(8, LINE_LENGTH - len(text) - 2)
    shown = (
        label if len(label) <= max_length else f"{label[: max_length // 2]}…{label[max_length // 2 + 1 - max_length :]}"
    )
    y = top + 13
    return (
        f'<text class="name" x="{MARGIN}" y="{y}"><title>{escape(label)}</title>{escape(shown)}</text>'
        f'<text x="{svg.WIDTH - MARGIN}" y="{y}" text-anchor="end">{escape(text)}</text>'
    )


def _with_axis(parts: list[str], height: int, ticks: Sequence[tuple[float, str]], label: str) -> Markup:
    y = height + 4
    axis = [f'<path class="axis" d="M{MARGIN} {y}H{svg.WIDTH - MARGIN}"/>']
    for x, text in ticks:
        anchor = "start" if x < MARGIN + 8 else "end" if x > svg.WIDTH - MARGIN - 8 else "middle"
        axis.append(f'<path class="axis" d="M{x:.1f} {y}v4"/>')
        axis.append(f'<text class="tick" x="{x:.1f}" y="{y + 16}" text-anchor="{anchor}">{escape(text)}</text>')
    axis.append(f'<text class="label" x="{svg.WIDTH // 2}" y="{y + 33}" text-anchor="middle">{escape(label)}</text>')
    opening = f'<svg viewBox="0 0 {svg.WIDTH} {y + 38}" role="img" aria-label="{escape(label)}">'
    return Markup("".join([opening, *parts, *axis, "</svg>"]))
