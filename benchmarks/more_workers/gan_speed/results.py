"""The table and the plot of the stored races."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks.support.table import markdown

FILE = Path(__file__).parents[1] / "results" / "gan-speed.jsonl"
DISTANCE, RECALL, COPIES = (f"{name}_dinov2_fast" for name in ("fd", "recall", "copies"))

Row = dict[str, Any]


class Series(NamedTuple):
    contestant: str
    link: str = "home"
    style: str = ""


SERIES = {
    "one worker": Series("alone", style="ks-"),
    "four workers, home link": Series("four", style="C0o-"),
    "DDP, home link": Series("ddp_home", style="C3v"),
    "DDP, near link": Series("ddp_near", "near", "C2^"),
}
VARIANTS = {
    "one worker": Series("alone_short"),
    "one worker, Adam, with `model.lean`": Series("lean"),
    "one worker, Adam, without `model.lean`": Series("plain"),
    "four workers, half as long again": Series("four_longer"),
    "two workers": Series("two"),
    "eight workers": Series("eight"),
    "four, raw gradients and Adam, near link": Series("adam", "near"),
    "four, two classes each": Series("two_classes"),
    "four unequal, in every step": Series("unequal_waiting"),
    "four unequal, by the clock": Series("unequal"),
    "four slightly unequal, by the clock": Series("slightly_unequal"),
    "four, passes of 10 steps": Series("passes_of_10"),
    "four, passes of 25 steps": Series("passes_of_25"),
}


def read(file: Path = FILE) -> list[Row]:
    return [json.loads(line) for line in file.read_text(encoding="utf-8").splitlines()]


def _curves(rows: list[Row], data: str, series: Series) -> list[list[Row]]:
    """The points of each seed."""
    return [row["points"] for row in rows if (row["data"], row["name"]) == (data, series.contestant)]


def table(rows: list[Row], all_series: dict[str, Series]) -> str:
    """The distance of each seed, and the means of the other columns."""
    columns = "images", "training", "seconds", "distance", "recall", "utility", "most copies"
    lines = []
    for data in sorted({row["data"] for row in rows}):
        for title, series in all_series.items():
            if ends := [points[-1] for points in _curves(rows, data, series)]:
                seconds = np.mean([end["seconds"][series.link] for end in ends])
                distances = ", ".join(f"{end[DISTANCE]:.0f}" for end in ends)
                means = [f"{np.mean([end[name] for end in ends]):.2f}" for name in (RECALL, "utility")]
                copies = max(end[COPIES] for end in ends)
                lines.append([data.replace("-", " "), title, f"{seconds:.0f}", distances, *means, f"{copies:.1%}"])
    return markdown([dict(zip(columns, line, strict=True)) for line in lines])


def plot(rows: list[Row], file: Path) -> None:
    """A panel for each set of images. A line joins the means, and each seed has a small mark."""
    from matplotlib.figure import Figure

    names = sorted({row["data"] for row in rows})
    figure = Figure(figsize=(3.8 * len(names), 3.8), layout="constrained")
    for axes, data in zip(figure.subplots(1, len(names), squeeze=False)[0], names, strict=True):
        for title, series in SERIES.items():
            if curves := _curves(rows, data, series):
                seconds = np.array([[point["seconds"][series.link] for point in points] for points in curves])
                distances = np.array([[point[DISTANCE] for point in points] for points in curves])
                (line,) = axes.plot(seconds.mean(axis=0), distances.mean(axis=0), series.style, label=title)
                axes.plot(seconds.ravel(), distances.ravel(), ".", color=line.get_color(), markersize=4, alpha=0.5)
        axes.margins(y=0.2)
        axes.set(title=data.replace("-", " "), xlabel="simulated seconds", ylabel="DINOv2 distance", xlim=0, ylim=0)
        axes.grid(alpha=0.3)
    figure.legend(
        *figure.axes[0].get_legend_handles_labels(), loc="outside lower center", ncols=len(SERIES), fontsize=8
    )
    figure.savefig(file, dpi=100)
