"""The table and the plot of the stored races."""

import json
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks.support.table import markdown
from degan.planning.length import START_S

FILE = Path(__file__).parents[1] / "results" / "gan-speed.jsonl"
# The workers of a run also agree on its last step. They wait at most so long for that.
POLLS_S = 2.0
# Whether a higher value is better.
SIGNS = {"fd": -1, "recall": 1}

Row = dict[str, Any]


class Series(NamedTuple):
    """`extra_s` is the time that a real run takes beside the simulated steps."""

    title: str
    style: str
    extra_s: float


SERIES = {
    "one": Series("one worker", "ks-", START_S),
    "two": Series("two workers", "C9o-", START_S + POLLS_S),
    "four": Series("four workers", "C0o-", START_S + POLLS_S),
    "eight": Series("eight workers", "C4o-", START_S + POLLS_S),
    "ddp_home": Series("DDP on four, home link", "C3v--", START_S),
    "ddp_near": Series("DDP on four, near link", "C2^--", START_S),
}


class Curve(NamedTuple):
    """A metric over time; both arrays are (points,)."""

    minutes: np.ndarray
    values: np.ndarray

    def reaches(self, level: float) -> float | None:
        """When the values first reach a level, interpolated. None if they never do."""
        (reached,) = np.nonzero(self.values >= level)
        if not len(reached):
            return None
        around = slice(max(0, reached[0] - 1), reached[0] + 1)
        return float(np.interp(level, self.values[around], self.minutes[around]))


def read(file: Path = FILE) -> list[Row]:
    return [json.loads(line) for line in file.read_text(encoding="utf-8").splitlines()]


def _column(rows: list[Row], data: str, name: str, key: str) -> np.ndarray:
    """A contestant's values (seeds, points)."""
    runs = [row["points"] for row in rows if (row["data"], row["name"]) == (data, name)]
    return np.array([[point.get(key, np.nan) for point in points] for points in runs])


def _minutes(rows: list[Row], data: str, name: str) -> np.ndarray:
    return (_column(rows, data, name, "seconds") + SERIES[name].extra_s) / 60


def _rising_curve(rows: list[Row], data: str, name: str, metric: str) -> Curve:
    """The mean of the seeds, with the sign that makes higher values better."""
    return Curve(
        _minutes(rows, data, name).mean(axis=0), SIGNS[metric] * _column(rows, data, name, metric).mean(axis=0)
    )


def speed_up(lone: Curve, other: Curve) -> str:
    """The range over the lone worker's measurements that improve on its earlier ones, and how many are reached."""
    levels = np.unique(np.maximum.accumulate(lone.values))
    times = [(lone.reaches(level), other.reaches(level)) for level in levels]
    ratios = [alone / together for alone, together in times if alone and together]
    if not ratios:
        return f"none of {len(levels)}"
    return f"{min(ratios):.1f} to {max(ratios):.1f} ({len(ratios)} of {len(levels)})"


def _line(rows: list[Row], data: str, name: str) -> dict[str, str]:
    def final(key: str) -> np.ndarray:
        return _column(rows, data, name, key)[:, -1]

    def faster(metric: str) -> str:
        if name == "one" or not _column(rows, data, "one", metric).size:
            return ""
        return speed_up(_rising_curve(rows, data, "one", metric), _rising_curve(rows, data, name, metric))

    return {
        "images": data.replace("-", " "),
        "training": SERIES[name].title,
        "minutes": f"{_minutes(rows, data, name)[:, -1].mean():.1f}",
        "distance": ", ".join(f"{value:.0f}" for value in final("fd")),
        "recall": ", ".join(f"{value:.2f}" for value in final("recall")),
        "utility": f"{final('utility').mean():.2f}",
        "speed-up in distance": faster("fd"),
        "speed-up in recall": faster("recall"),
    }


def _contestants(rows: list[Row], data: str) -> list[str]:
    return [name for name in SERIES if _column(rows, data, name, "fd").size]


def table(rows: list[Row]) -> str:
    """The final distance and recall of each seed, and the means of the other columns."""
    all_data = sorted({row["data"] for row in rows})
    return markdown([_line(rows, data, name) for data in all_data for name in _contestants(rows, data)])


def plot(rows: list[Row], file: Path) -> None:
    """A column for each set of images. A line joins the means, and each seed has a small mark."""
    from matplotlib.figure import Figure
    from matplotlib.ticker import LogLocator, NullFormatter, ScalarFormatter

    all_data = sorted({row["data"] for row in rows})
    figure = Figure(figsize=(5 * len(all_data), 7), layout="constrained")
    panels = figure.subplots(2, len(all_data), squeeze=False, sharex=True)
    lines = {}
    for data, (distance, recall) in zip(all_data, panels.T, strict=True):
        for name in _contestants(rows, data):
            minutes = _minutes(rows, data, name)
            for axes, metric in ((distance, "fd"), (recall, "recall")):
                values = _column(rows, data, name, metric)
                (line,) = axes.plot(minutes.mean(axis=0), values.mean(axis=0), SERIES[name].style, markersize=4)
                axes.plot(minutes.ravel(), values.ravel(), ".", color=line.get_color(), markersize=3, alpha=0.4)
                axes.grid(True, which="both", alpha=0.2)
            lines[SERIES[name].title] = line

        distance.set(title=data.replace("-", " "), ylabel="DINOv2 distance", xscale="log", yscale="log")
        distance.yaxis.set_major_formatter(ScalarFormatter())
        distance.yaxis.set_minor_locator(LogLocator(subs=(1.5, 2, 3, 5, 7)))
        distance.yaxis.set_minor_formatter(ScalarFormatter())
        recall.set(xlabel="simulated minutes", ylabel="recall", ylim=0)
        recall.set_xticks([1, 2, 5, 10, 20], ["1", "2", "5", "10", "20"])
        recall.xaxis.set_minor_formatter(NullFormatter())
    figure.legend(lines.values(), lines.keys(), loc="outside lower center", ncols=3, fontsize=9)
    figure.savefig(file, dpi=100)
