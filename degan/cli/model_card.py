"""The model card of an export: the model's inputs and outputs, its training, and its metrics with intervals.

The metrics are measured on the exported weights if the run's test data is on this machine. Otherwise they are those
that the run has recorded for this very model. The card is shared with the file, so it has no path, address or
site name; with `privacy.epsilon` it has no metrics either.
"""

import dataclasses
import math
import re
import sys
import time
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from degan.data.custom.sample import format_shape
from degan.data.formats import EIGHT_BITS
from degan.data.names import few
from degan.data.pixels import Scale
from degan.datasets import dataset, prepare
from degan.errors import UsageError
from degan.features.privacy import cards
from degan.features.script.script_model import ScriptOrigin
from degan.features.study.records import sites
from degan.features.study.reports import card
from degan.features.verdict import records as verdict
from degan.features.verdict import verdict_text
from degan.metrics import intervals
from degan.metrics.difference_intervals import MIN_PATIENTS
from degan.metrics.intervals import Bounds, Uncertainty
from degan.metrics.rows import BatchMean, Rows, Statistic, WholeSet
from degan.metrics.task_evaluator import TaskEvaluator
from degan.models.standardise import Standardise
from degan.reports.text import many, printable
from degan.settings import Experiment
from degan.settings.schema.models import OwnModel, Pretrained
from degan.storage.artifacts.description import Description, TrainingOrigin
from degan.storage.artifacts.rebuilding import load_settings
from degan.storage.runs import choice, likeness, metrics, model_names, provenance
from degan.storage.runs.environment import version_of
from degan.storage.runs.folder import METRICS
from degan.storage.runs.lines import read_lines
from degan.storage.runs.records import as_count, as_finite
from degan.trained.saved import Saved
from degan.utils.spelling import short_list

_MAX_CLASSES = 30
_RESAMPLING_TIMEOUT_S = 60.0
_FITS = {
    "crop": "its central square resized",
    "pad": "padded to a square with black and resized",
    "stretch": "stretched on both sides",
}
_OUTPUTS = {
    "logits": "one logit for each class; their softmax is the probabilities",
    "probabilities": "one probability for each class",
    "sigmoids": "the sigmoid of one logit for each class",
}
_TABLE_HEADER = f"| metric | value | {verdict_text.INTERVAL} |\n| --- | --- | --- |"
_LIMITATIONS = (
    "Results hold for data like the test data; measure the model on your own before you rely on it. "
    "A model can reveal something of its training data."
)


def text(saved: Saved, described: Description, run: Path, file_name: str) -> str:
    """Render the card as Markdown.

    Args:
        run: the run folder, or the export that is being converted.
        file_name: that of the exported file.
    """
    title = "Custom model" if described.kind == "model" else described.kind.capitalize()
    use = list(_usage_section(described))
    if file_name.endswith(".pt2"):
        use += _program_usage(described)
    example = (
        _onnx_example(described, file_name) if file_name.endswith(".onnx") and described.kind == "generator" else ""
    )
    training = _training_section(saved.settings, described.training, run, saved.chosen)
    # The settings in an export have one worker; its description has the number of sites.
    unit = described.training.unit or "unknown"
    if (dp_guarantee := cards.Guarantee.of(saved.settings, unit, described.training.workers)) is not None:
        promised = [*training, *dp_guarantee.model_paragraphs(is_inherited=False)]
        return _join_sections(
            title, use, promised, ["None, because metrics of real data would have no noise."], example
        )
    if any(isinstance(layer, Standardise) for layer in saved.network.modules()):
        use.append("The model standardises its inputs itself (`degan.Standardise`); do not standardise them again.")
    inherited = cards.inherited_guarantee(run, saved.settings, saved.settings.data, saved.data_digest, _warn)
    promised = inherited.model_paragraphs(is_inherited=True) if inherited else []
    return _join_sections(title, use, [*training, *promised], _metrics_section(saved, run), example)


def _warn(text: str) -> None:
    print(f"degan export: {text}", file=sys.stderr)


def render_for_script(origin: ScriptOrigin, run: Path) -> str:
    """The card of a script's weights; `run` is the run folder."""
    settings, name = load_settings(run), model_names.from_arguments(origin.model)
    record = verdict.read(run / f"w{origin.worker}")
    chosen = record.personal.chosen if name == "personal" and record and record.personal else ""
    is_alone = "alone" in (name, chosen) or model_names.trains_alone(settings)
    untrained = origin.keep_local if origin.is_shared_only else ()
    training = TrainingOrigin(
        name, origin.worker, origin.step, settings.mode.algorithm, settings.workers, is_alone, untrained=untrained
    )
    use = "The file has only the weights. Its networks and their preprocessing are in the script that has trained them."
    metric_blocks = _recorded_metrics(
        settings, run, origin.worker, origin.step, name in (None, "joint") and not untrained
    )
    return _join_sections(
        "Weights of a script", [use], _training_section(settings, training, run, chosen), metric_blocks
    )


def _join_sections(
    title: str, use: Iterable[str], training: Iterable[str], metric_blocks: Iterable[str], example: str = ""
) -> str:
    usage_list, training_list = ("\n".join(f"* {line}" for line in lines) for lines in (use, training))
    blocks = [
        f"# {title}",
        "## Use",
        usage_list,
        example,
        "## Training",
        training_list,
        "## Figures",
        *metric_blocks,
        _LIMITATIONS,
    ]
    return "\n\n".join(filter(None, blocks)) + "\n"


def _usage_section(described: Description) -> Iterator[str]:
    steps = described.preprocessing
    for one in described.inputs:
        yield f"Input `{one.name}`: {one.dtype}, {format_shape(('n', *one.shape))}."  # type: ignore[arg-type]
    if described.kind != "generator" and steps.origin == "dataset":
        yield "The samples come from a custom dataset, whose own preprocessing is not in this file."
    if described.kind != "generator" and steps.mode and steps.mean is not None:
        sized = f", {_FITS[steps.fit]} to {steps.size} pixels ({steps.resize})" if steps.size else ""
        yield f"An image is converted to {steps.mode}{sized}, and scaled by (pixels - {steps.mean}) / {steps.std}."
    if wide := {kind: scale for kind, scale in steps.scales.items() if kind != EIGHT_BITS}:
        yield f"Black and white in data of more than 8 bits: {'; '.join(f'{a}, {b}' for a, b in wide.items())}."
    if steps.formats and steps.formats.uses_headers and not steps.window:
        shared = steps.formats.header_range
        yield f"Black and white in DICOM: {Scale(*shared) if shared else 'the range in the header of each file'}."
    if steps.formats and steps.formats.planes:
        yield f"It has trained on {' and '.join(steps.formats.planes)} slices."
    if steps.by_site:
        yield (
            f"**The range of {' and '.join(steps.by_site)} is that of worker {described.training.worker} alone.** Each "
            "site has trained with the range of its own images; for another site's, use its export or its range."
        )
    if described.outputs in _OUTPUTS:
        yield f"Output: {_OUTPUTS[described.outputs]}."
    elif described.kind == "generator":
        yield from _generator_usage(described)
    if described.units is not msgspec.UNSET:
        black, white = described.units.window
        yield (
            f"An output x from -1 to 1 stands for {black:.10g} + (x + 1) / 2 * {white - black:.10g}; `degan generate` "
            f"writes {described.units}."
        )
    if names := described.class_names:
        yield f"Classes, in order: {short_list([_escape(name) for name in names], _MAX_CLASSES)}."
        if unseen := described.training.unseen:
            verb = "generate" if described.kind == "generator" else "recognise"
            yield f"**It has seen no {_escape(few(unseen))}** in training, and cannot {verb} these."
    elif described.kind == "classifier":
        yield f"The run does not record the names of its {described.classes:,} classes."
    yield "The file's metadata `degan` has all of this as JSON."


def _program_usage(described: Description) -> Iterator[str]:
    names = ", ".join(one.name for one in described.inputs)
    yield f"PyTorch runs it without degan, for any batch size n: `torch.export.load(FILE).module()({names})`."
    yield "**`torch.export.load` can run any code**, so use it only if you trust the file. degan runs no code from it."


def _onnx_example(described: Description, file_name: str) -> str:
    """A program that draws the sample of seed 0."""
    latents, *labels = described.inputs
    is_image = len(described.sample_shape) == 3
    lines = ["import numpy as np", "import onnxruntime", *(["from PIL import Image"] if is_image else []), ""]
    lines.append(f"session = onnxruntime.InferenceSession({file_name!r})")
    lines.append(
        f"inputs = {{{latents.name!r}: np.random.RandomState(0).randn(1, {latents.shape[0]}).astype(np.float32)}}"
    )
    if labels:
        names, unseen = described.class_names, described.training.unseen
        label = next((index for index, name in enumerate(names) if name not in unseen), 0)
        lines.append(f"inputs[{labels[0].name!r}] = np.array([{label}], np.int64)")
    lines.append("sample = session.run(None, inputs)[0][0]")
    if is_image:
        pixels = "pixels.transpose(1, 2, 0)" if described.sample_shape[0] == 3 else "pixels[0]"
        lines.append("pixels = np.round((sample.clip(-1, 1) + 1) * 127.5).astype(np.uint8)")
        lines.append(f"Image.fromarray({pixels}).save('sample.png')")
    else:
        lines.append("print(sample)")
    return "\n".join(["This runs it without degan, in the folder of the file:", "", "```python", *lines, "```"])


def _generator_usage(described: Description) -> Iterator[str]:
    yield (
        "The latents follow the standard normal distribution: independent values with mean 0 and variance 1. Seed S of "
        f"`degan generate --seeds` is `numpy.random.RandomState(S).randn(1, {described.inputs[0].shape[0]})`."
    )
    shape = format_shape(described.stored_shape)
    if described.output_range is msgspec.UNSET:
        yield f"Output: samples of {shape}, in the units of the training samples; their range is not bounded."
        return
    yield (
        f"Output: samples of {shape}, channels first, in the range from -1 to 1. "
        "An output x is the 8-bit value round((x + 1) * 127.5)."
    )
    if isinstance(described.experiment().model, OwnModel):
        yield "A custom generator may exceed this range; `degan generate` clips its outputs."


def _training_section(settings: Experiment, training: TrainingOrigin, run: Path, chosen: str) -> Iterator[str]:
    network = (settings.classifier or settings.gan).__struct_config__.tag
    chosen = f" On its validation data the site has chosen: {chosen}." if chosen else ""
    yield f"This is {training}; the network is `{network}`.{chosen}"

    study = sites.read(run)
    if settings.mode.traits.evolves and (training.model in ("joint", "mixture") or study is not None):
        yield "It is a mixture of such generators; each sample comes from one of them."
    if settings.is_discriminant:
        yield "It is a linear discriminant on frozen pretrained ResNet-18 features, computed from sums of the data."
    elif isinstance(settings.classifier, Pretrained):
        yield "It is a pretrained ResNet-18, fine-tuned from a linear discriminant on its features."
    if training.is_alone:
        yield "Trained by 1 site, alone."
    elif count := card.count_contributors(settings, study, run / f"w{training.worker}"):
        yield (
            f"The joint model was computed with {_escape(training.algorithm)} from the data of "
            f"{count:,} of {many(training.workers, 'site')}."
        )
    elif study is not None and not settings.has_epsilon:
        yield f"Trained with {_escape(training.algorithm)} {card.participation(study)}."
    elif settings.splits_one_dataset:
        yield f"Trained with {_escape(training.algorithm)} by {many(training.workers, 'worker')}, on one dataset."
    else:
        yield (
            f"Trained with {_escape(training.algorithm)} by at most {many(training.workers, 'site')}, each on its "
            "data; the run's report says who took part."
        )
    if training.untrained:
        yield f"**Untrained here**, because they stayed at the sites: {_escape(', '.join(training.untrained))}."
    elif settings.keep_local:
        yield f"Trained at this site alone: {_escape(', '.join(settings.keep_local))}."
    if settings.init_from:
        yield "Training started from the weights of an earlier run."
    yield f"Exported by degan {version_of('degan') or ''}".rstrip() + "."


def _metrics_section(saved: Saved, run: Path) -> Iterator[str]:
    if not run.is_dir():
        yield "None here; see the card of the file of which this one is a conversion."
        return
    settings, study = saved.settings, sites.read(run)
    is_final = saved.is_as_recorded

    record = choice.read(run / f"w{saved.worker}")
    if saved.name == "best" and study is None and not (record and record.choice.best):
        yield "This step was chosen on the test data, so its results are optimistic."
    measured = [] if study is not None else _measure_on_test_set(saved)
    if measured:
        yield from measured
        if is_final:
            yield from _verdict_sentence(verdict.read(run / f"w{saved.worker}"), saved.step)
    else:
        yield from _recorded_metrics(settings, run, saved.worker, saved.step, is_final)


def _recorded_metrics(settings: Experiment, run: Path, worker: int, step: int, is_final: bool) -> Iterator[str]:
    """Format the metrics recorded at a step; `is_final` says whether they describe the exported weights."""
    if (study := sites.read(run)) is not None:
        reports = card.final_reports(study, settings) if is_final else {}
        if reports and not provenance.has_one_model(settings):
            yield "Each site has measured its own final model, which may differ from this one."
        recorded = {who: list(one.metrics.values()) for who, one in reports.items()}
        verdicts = {who: one.verdict for who, one in reports.items()}
    else:
        lines = read_lines(run / METRICS) if is_final and (run / METRICS).is_file() else []
        recorded = {"this worker": [line for line in lines if line.get("worker") == worker]}
        verdicts = {"this worker": verdict.read(run / f"w{worker}") if is_final else None}

    is_gan = settings.classifier is None and not settings.is_script
    blocks = []
    for who, lines in recorded.items():
        # A resumed run may have measured a step twice.
        at_step = {metrics.name_from_record(line): line for line in lines if line.get("step") == step}
        if rows := [
            _recorded_row(name, at_step[name]) for name in metrics.displayed_names(at_step) if _has_value(at_step[name])
        ]:
            where = " with `degan.score`" if settings.is_script else ", on its test data"
            # Several of a generator's metrics compare with training images.
            blocks += [f"As recorded by {who}{'' if is_gan else where}:", "\n".join([_TABLE_HEADER, *rows])]
            if is_gan:
                notes = (metrics.kind_of(name).note for name in metrics.displayed_names(at_step))
                blocks.append(" ".join(dict.fromkeys(filter(None, notes))))
            blocks += likeness.summary(at_step.values())
        blocks += [f"At {who}: {sentence}" for sentence in _verdict_sentence(verdicts[who], step)]
    remedy = "; `degan evaluate` measures a generator" if is_gan else ", and degan cannot measure it here"
    yield from blocks or [f"None: the run has recorded none for this model{remedy}."]
    if blocks:
        yield "Recorded metrics have an interval only for accuracy and utility; it counts a patient's cases as one."


def _verdict_sentence(stored: verdict.Verdict | None, step: int) -> Iterator[str]:
    if stored is not None and stored.overall is not None and stored.step == step:
        yield verdict_text.for_card(stored.overall, _escape)


def _measure_on_test_set(saved: Saved) -> list[str]:
    """Evaluate on the test split and return the paragraphs; empty if the run's test data is not available."""
    settings = saved.settings
    if settings.classifier is None:
        return []
    settings = msgspec.structs.replace(settings, data=msgspec.structs.replace(settings.data, download=False))
    try:
        evaluator = TaskEvaluator(dataset, settings)
        if saved.data_digest != prepare(settings.data).digest or not len(evaluator.test):
            return []
        rows = evaluator.rows(saved.network, evaluator.test, for_interval=True)
        with evaluator.isolated(saved.network):
            table = list(_metric_rows(rows))
    except UsageError, ValueError, OSError:
        return []

    counts, whose = rows.cases.counts, "the dataset" if settings.splits_one_dataset else "this site"
    of_patients = f" of {many(counts['patients'], 'patient')}" if counts["patients"] != counts["cases"] else ""
    paragraphs = [
        f"On {many(counts['cases'], 'test case')}{of_patients} of {whose}:",
        "\n".join([_TABLE_HEADER, *table]),
    ]
    if rows.answers is not None:
        majority_accuracy = np.bincount(rows.answers.labels).max() / len(rows.cases)
        paragraphs.append(f"Always answering the commonest class would have an accuracy of {majority_accuracy:.1%}.")
    if any(row.endswith("| none |") for row in table):
        paragraphs.append(
            f"An interval needs {MIN_PATIENTS} or more patients, a metric that varies among them, and at most a "
            "minute of resampling."
        )
    return paragraphs


def _metric_rows(rows: Rows) -> Iterator[str]:
    patients = rows.cases.patients
    for name, statistic in rows.statistics.items():
        kind = metrics.kind_of(name)
        title = _escape(kind.word) + (" (a mean of batches)" if isinstance(statistic, BatchMean) else "")
        bounds, doubt = _confidence_interval(statistic, patients)
        if bounds is not None and not metrics.is_custom(name):
            bounds = max(bounds[0], 0.0), min(bounds[1], 1.0 if kind.better == "higher" else math.inf)
        yield _row(title, statistic.value, bounds, kind.unit == "share", doubt)

    answers, classes = rows.answers, rows.cases.source.classes
    for label, name in enumerate(classes) if answers is not None and len(classes) <= _MAX_CLASSES else ():
        assert answers is not None, "a classifier has answers"
        values = answers.is_right[answers.labels == label].astype(np.float64)
        if len(values):
            bounds = intervals.mean_interval(values, patients[answers.labels == label])
            yield _row(f"accuracy on {_escape(name)} ({many(len(values), 'case')})", values.mean(), bounds, True)


def _confidence_interval(statistic: Statistic, patients: np.ndarray) -> Uncertainty:
    """The confidence interval; none if resampling takes too long, since a metric may run the model each time."""
    if not isinstance(statistic, WholeSet):
        return intervals.with_doubt(statistic, patients)
    deadline_s, on = time.monotonic() + _RESAMPLING_TIMEOUT_S, statistic.on

    def in_time(indices: np.ndarray) -> float:
        if time.monotonic() > deadline_s:
            raise TimeoutError
        return on(indices)

    try:
        return intervals.with_doubt(dataclasses.replace(statistic, on=in_time), patients)
    except TimeoutError:
        return Uncertainty(None)


def _has_value(line: Mapping[str, Any]) -> bool:
    return as_finite(line.get("value")) is not None


def _recorded_row(name: str, line: Mapping[str, Any]) -> str:
    kind, value = metrics.kind_of(name), float(line["value"])
    cases, patients = as_count(line.get("cases")), as_count(line.get("patients"))
    is_accuracy = name in ("accuracy", metrics.UTILITY.key, metrics.ON_REAL_DATA.key)
    bounds = intervals.wilson_interval(value, patients) if is_accuracy and patients and 0 <= value <= 1 else None
    samples = as_count(line.get("trained_on"))
    basis = f", after training on {many(samples, 'sample')}" if samples else ""
    title = _escape(kind.word) + (f" ({many(cases, 'case')}{basis})" if cases else "")
    return _row(
        title + (" (a mean of batches)" if line.get("mean_of_batches") else ""), value, bounds, kind.unit == "share"
    )


def _row(title: str, value: float, bounds: Bounds | None, is_share: bool, doubt: str = "") -> str:
    format_value = "{:.1%}".format if is_share else "{:.4g}".format
    interval = "none" if bounds is None else " to ".join(map(format_value, bounds))
    interval += f" ({doubt})" if doubt else ""
    return f"| {title} | {format_value(value) if math.isfinite(value) else 'undefined'} | {interval} |"


def _escape(text: str) -> str:
    """Escape the user's text, so that it cannot become a link, a tag or a table cell."""
    return re.sub(r"([\\`*\[\]<>|&])", r"\\\1", printable(text))
