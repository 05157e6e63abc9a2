"""The tables and the plot. Asking for a table simulates the runs that it lacks."""

import statistics
from collections.abc import Sequence

import numpy as np

from benchmarks.streaming.quality.simulation import DURATION, POINTS, Setting
from benchmarks.streaming.quality.study import (
    ALONE,
    FREE,
    INT8,
    MODELS,
    SEEDS,
    SIGN,
    STEPS,
    STREAM,
    TIME,
    TUNING_SEED,
    Study,
)
from degan.reports import svg

TITLES = {"text": "language model: loss", "gan": "GAN: distance"}
DIGITS = {"text": 2, "gan": 0}
NAMES = (ALONE, STEPS, TIME, STREAM, SIGN, INT8, FREE)
COLOURS = {ALONE: "#54606c", STEPS: "#c2272d", TIME: "#d9590b", STREAM: "#1f6fd6", INT8: "#6741d9", FREE: "#0a8a63"}
# Lengths T of a pass that divide all durations, and the rates from which one worker gets its best.
PERIODS, DURATIONS = (12, 25, 50, 100, 200), (DURATION, 1800, 4800)
RATES = (0.0035, 0.005, 0.007, 0.01)
STYLE = """
text { font: 11px sans-serif; fill: #1b2430 } .title { font-weight: bold } .dot { display: none }
.grid { stroke: #e9edf1 } .axis { stroke: #5c6875 } .floor { stroke: #1b2430; stroke-dasharray: 6 4 }
.line { fill: none; stroke: currentColor; stroke-width: 1.7 } .area { fill: currentColor; opacity: .14 }
"""


def cell(study: Study, model: str, setting: Setting, duration: int = DURATION) -> str:
    results = [study.result(model, setting, seed, duration) for seed in SEEDS]
    mean, low, high = (f"{of(results):.{DIGITS[model]}f}" for of in (statistics.fmean, min, max))
    return mean if low == high else f"{mean} ({low} to {high})"


def markdown(head: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    return "".join(f"| {' | '.join(map(str, row))} |\n" for row in (head, ["---"] * len(head), *rows))


def names_of(model: str) -> list[str]:
    return [name for name in NAMES if name not in (SIGN, INT8) or model == "gan"]


def quality(study: Study) -> str:
    rows = [
        ["character frequencies; real images", "–", f"{study.baseline('text'):.2f}", f"{study.baseline('gan'):.0f}"]
    ]
    for name in NAMES:
        settings = {model: study.tuned(model, name) for model in MODELS if name in names_of(model)}
        goodputs = [f"{study.outcome(model, setting, SEEDS[0]).goodput:.2f}" for model, setting in settings.items()]
        cells = [cell(study, model, settings[model]) if model in settings else "–" for model in MODELS]
        rows.append([name, "; ".join(dict.fromkeys(goodputs)), *cells])
    return markdown(["training", "goodput", *TITLES.values()], rows)


def chosen(study: Study) -> str:
    rows = []
    for model, title in zip(MODELS, ("language model", "GAN"), strict=True):
        for name in names_of(model):
            best = study.tuned(model, name)
            exchange = [best.period, best.parts, best.slack, best.outer_lr, best.outer_momentum]
            rows.append([f"{title}: {name}", best.rate, *(exchange if best.workers > 1 else "–" * len(exchange))])
    return markdown(["training", "learning rate", "T", "`parts`", "`slack`", "`outer_lr`", "`outer_momentum`"], rows)


def best_alone(study: Study, duration: int) -> Setting:
    settings = [study.tuned("text", ALONE)._replace(rate=rate) for rate in RATES]
    return min(settings, key=lambda setting: study.result("text", setting, TUNING_SEED, duration))


def staleness(study: Study) -> str:
    """The language model with longer passes. Only the single worker is tuned again for the longer runs."""
    rows = [[ALONE, *(cell(study, "text", best_alone(study, duration), duration) for duration in DURATIONS)]]
    for period in PERIODS:
        late = study.tuned("text", STREAM)._replace(period=period)
        cells = [cell(study, "text", late, duration) for duration in DURATIONS]
        rows.append([f"four workers, a delay of {period * late.slack} steps", *cells])
    return markdown(["training", *(f"loss after {duration:,} steps" for duration in DURATIONS)], rows)


def panel(study: Study, model: str) -> str:
    times = [DURATION * (point + 1) / POINTS for point in range(POINTS)]
    lines, areas = [], []
    for index, name in enumerate(COLOURS):
        if name not in names_of(model):
            continue
        curves = np.array([study.outcome(model, study.tuned(model, name), seed).curve for seed in SEEDS])
        lines.append((index, name, list(zip(times, curves.mean(axis=0), strict=True))))
        areas.append((index, list(zip(times, curves.min(axis=0), curves.max(axis=0), strict=True))))
    return svg.chart(
        lines,
        areas=areas,
        x_label="time, in steps of the fastest worker",
        x_text="{:,.0f}".format,
        y_text="{:g}".format,
        describe=TITLES[model],
        log=model == "gan",
        height=280,
    )


def plot(study: Study) -> str:
    """An SVG file: each model's mean and range over the seeds."""
    colours = "".join(f".c{index} {{ color: {colour} }}" for index, colour in enumerate(COLOURS.values()))
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {2 * svg.WIDTH + 10} 352">',
        f'<style>{STYLE}{colours}</style><rect width="100%" height="100%" fill="white"/>',
    ]
    for column, model in enumerate(MODELS):
        left = column * svg.WIDTH
        parts.append(f'<text class="title" x="{left + svg.LEFT}" y="18">{TITLES[model]}</text>')
        place = f'<svg x="{left}" y="20" width="{svg.WIDTH}" height="280"'
        parts.append(str(panel(study, model)).replace("<svg", place))
    for index, name in enumerate(COLOURS):
        x, y = 130 + 210 * (index % 3), 320 + 18 * (index // 3)
        parts.append(f'<path class="line c{index}" d="M{x} {y - 4}h22"/>')
        parts.append(f'<text x="{x + 28}" y="{y}">{name.replace("`", "")}</text>')
    return "\n".join([*parts, "</svg>\n"])


TABLES = (quality, staleness, chosen)
