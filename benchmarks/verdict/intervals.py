"""How often a verdict claims a difference: where there is none, and where there is a true gain of five points.

    python -m benchmarks.verdict.intervals [--trials 400] [--patients 4 8 20 100 400]

Two models are simulated on the same test patients. A patient's images share a difficulty, and each model has its own
affinity for each patient, so the images of a patient are far from independent. A quarter of the patients is ill. The
intervals are the verdict's (`difference_intervals`). The metrics are quick versions of scikit-learn's, against which
they are checked first. The baseline is the same interval with every image taken for a patient.
"""

import argparse
import math
import sys
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
from scipy.optimize import brentq
from scipy.special import expit
from sklearn.metrics import f1_score, roc_auc_score

from benchmarks.support.table import finish
from degan.metrics import difference_intervals
from degan.metrics.rows import WholeSet

METRICS = ("accuracy", "F1", "AUROC", "Dice")
# The images of a patient: always so many, or from 1 to 100, most of them few.
IMAGES = {"1": (1, 1), "10": (10, 10), "100": (100, 100), "1 to 100": (1, 100)}
ILL, SKILL, GAIN = 0.25, 1.0, 0.05
# Twice the standard error of a share of 5% in 400 trials above it.
BAR = 0.072


class Trial(NamedTuple):
    """For each image its patient and its label, and the scores of both models, (2, n)."""

    patients: np.ndarray
    labels: np.ndarray
    scores: np.ndarray


def simulated(random: np.random.Generator, patients: int, images: tuple[int, int], skills: Sequence[float]) -> Trial:
    sizes = np.rint(np.exp(random.uniform(*np.log(images), patients))).astype(int)
    who = np.repeat(np.arange(patients), sizes)
    labels = (random.random(patients) < ILL)[who]
    common = random.normal(0, 0.6, patients)[who] + random.normal(0, 0.5, len(who))
    own = random.normal(0, 0.35, (2, patients))[:, who] + random.normal(0, 0.35, (2, len(who)))
    return Trial(who, labels, np.array(skills)[:, None] * (labels - 0.5) * 1.6 + common + own)


def f1(labels: np.ndarray, scores: np.ndarray) -> float:
    found = scores > 0
    return 2 * (found & labels).sum() / max(1, found.sum() + labels.sum())


def auroc_of(labels: np.ndarray, scores: np.ndarray) -> Callable[[np.ndarray], float]:
    """The AUROC of the images at any places, from one sort."""
    order = np.argsort(scores)
    is_ill = labels[order]

    def on(places: np.ndarray) -> float:
        times = np.bincount(places, minlength=len(labels))[order]
        ill, healthy = times * is_ill, times * ~is_ill
        pairs = ill.sum() * healthy.sum()
        return ill @ np.cumsum(healthy) / pairs if pairs else math.nan

    return on


def statistic(metric: str, labels: np.ndarray, scores: np.ndarray) -> np.ndarray | WholeSet:
    """The values of the images, or the function of all."""
    if metric == "accuracy":
        return ((scores > 0) == labels).astype(float)
    if metric == "Dice":
        return expit(2 * scores * (2 * labels - 1))
    on = auroc_of(labels, scores) if metric == "AUROC" else lambda places: f1(labels[places], scores[places])
    return WholeSet(on(np.arange(len(labels))), on)


def value_of(one: np.ndarray | WholeSet) -> float:
    return one.value if isinstance(one, WholeSet) else float(one.mean())


def outcome(metric: str, trial: Trial, by_patient: bool = True) -> int:
    """1 for a gain, -1 for a loss, 0 where it is unclear or the metric is undefined."""
    alone, together = (statistic(metric, trial.labels, scores) for scores in trial.scores)
    patients = trial.patients if by_patient else np.arange(len(trial.patients))
    if math.isnan(value_of(alone)):
        return 0
    if isinstance(alone, WholeSet) and isinstance(together, WholeSet):
        interval = difference_intervals.bootstrap_difference_interval(alone, together, patients)
    else:
        interval = difference_intervals.mean_difference_interval(alone[None], together[None], patients)
    assert interval.low < interval.high
    return int(interval.low > 0) - int(interval.high < 0)


def better_skill(metric: str) -> float:
    """The skill with which a metric is `GAIN` higher in the population."""

    def excess(skill: float) -> float:
        trial = simulated(np.random.default_rng(0), 200_000, (1, 1), (SKILL, skill))
        alone, together = (value_of(statistic(metric, trial.labels, scores)) for scores in trial.scores)
        return together - alone - GAIN

    return float(brentq(excess, SKILL, 3.0, xtol=1e-3))


def claims(metric: str, patients: int, images: str, skill: float, trials: int, by_patient: bool = True) -> np.ndarray:
    """The outcomes of so many trials, in which the second model has this skill."""
    random = np.random.default_rng([patients, *IMAGES[images]])
    found = (simulated(random, patients, IMAGES[images], (SKILL, skill)) for _ in range(trials))
    return np.array([outcome(metric, trial, by_patient) for trial in found])


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--trials", type=int, default=400)
    parser.add_argument("--patients", type=int, nargs="+", default=[4, 8, 20, 100, 400])
    parser.add_argument("--images", nargs="+", choices=IMAGES, default=["1", "1 to 100"])
    words = parser.parse_args(argv)

    trial = simulated(np.random.default_rng(0), 50, (1, 100), (1, 1))
    labels, scores = trial.labels, trial.scores[0]
    assert math.isclose(value_of(statistic("F1", labels, scores)), f1_score(labels, scores > 0))
    assert math.isclose(value_of(statistic("AUROC", labels, scores)), roc_auc_score(labels, scores))

    skills, worst = {metric: better_skill(metric) for metric in METRICS}, 0.0
    print(f"In %: false claims / true gains that are found; {words.trials} trials, and a quarter as many with a gain")
    print("| patients | images each | " + " | ".join(METRICS) + " | accuracy by image |\n" + "| --- " * 7 + "|")
    for patients in words.patients:
        for images in words.images:
            cells = []
            for metric in METRICS:
                false = np.mean(claims(metric, patients, images, SKILL, words.trials) != 0)
                found = np.mean(claims(metric, patients, images, skills[metric], words.trials // 4) == 1)
                cells.append(f"{100 * false:.1f} / {100 * found:.0f}")
                worst = max(worst, false)
            naive = np.mean(claims("accuracy", patients, images, SKILL, words.trials, by_patient=False) != 0)
            print(f"| {patients} | {images} | {' | '.join(cells)} | {100 * naive:.1f} |", flush=True)
    return finish("verdict.intervals", [("the largest share of false claims", float(worst), BAR, worst <= BAR)], {})


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
