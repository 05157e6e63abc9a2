"""The metrics and verdicts of a run's checkpoints: the part of `degan evaluate` that loads torch."""

import argparse
import contextlib
import functools
import json
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch

import degan.settings
from degan import assemble
from degan.cli import evaluated_data
from degan.data.base import Source
from degan.data.data_set import reading_once
from degan.data.dataset_summary import UNDECLARED, DatasetSummary
from degan.data.shard import Shard
from degan.data.sharding import split
from degan.datasets import dataset, load, prepare
from degan.errors import UsageError
from degan.features.cellular import mixture_files
from degan.features.verdict import baseline, driver, model_advice, verdict_text
from degan.features.verdict import records as verdict_file
from degan.features.verdict.records import Verdict
from degan.metrics import full_fid, held_out
from degan.metrics.evaluate import Evaluator
from degan.metrics.evaluators import create_evaluator
from degan.metrics.inception import InceptionFeatures
from degan.metrics.metric import Metric
from degan.metrics.rows import Cases
from degan.metrics.task_evaluator import TaskEvaluator
from degan.metrics.utility_evaluator import Conditional, UtilityEvaluator
from degan.reports.page import write_page
from degan.reports.pages.run_page import run_page
from degan.reports.text import many
from degan.settings.loading import FILE
from degan.storage.artifacts import model_file
from degan.storage.artifacts.checkpoints import Checkpoints
from degan.storage.artifacts.rebuilding import STUDENT, load_settings
from degan.storage.runs import likeness
from degan.storage.runs.facts import utility_basis
from degan.storage.runs.folder import DATA, read_run, worker_folders
from degan.storage.runs.lines import read_object
from degan.storage.runs.metrics import (
    COPIES,
    LIKENESS,
    TEST_SAMPLES,
    as_fields,
    doubt,
    is_distance,
    kind_of,
    parse,
    plain,
)
from degan.storage.runs.model_names import Name
from degan.trained.saved import Saved
from degan.trained.synthetic.drawing import StoredGenerator
from degan.training.device.choice import pick_for_command
from degan.utils.option_checks import DefaultInt, no_effect


@reading_once()
def evaluate(arguments: argparse.Namespace) -> int:
    """Measure and print what the arguments of `degan evaluate` ask for; returns the exit code."""

    run = Path(arguments.run)
    overrides = list(arguments.set)
    if arguments.samples is not None:
        overrides.append(f"run.evaluate_samples={arguments.samples}")
    if arguments.mean and arguments.worker is not None:
        raise UsageError("--mean averages all workers; remove --worker")
    if arguments.baseline and (arguments.part or arguments.model):
        raise UsageError("--baseline compares the final models on the test part; leave --part, --model and --best out")
    if arguments.full_fid:
        return _evaluate_full_fid(run, overrides, arguments)
    if model_file.is_model_file(run):
        return _evaluate_export(run, overrides, arguments)
    if arguments.baseline:
        return _evaluate_baselines(run, overrides, arguments)
    if Saved.stored_name(run, arguments.model) == "mixture":
        return _evaluate_mixtures(run, degan.settings.load(run / FILE, overrides, is_start=False), arguments)
    workers = _select_workers(run, load_settings(run), arguments.worker, arguments.model)
    first = Saved.load(run, next(iter(workers), None), arguments.model)
    settings = degan.settings.load(run / FILE, overrides, is_start=False)
    if arguments.part == "valid" and settings.classifier is None:
        raise UsageError("--part valid applies only to classifiers and custom models; leave it out")
    _check_seed(settings, arguments.seed)

    setups: dict[tuple[str | None, str], _EvaluationSetup] = {}
    all_saved = []
    for worker in workers:
        saved = first if worker == first.worker else Saved.load(run, worker, arguments.model)
        site_settings = settings.at_site(worker)
        # Workers with their own data may have trained with different scalings and classes.
        is_shared = arguments.mean or settings.splits_one_dataset
        key = site_settings.data.folder, "" if is_shared else repr((saved.description.preprocessing, saved.class_names))
        if is_new := key not in setups:
            setups[key] = _EvaluationSetup(run, site_settings, saved, arguments)
        setup = setups[key]
        setup.check(saved)
        if is_new:
            setup.announce()
        if arguments.mean:
            all_saved.append(saved)
        else:
            _print_metrics(f"w{worker}", worker, saved.step, setup.measure(saved), arguments.json, setup.is_test)
    for (root, _), setup in setups.items() if arguments.mean else ():
        mean, distance = Saved.mean(all_saved)
        label = f"mean at {root}" if len(setups) > 1 else "mean"
        metrics = [*setup.measure(mean), Metric("distance_to_mean", distance, 0.0)]
        _print_metrics(label, label, mean.step, metrics, arguments.json, setup.is_test)
    return 0


def _check_seed(settings: degan.settings.Experiment, seed: int) -> None:
    if settings.classifier is not None and not isinstance(seed, DefaultInt):
        raise no_effect("--seed", "only a generator draws latents")


def _evaluate_export(file: Path, overrides: list[str], arguments: argparse.Namespace) -> int:
    """Evaluate an exported file. It has no data location, so `--set` must provide one."""
    if arguments.baseline or arguments.mean:
        raise UsageError(f"--baseline and --mean need the workers of a run; name its folder, not {file}")
    saved = Saved.load(file, arguments.worker, arguments.model)
    settings = _export_settings(file, saved, overrides)
    if arguments.part == "valid" or "utility" in settings.run.metrics:
        raise UsageError(f"--part valid and the utility need the run's data split; name its folder, not {file}")
    _check_seed(settings, arguments.seed)

    setup = _EvaluationSetup(file, settings, saved, arguments)
    setup.check(saved)
    setup.announce()
    _print_metrics(file.name, saved.worker, saved.step, setup.measure(saved), arguments.json, setup.is_test)
    return 0


def _export_settings(file: Path, saved: Saved, overrides: list[str]) -> degan.settings.Experiment:
    """The settings in an export, with the overrides. Raises UsageError if they locate no data."""
    with tempfile.TemporaryDirectory() as folder:
        (stored := Path(folder, FILE)).write_text(degan.settings.dump(saved.settings), encoding="utf-8")
        settings = degan.settings.load(stored, overrides, is_start=False)
    if settings.data.name == "folder" and settings.data.folder is None:
        raise UsageError(f"{file} names no data; add --set data.root=DIR")
    return settings


def _evaluate_full_fid(run: Path, overrides: list[str], arguments: argparse.Namespace) -> int:
    """Measure one generator against the whole training set; a conditional one draws the labels of that set."""
    saved = Saved.load(run, arguments.worker, arguments.model)
    if run.is_dir():
        settings = degan.settings.load(run / FILE, overrides, is_start=False).at_site(saved.worker)
    else:
        settings = _export_settings(run, saved, overrides)
    device = _select_device(settings, arguments)
    sampler = StoredGenerator.of(saved, run, str(device))
    if len(saved.sample_shape) != 3 or saved.sample_shape[0] not in (1, 3):
        raise UsageError(f"--full-fid needs grey or colour images, not samples of {saved.sample_shape}; leave it out")
    network = InceptionFeatures(arguments.inception, device)

    settings, _, notes, _ = evaluated_data.choose(run, settings, saved, "test", overrides)
    train = load(settings.data, settings.image_size, "train")
    saved.check_data(settings, train.sample_shape, len(train.classes))
    if len(train) < 2 or len(sampler.classes) not in (0, len(train.classes)):
        found = f"{many(len(train), 'training image')} in {len(train.classes):,} classes"
        raise UsageError(f"--full-fid: {found} do not fit the generator; give its data by --set data.root=DIR")
    if saved.data_digest is not None and saved.data_digest != (data := prepare(settings.data)).digest:
        notes += (f"worker {saved.worker} was trained on other data than {data.summary()}",)
    for note in notes:
        _warn(note)

    labels = np.random.default_rng(arguments.seed).permutation(train.labels).tolist() if sampler.classes else [0]
    is_count_given = any(one.startswith("run.evaluate_samples=") for one in overrides)
    count = (is_count_given and settings.run.evaluate_samples) or full_fid.SAMPLES
    _warn(f"comparing {count:,} samples {sampler.origin} with {len(train):,} training images")
    samples = (batch.samples for batch in sampler.batches(count, arguments.seed, labels))
    metric = full_fid.measure(network, samples, train, settings.run.evaluate_batch_size or full_fid.BATCH_SIZE)
    _print_metrics(f"w{saved.worker}" if run.is_dir() else run.name, saved.worker, saved.step, [metric], arguments.json)
    return 0


class _EvaluationSetup:
    """The data under one `data.root`, and its evaluator. Raises UsageError if the data cannot be used."""

    def __init__(self, run: Path, settings: degan.settings.Experiment, saved: Saved, arguments: argparse.Namespace):
        settings, is_unseen, notes, self.is_test = evaluated_data.choose(
            run, settings, saved, arguments.part, arguments.set
        )
        if settings.data.is_external and settings.classifier is not None and arguments.samples is None:
            settings = msgspec.structs.replace(
                settings, run=msgspec.structs.replace(settings.run, evaluate_samples=None)
            )
        self.settings, self._arguments = settings, arguments
        self._device = _select_device(settings, arguments)
        self._evaluator = create_evaluator(dataset, settings, arguments.inception, self._device)
        self._has_utility = _check_utility(settings, saved.settings)
        self._shard_of = _shard_loader(settings)
        self._cases = (
            self._select_cases(self._evaluator, is_unseen) if isinstance(self._evaluator, TaskEvaluator) else None
        )
        self._notes = list(notes)

    def announce(self) -> None:
        """Print which data is evaluated."""
        settings, arguments = self.settings, self._arguments
        for note in dict.fromkeys(self._notes):
            _warn(note)

        if not self.is_test:
            line = (
                "this is no test: the model may have trained on these samples, and no list of all its samples is here"
            )
            print(line, file=sys.stderr if arguments.json else sys.stdout)
        if settings.data.is_external:
            cases = self._cases or Cases(source := load(settings.data, 4, "train"), np.arange(len(source)))
            line = f"measured on {_format_counts(cases)}: all parts of {settings.data.folder or 'your dataset'}"
            print(line, file=sys.stderr if arguments.json else sys.stdout)
        elif self._cases is not None and not arguments.json:
            where = f" of {settings.data.folder}" if settings.data.site_roots else ""
            part = arguments.part or ("test" if self.is_test else "held-out")
            _warn(f"measured on {_format_counts(self._cases)}: the {part} part{where}")

    def _select_cases(self, evaluator: TaskEvaluator, is_unseen: np.ndarray | None) -> Cases | None:
        cases = evaluator.valid if self._arguments.part == "valid" else evaluator.test
        if cases is None or (not len(cases) and not self.settings.data.site_roots):
            where = self.settings.data.folder or self.settings.data.name
            raise UsageError(
                f"{where} has no {self._arguments.part or 'test'} part; add --set data.root=DIR for other data"
            )
        return (
            cases
            if is_unseen is None or is_unseen.all()
            else Cases(cases.source, cases.numbers[is_unseen[cases.numbers]])
        )

    @functools.cached_property
    def _data(self) -> DatasetSummary:
        return prepare(self.settings.data)

    def check(self, saved: Saved) -> None:
        """Refuse a model that does not fit the data, and warn if it was trained on other data."""
        names = () if self._cases is None else self._cases.source.class_names
        names = self._data.classes if self._has_utility else names
        self._notes += filter(None, [evaluated_data.check_unnamed_classes(self.settings, saved, names)])
        saved.check_data(self.settings, self._evaluator.sample_shape, self._evaluator.classes)
        if saved.class_names and names and names != saved.class_names:
            raise UsageError(
                f"worker {saved.worker}'s classes are {', '.join(saved.class_names)}, and the data's are "
                f"{', '.join(names)}; number the labels as in the training"
            )
        # An older checkpoint does not identify its data.
        if not self.settings.data.is_external and saved.data_digest not in (None, self._digest(saved)):
            _warn(
                f"worker {saved.worker} was trained on other data: {saved.data_summary} (digest {saved.data_digest}); "
                f"the metrics are for {self._data.summary()} (digest {self._data.digest})"
            )
            if UNDECLARED in self._data.left_out:
                count, example = self._data.left_out[UNDECLARED]
                _warn(f"left out: {many(count, 'sample')} of classes that the model does not know ({example})")

    def _digest(self, saved: Saved) -> str | None:
        return None if saved.data_digest is None else self._data.digest

    def measure(self, saved: Saved) -> list[Metric]:
        evaluator, arguments, is_external = self._evaluator, self._arguments, self.settings.data.is_external
        saved.move_to(self._device)
        if isinstance(evaluator, TaskEvaluator):
            return evaluator.evaluate(saved.network, self._cases)
        metrics = saved.measure(evaluator.evaluate, torch.Generator().manual_seed(arguments.seed))
        if self._has_utility:
            shard = None if arguments.mean or is_external else self._shard_of(saved.worker)
            metrics += evaluator.evaluate_utility(_conditional(saved), shard, arguments.seed)
        return [one for one in metrics if not (is_external and _needs_parts(one.name))]


def _needs_parts(name: str) -> bool:
    """Whether a metric compares training images with held-out ones; external data has no such parts."""
    return kind_of(name) == COPIES or (parse(name).is_floor and kind_of(name) not in LIKENESS)


def _select_device(settings: degan.settings.Experiment, arguments: argparse.Namespace) -> torch.device:
    """Select the device; `--set device=` counts like `--device`. Raises UsageError if the device is not available."""
    is_set = any(one.startswith("device=") for one in arguments.set)
    return pick_for_command(arguments.device or (settings.device if is_set else None), settings.device)


def _format_counts(cases: Cases) -> str:
    counts = cases.counts
    return f"{many(counts['cases'], 'case')} of {many(counts['patients'], 'patient')}"


def _select_workers(
    run: Path, settings: degan.settings.Experiment, chosen: int | None, model: Name | None = None
) -> list[int]:
    """The chosen worker, or all that have a checkpoint in this folder; only some may have a student."""

    if chosen is not None:
        return [chosen]
    available = [w for w in range(settings.places) if Checkpoints(run / f"w{w}" / "checkpoints", keep=1).steps()]
    is_student = Saved.stored_name(run, model) == "student"
    return [worker for worker in available if not is_student or (run / f"w{worker}" / STUDENT).is_file()]


def _shard_loader(settings: degan.settings.Experiment) -> Callable[[int], Shard]:
    """A function that returns a worker's shard; it reads the data on its first call."""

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
    """Whether the settings ask for the utility. Raises UsageError if the run or the data does not allow it."""

    if "utility" not in settings.run.metrics:
        return False
    if not trained.conditional:
        raise UsageError(
            "run.metrics: utility needs labelled samples, and this run has no conditional GAN; leave it out"
        )
    for line in [] if settings.data.is_external else held_out.check(settings, prepare(settings.data)):
        _warn(line)
    return True


def _evaluate_baselines(run: Path, overrides: list[str], arguments: argparse.Namespace) -> int:
    """Compute, write and print the verdicts of the workers whose data is on this machine."""

    flags = {"--mean": arguments.mean, "--inception": arguments.inception}
    if flag := next((flag for flag, value in (flags | {"--seed": arguments.seed}).items() if value), None):
        raise UsageError(f"--baseline compares each worker's own model with training alone; leave {flag} out")
    trained = degan.settings.agreed(load_settings(run))
    settings = degan.settings.load(run / FILE, [*overrides, "run.baseline=true"], is_start=False)
    current = degan.settings.agreed(settings)
    for key in current | trained:
        # `--samples` may differ only for a classifier, for which it limits the number of test samples.
        if current.get(key) != trained.get(key) and not (key == "run.evaluate_samples" and settings.classifier):
            raise UsageError(f"--baseline needs the settings of the training; leave {key} as it was")

    verdicts, is_writable = {}, True
    for worker, verdict in _compute_verdicts(run, settings, arguments.worker, _select_device(settings, arguments)):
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
        print(model_advice.for_terminal(verdict_text.by_name(verdicts, settings.seats)))
    if is_writable:
        write_page(run / "report.html", run_page(read_run(run)))
    return 0


def _compute_verdicts(
    run: Path, settings: degan.settings.Experiment, chosen: int | None, device: torch.device
) -> Iterator[tuple[int, Verdict]]:
    """Yield each worker with the verdict on its newest checkpoint. Raises UsageError if none trained on this data."""

    first = Saved.load(run, chosen)
    workers = [one for one in _select_workers(run, settings, chosen) if not settings.at_site(one).data.is_test_only]
    if not workers:
        raise UsageError(f"--baseline: needs a worker that has trained, but those in {run} only test; leave it out")
    if reason := driver.why_not(settings, first.classes, first.sample_shape):
        yield from ((worker, Verdict(step=Saved.load(run, worker).step, why_not=reason)) for worker in workers)
        return

    data_mismatches, is_read = [], False
    for worker in workers:
        if not is_read or settings.data.site_roots:
            settings, is_read = settings.at_site(worker), True
            data = prepare(settings.data)
            held_out.check(settings, data)
            shard_of = _shard_loader(settings)
            utility_evaluator = UtilityEvaluator(dataset, settings, device=device)
            task_evaluator = TaskEvaluator(dataset, settings)
        saved, worker_folder = first if worker == first.worker else Saved.load(run, worker), run / f"w{worker}"
        if saved.data_digest not in (None, data.digest):
            data_mismatches.append(f"worker {worker} was trained on other data: {saved.data_summary}")
            continue
        saved.check_data(settings, task_evaluator.sample_shape, task_evaluator.classes)
        shard = shard_of(worker)
        shard.load_state(Checkpoints(worker_folder / "checkpoints", keep=1).values(saved.step)["data"])
        if held_out.has_identical_shards(settings) and _workers_share_data(run):
            yield worker, Verdict(step=saved.step, why_not=held_out.SAME_DATA_WARNING)
            continue

        _warn(f"computing the verdict of worker {worker} at step {saved.step:,}")
        saved.move_to(device)
        shared = settings, worker, worker_folder, saved.step, shard, lambda done: None
        subject = (
            baseline.ConditionalGan(*shared, _conditional(saved), utility_evaluator)
            if settings.classifier is None
            else baseline.Task(*shared, saved.network, task_evaluator, device, assemble.batches_a_step)
        )
        yield worker, driver.compute(settings, saved.step, contextlib.nullcontext(subject))

    fix = "a verdict needs the worker's own data (--set data.root=...)"
    if len(data_mismatches) == len(workers):
        raise UsageError(f"{data_mismatches[0]}, and here is {data.summary()}; {fix}")
    for line in data_mismatches:
        _warn(f"{line}; {fix}")


def _workers_share_data(run: Path) -> bool:
    """Whether this folder has several workers, and all read the same data, with their Redis servers on one host."""
    settings = load_settings(run)
    records = [read_object(worker_folder / DATA) for worker_folder in worker_folders(run).values()]
    is_local = settings.local_rank(settings.workers - 1) == settings.workers - 1 and not settings.seats
    return is_local and len(records) > 1 and len({(one.get("root"), one.get("digest")) for one in records}) == 1


def _warn(line: str) -> None:
    print(f"degan evaluate: {line}", file=sys.stderr)


def _evaluate_mixtures(run: Path, settings: degan.settings.Experiment, arguments: argparse.Namespace) -> int:

    if arguments.part:
        raise UsageError("--part applies only to classifiers and custom models, not to a mixture; leave it out")
    if arguments.mean:
        raise UsageError("--mean averages weights, and --mixture mixes samples; use one of them")
    if arguments.worker is not None or (run / mixture_files.FILE).exists():
        mixtures = [mixture_files.Mixture.load(run, arguments.worker)]
    else:
        mixtures = mixture_files.load_cell_mixtures(run)
    saved = Saved.load(run, arguments.worker, "mixture")
    settings, _, notes, _ = evaluated_data.choose(run, settings.at_site(arguments.worker or 0), saved, "test", ())
    device = _select_device(settings, arguments)
    evaluator = create_evaluator(dataset, settings, arguments.inception, device)
    has_utility = _check_utility(settings, mixtures[0].settings)
    names = prepare(settings.data).classes if has_utility else ()
    for note in filter(None, [*notes, evaluated_data.check_unnamed_classes(settings, saved, names)]):
        _warn(note)

    def conditional(mix: mixture_files.Mixture) -> Conditional:
        return Conditional(range(evaluator.classes), lambda *wanted: torch.cat(list(mix.batches(*wanted))))

    for mix in mixtures:
        for network in mix.networks:
            network.to(device)
        metrics = mix.measure(evaluator, torch.Generator().manual_seed(arguments.seed))
        if has_utility and isinstance(evaluator, Evaluator):
            metrics += evaluator.evaluate_utility(conditional(mix), None, arguments.seed)
        name = "ensemble" if mix.cell is None else f"mixture of w{mix.cell}"
        _print_metrics(name, name, max(generation for *_, generation in mix.origins), metrics, arguments.json)
    return 0


def _print_metrics(
    label: str, worker: int | str, step: int, metrics: list[Any], is_json: bool, is_test: bool = True
) -> None:
    """Print a line for each metric, with a remark if there are few test samples."""
    values = {metric.name: metric.value for metric in metrics}
    for sentence in likeness.summary({"metric": name, "value": value} for name, value in values.items()):
        print(f"{label}  {sentence}", file=sys.stderr if is_json else sys.stdout)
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
            **metric.details,
        }
        if not is_test:
            line["is_test"] = False
        if remark:
            line["remark"] = remark
        if metric.weights_sha256:
            line["weights_sha256"] = metric.weights_sha256
        if is_json:
            print(json.dumps(line))
        else:
            sums = f"  weights sha256 {metric.weights_sha256}" if metric.weights_sha256 else ""
            remark = remark or _metric_remark(metric)
            print(
                f"{label}  step {step:>6}  {_named(metric.name):<40} {_value(metric)}{sums}{remark and f'  ({remark})'}"
            )


def _value(metric: Metric) -> str:
    """Format a scalar metric, or each class's name, value and number of cases."""
    if not isinstance(metric.value, list):
        return f"{metric.value:>10.4g}"
    rows = zip(metric.details["classes"], metric.value, metric.details["counts"], strict=True)
    return ", ".join(f"{name} {value:.4g} ({count:,})" if count else f"{name} - (0)" for name, value, count in rows)


def _metric_remark(metric: Metric) -> str:
    if basis := utility_basis(metric.details):
        return basis
    if metric.details.get("mean_of_batches"):
        return "a mean of batches"
    if metric.name == "auroc" and isinstance(metric.value, float) and np.isnan(metric.value):
        return "undefined: it needs cases of two classes, and finite scores"
    return f"{many(metric.details['left_out'], 'case')} with NaN left out" if "left_out" in metric.details else ""


def _named(name: str) -> str:
    """A metric's name on disk; a distance also gets its label, because `fid5000_classifier` is not FID."""
    return f"{name} ({kind_of(name).word})" if is_distance(name) and not parse(name).is_floor else plain(name)
