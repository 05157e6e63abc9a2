"""The metrics and verdicts of a run's checkpoints: the body of `degan evaluate`, which loads torch."""

from __future__ import annotations

import argparse
import functools
import json
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch

import degan.settings
from degan.data.base import Source
from degan.data.shard import Shard
from degan.data.sources import load, prepare
from degan.data.splits import split
from degan.errors import UsageError
from degan.metrics import held_out
from degan.metrics.evaluate import Evaluator
from degan.metrics.evaluators import evaluator_of
from degan.metrics.metric import Metric
from degan.metrics.task_evaluator import TaskEvaluator
from degan.metrics.utility_evaluator import Conditional, UtilityEvaluator
from degan.reports import verdict_text
from degan.reports.page import write_page
from degan.reports.run_page import run_page
from degan.runtime import baseline
from degan.settings.loading import FILE
from degan.storage.artifacts import mixture
from degan.storage.artifacts.checkpoints import Checkpoints
from degan.storage.artifacts.saved import Saved, settings_of
from degan.storage.runs import verdict as verdict_file
from degan.storage.runs.folder import read_run
from degan.storage.runs.metrics import TEST_SAMPLES, as_fields, doubt, is_distance, kind_of, parse, plain
from degan.storage.runs.verdict import Verdict
from degan.training.device import pick_device


def evaluate(arguments: argparse.Namespace) -> int:
    """Measure and print what the arguments of `degan.evaluate` ask for; returns the exit code."""

    run = Path(arguments.run)
    overrides = list(arguments.set)
    if arguments.samples is not None:
        overrides.append(f"run.evaluate_samples={arguments.samples}")
    if arguments.mean and arguments.worker is not None:
        raise UsageError("--mean averages all workers; remove --worker")
    if arguments.baseline:
        return _evaluate_baselines(run, overrides, arguments)
    if arguments.mixture:
        return _evaluate_mixtures(run, degan.settings.load(run / FILE, overrides, is_start=False), arguments)
    first = Saved.load(run, arguments.worker)
    settings = degan.settings.load(run / FILE, overrides, is_start=False)
    evaluator = evaluator_of(settings, arguments.inception)
    has_utility = _check_utility(settings, first.settings)
    shard_of = _shards(settings)

    def measured(saved: Saved) -> list[Metric]:
        metrics = saved.measure(evaluator.evaluate, torch.Generator().manual_seed(arguments.seed))
        if has_utility and isinstance(evaluator, Evaluator):
            shard = None if arguments.mean else shard_of(saved.worker)
            metrics += evaluator.evaluate_utility(_conditional(saved), shard, arguments.seed)
        return metrics

    data, all_saved = None, []
    for worker in _workers(run, settings, arguments.worker):
        saved = first if worker == first.worker else Saved.load(run, worker)
        saved.check_data(settings, evaluator.sample_shape, evaluator.classes)
        # An older checkpoint does not name its data.
        if saved.data_digest is not None and data is None:
            data = prepare(settings.data)
        if data is not None and saved.data_digest not in (None, data.digest):
            print(
                f"degan.evaluate: worker {saved.worker} was trained on other data: {saved.data_summary} (digest "
                f"{saved.data_digest}); the metrics are for {data.summary()} (digest {data.digest})",
                file=sys.stderr,
            )
        if arguments.mean:
            all_saved.append(saved)
        else:
            _show(f"w{worker}", worker, saved.step, measured(saved), arguments.json)
    if arguments.mean:
        mean, distance = Saved.mean(all_saved)
        _show("mean", "mean", mean.step, [*measured(mean), Metric("distance_to_mean", distance, 0.0)], arguments.json)
    return 0


def _workers(run: Path, settings: degan.settings.Experiment, chosen: int | None) -> list[int]:
    """The chosen worker, or all that have a checkpoint in this folder."""

    if chosen is not None:
        return [chosen]
    return [w for w in range(settings.workers) if Checkpoints(run / f"w{w}" / "checkpoints", keep=1).steps()]


def _shards(settings: degan.settings.Experiment) -> Callable[[int], Shard]:
    """The function from a worker to its shard; the data is read at its first call."""

    @functools.cache
    def dealt() -> tuple[Source, Sequence[np.ndarray]]:
        source = load(settings.data, settings.image_size, "train")
        return source, split(settings.data.split, source.labels, settings.workers, settings.seed, source.people)

    def shard_of(worker: int) -> Shard:
        source, parts = dealt()
        if worker >= len(parts):
            raise UsageError(f"the settings have no worker {worker}; leave --set peers out")
        return Shard(source, parts[worker], settings.seed, worker, settings.data.batch_size)

    return shard_of


def _conditional(saved: Saved) -> Conditional:

    return Conditional.of(saved.generate, saved.latent, saved.drawn_classes)


def _check_utility(settings: degan.settings.Experiment, trained: degan.settings.Experiment) -> bool:
    """Whether the settings ask for the utility. Raises UsageError: the run or the data does not allow it."""

    if "utility" not in settings.run.metrics:
        return False
    if not trained.conditional:
        raise UsageError(
            "run.metrics: utility needs labelled samples, and this run has no conditional GAN; leave it out"
        )
    for line in held_out.check(settings, prepare(settings.data)):
        _warn(line)
    return True


def _evaluate_baselines(run: Path, overrides: list[str], arguments: argparse.Namespace) -> int:
    """Compute, write and print the verdicts of the workers whose data is here."""

    given = {"--mean": arguments.mean, "--mixture": arguments.mixture, "--inception": arguments.inception}
    if flag := next((flag for flag, value in (given | {"--seed": arguments.seed}).items() if value), None):
        raise UsageError(f"--baseline compares each worker's own model with training alone; leave {flag} out")
    trained = degan.settings.agreed(settings_of(run))
    settings = degan.settings.load(run / FILE, [*overrides, "run.baseline=true"], is_start=False)
    for key, value in degan.settings.agreed(settings).items():
        # Only a classifier is tested on `--samples` of the test part.
        if value != trained.get(key) and not (key == "run.evaluate_samples" and settings.classifier):
            raise UsageError(f"--baseline needs the settings of the training; leave {key} as it was")

    verdicts, is_writable = {}, True
    for worker, verdict in _judge(run, settings, arguments.worker):
        verdicts[worker] = verdict
        if arguments.json:
            value = verdict.overall and verdict.overall.difference
            print(json.dumps({"worker": worker, "metric": "verdict", "value": value, **msgspec.to_builtins(verdict)}))
        try:
            verdict_file.write(run / f"w{worker}", verdict)
        except OSError as error:
            is_writable = False
            _warn(f"the verdict of worker {worker} is not saved in {run}: {error.strerror or error}")

    if not arguments.json:
        print(verdict_text.for_terminal(verdict_text.by_name(verdicts, settings.seats)))
    if is_writable:
        write_page(run / "report.html", run_page(read_run(run)))
    return 0


def _judge(run: Path, settings: degan.settings.Experiment, chosen: int | None) -> Iterator[tuple[int, Verdict]]:
    """Each worker and the verdict on its newest checkpoint. Raises UsageError: none was trained on the data here."""

    first = Saved.load(run, chosen)
    workers = _workers(run, settings, chosen)
    if reason := baseline.why_not(settings, first.classes, first.sample_shape):
        yield from ((worker, Verdict(step=Saved.load(run, worker).step, why_not=reason)) for worker in workers)
        return

    data = prepare(settings.data)
    held_out.check(settings, data)
    shard_of, utility, accuracy = _shards(settings), UtilityEvaluator(settings), TaskEvaluator(settings)
    elsewhere = []
    for worker in workers:
        saved, home = first if worker == first.worker else Saved.load(run, worker), run / f"w{worker}"
        if saved.data_digest not in (None, data.digest):
            elsewhere.append(f"worker {worker} was trained on other data: {saved.data_summary}")
            continue
        saved.check_data(settings, accuracy.sample_shape, accuracy.classes)
        shard = shard_of(worker)
        shard.load_state(Checkpoints(home / "checkpoints", keep=1).values(saved.step)["data"])

        _warn(f"computing the verdict of worker {worker} at step {saved.step:,}")
        judge = baseline.Judge(settings, worker, home, saved.step, shard)
        if settings.classifier is None:
            yield worker, judge.of_generator(_conditional(saved), utility)
        else:
            yield worker, judge.of_task(saved.network, accuracy, pick_device(settings.device))

    fix = "a verdict needs the worker's own data (--set data.root=...)"
    if len(elsewhere) == len(workers):
        raise UsageError(f"{elsewhere[0]}, and here is {data.summary()}; {fix}")
    for line in elsewhere:
        _warn(f"{line}; {fix}")


def _warn(line: str) -> None:
    print(f"degan.evaluate: {line}", file=sys.stderr)


def _evaluate_mixtures(run: Path, settings: degan.settings.Experiment, arguments: argparse.Namespace) -> int:

    if arguments.mean:
        raise UsageError("--mean averages weights, and --mixture mixes samples; use one of them")
    if arguments.worker is not None or (run / mixture.FILE).exists():
        mixtures = [mixture.Mixture.load(run, arguments.worker)]
    else:
        mixtures = mixture.of_cells(run)
    evaluator = evaluator_of(settings, arguments.inception)
    has_utility = _check_utility(settings, mixtures[0].settings)

    def conditional(one: mixture.Mixture) -> Conditional:
        return Conditional(range(evaluator.classes), lambda *wanted: torch.cat(list(one.batches(*wanted))))

    for one in mixtures:
        metrics = one.measure(evaluator, torch.Generator().manual_seed(arguments.seed))
        if has_utility and isinstance(evaluator, Evaluator):
            metrics += evaluator.evaluate_utility(conditional(one), None, arguments.seed)
        name = "ensemble" if one.cell is None else f"mixture of w{one.cell}"
        _show(name, name, max(generation for *_, generation in one.origins), metrics, arguments.json)
    return 0


def _show(label: str, worker: int | str, step: int, metrics: list[Any], is_json: bool) -> None:
    """Print a line for each metric, with a remark where there are few test samples."""
    values = {metric.name: metric.value for metric in metrics}
    for metric in metrics:
        if metric.name.startswith(TEST_SAMPLES):
            continue
        remark = doubt(values, metric.name)
        line = {
            "worker": worker,
            "step": step,
            "metric": plain(metric.name),
            "value": metric.value,
            **as_fields(metric.name),
        }
        if remark:
            line["remark"] = remark
        if metric.weights_sha256:
            line["weights_sha256"] = metric.weights_sha256
        if is_json:
            print(json.dumps(line))
        else:
            sums = f"  weights sha256 {metric.weights_sha256}" if metric.weights_sha256 else ""
            by_class = metric.value if isinstance(metric.value, list) else [metric.value]
            shown = " ".join(f"{value:>10.4g}" for value in by_class)
            print(f"{label}  step {step:>6}  {_named(metric.name):<40} {shown}{sums}{remark and f'  ({remark})'}")


def _named(name: str) -> str:
    """A metric's name on disk; a distance also has its word, because `fid5000_classifier` is no FID."""
    return f"{name} ({kind_of(name).word})" if is_distance(name) and not parse(name).is_floor else plain(name)
