"""Draws the results of `quality.py`: the Frechet distance over the bytes, a panel for each task.

    python -m benchmarks.partial_exchange.quality_plot benchmarks/partial_exchange/results/quality.jsonl
    benchmarks/partial_exchange/results/quality.png

A point is the median of a setting's seeds, with their range; its height is the distance as a multiple of that of the
synchronous full exchange. Of the settings of a kind that send the same, the best is shown. A setting without bytes is
a dashed line.
"""

import argparse
import json
import statistics
import sys
from pathlib import Path

import matplotlib

matplotlib.use("Agg")
from matplotlib import pyplot

from benchmarks.partial_exchange.quality import SYNCHRONOUS, TASKS, worst

# Higher points are left out: they are as bad as no exchange.
HIGHEST = 3.5
FULL = SYNCHRONOUS.label
LOCAL, ONE, LARGE = "local", "all data on one worker, batch 32", "all data on one worker, batch 128"
# The colour and the mark of each kind.
STYLES = {
    "gradients of low rank": ("C0", "o"),
    "parameters: raw, float16, int8": ("C1", "s"),
    "parameters: topk, sign": ("C2", "D"),
    "gradients, replicas alike: float16, int8, sign": ("C4", "^"),
    "gradients in parts (Ako, DEGAN)": ("C3", "v"),
    FULL: ("black", "*"),
    LOCAL: ("C5", ""),
    ONE: ("C7", ""),
    LARGE: ("C8", ""),
}


def kind_of(setting: str) -> str | None:
    """The kind of a setting; None for one of a rule that is no more."""
    rule, *rest = setting.split()
    if setting in STYLES:
        return setting
    if rule == "parameters":
        return f"parameters: {'topk, sign' if rest[0] in ('topk', 'sign') else 'raw, float16, int8'}"
    if rest[0] == "alike":
        is_low = rest[1].startswith("rank")
        return "gradients of low rank" if is_low else "gradients, replicas alike: float16, int8, sign"
    return "gradients in parts (Ako, DEGAN)" if rest[0] in ("mean", "sum") else None


def panel(axes, runs: list[dict]) -> None:
    """Draw the runs of one task."""
    by_setting: dict[str, list[dict]] = {}
    for run in runs:
        by_setting.setdefault(run["setting"], []).append(run)
    reference = statistics.median(map(worst, by_setting[FULL]))
    full_bytes = statistics.median(run["bytes_per_step"] for run in by_setting[FULL])
    lines: dict[str, dict[float, tuple[float, float, float]]] = {}
    for setting, some in by_setting.items():
        values = [worst(run) / reference for run in some]
        share = float(f"{statistics.median(run['bytes_per_step'] for run in some) / full_bytes:.2g}")
        found = statistics.median(values), min(values), max(values)
        if (kind := kind_of(setting)) and found[0] <= HIGHEST:
            points = lines.setdefault(kind, {})
            points[share] = min(found, points.get(share, found))
    for name, points in lines.items():
        colour, mark = STYLES[name]
        shares, (middles, lows, highs) = sorted(points), zip(*(points[share] for share in sorted(points)), strict=True)
        if not shares[0]:
            axes.axhline(middles[0], color=colour, linestyle="--", linewidth=1.2, label=name)
            continue
        spans = [
            [middle - low for middle, low in zip(middles, lows, strict=True)],
            [high - middle for middle, high in zip(middles, highs, strict=True)],
        ]
        axes.errorbar(shares, middles, spans, color=colour, marker=mark, markersize=6, linewidth=1.2, label=name)
    axes.axhline(1.0, color="grey", linewidth=0.5)
    axes.set(xscale="log", xlim=(1 / 400, 1.3), yscale="log", ylim=(0.75, HIGHEST))
    axes.set_yticks([1, 1.25, 1.5, 2, 3], ["1", "1.25", "1.5", "2", "3"])
    axes.minorticks_off()
    axes.set_xticks([1, 1 / 4, 1 / 16, 1 / 64, 1 / 256], ["1", "1/4", "1/16", "1/64", "1/256"])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("results", type=Path)
    parser.add_argument("picture", type=Path, help="its name says the format")
    words = parser.parse_args()
    runs = [json.loads(line) for line in words.results.read_text(encoding="utf-8").splitlines()]
    shown = {name: [run for run in runs if run["model"] == ",".join(task.words)] for name, task in TASKS.items()}
    shown = {name: some for name, some in shown.items() if any(run["setting"] == FULL for run in some)}
    figure, all_axes = pyplot.subplots(1, len(shown), figsize=(4.6 * len(shown), 5), sharey=True, squeeze=False)
    for axes, (name, some) in zip(all_axes[0], shown.items(), strict=True):
        panel(axes, some)
        axes.set_title(TASKS[name].title, fontsize=10)
        axes.set_xlabel("bytes a step, of the full vector")
    all_axes[0][0].set_ylabel("Frechet distance, of synchronous")
    found = {label: line for axes in all_axes[0] for line, label in zip(*axes.get_legend_handles_labels(), strict=True)}
    figure.legend(found.values(), found.keys(), loc="lower center", ncols=3, fontsize=8, frameon=False)
    figure.tight_layout(rect=(0, 0.03 + 0.03 * -(-len(found) // 3), 1, 1))
    figure.savefig(words.picture, dpi=110)
    return 0


if __name__ == "__main__":
    sys.exit(main())
