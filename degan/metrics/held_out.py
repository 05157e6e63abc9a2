"""Whether a dataset is large enough for the utility and the verdict. Checked before training starts."""

from degan.data.dataset_summary import DatasetSummary
from degan.errors import DataError
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import OwnTask
from degan.storage.runs.values import small_class_warning

SAME_DATA_WARNING = (
    "with data.split own and one data.root, all workers on this machine have the same data, so the run shows no gain "
    "of a study; list one folder for each worker in data.root, or choose another split"
)


def has_identical_shards(settings: Experiment) -> bool:
    """Whether several workers on this machine would train on the same samples, as if they were sites."""
    return settings.max_workers > 1 and not settings.splits_one_dataset and not settings.data.site_roots


def has_enough_test_samples(settings: Experiment, found: DatasetSummary) -> bool:
    if settings.data.train_on_all:
        return sum(found.train) >= 4
    return sum(found.test) >= (2 if settings.classifier is None else 1)


def check(settings: Experiment, found: DatasetSummary) -> list[str]:
    """Return warnings about classes that are too small to be measured, one line each.

    Raises:
        DataError: the settings ask for a measurement that this data does not allow.
    """
    if settings.data.train_on_all:
        return []
    if settings.run.early_stopping and not found.valid and (settings.splits_one_dataset or settings.max_workers == 1):
        fix = "add images or patients" if settings.data.validation else "set data.validation: 0.1"
        raise DataError(f"{settings.run.early_stopping}: needs validation data, and there is none; {fix}")
    if not has_enough_test_samples(settings, found) and not settings.splits_one_dataset:
        # Such a site trains without metrics. If it has no test samples at all, the dataset summary already warns.
        return ["data: warning: a GAN's metrics need two test samples, so this site has none"] * sum(found.test)
    lines = _check_utility(settings, found)
    if settings.classifier is None and settings.run.evaluate_every and min(sum(found.train), sum(found.test)) < 2:
        raise DataError(
            f"run.evaluate_every: a GAN's metrics need two training and two test samples, not {sum(found.train)} and "
            f"{sum(found.test)}; add images, or set it to 0"
        )
    return lines


def _check_utility(settings: Experiment, summary: DatasetSummary) -> list[str]:
    """Like `check`, for the utility and the verdict."""
    has_utility = "utility" in settings.run.metrics
    if has_utility and not settings.conditional:
        raise DataError("run.metrics: utility needs a generator of labelled samples; train with conditional: true")
    if has_utility and len(summary.classes) < 2:
        raise DataError(
            "run.metrics: utility needs labels, but the dataset has one class; sort it into two or more classes, or "
            "leave utility out"
        )
    if not has_utility and not (settings.run.has_verdict and (settings.conditional or settings.classifier)):
        return []

    if not sum(summary.test):
        setting = "run.metrics: utility" if has_utility else "run.baseline: the verdict"
        raise DataError(f"{setting} needs held-out samples, but the dataset has none; add a test part")
    if isinstance(settings.classifier, OwnTask):
        return []
    line = small_class_warning(summary.classes, summary.train, summary.test)
    return [f"data: warning: {line}"] if line else []
