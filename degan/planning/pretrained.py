"""Plans the models that come from sums of pretrained features: the classifier, and those with differential privacy."""

import math
import statistics

from degan.errors import UsageError
from degan.features.privacy.gaussian import mu_of
from degan.planning.draft import Draft
from degan.planning.length import START_S
from degan.settings.schema.privacy import Privacy
from degan.utils.durations import duration
from degan.utils.spelling import short_list

# Smaller images are enlarged: the backbone halves them five times.
CLASSIFIER_SIZES = 64, 96, 128, 160, 224
# With more classes than this, their names are not written into the experiment file.
MAX_DECLARED_CLASSES = 100
# The plan warns if (patients of a class) * mu / sqrt(workers) is below this. A rule of thumb: 450 blood cells of a
# class at four sites and epsilon 1 give 60, and there the classifier loses 11 points.
MIN_SIGNAL = {"classifier": 60, "generator": 120}


def fit_classifier(draft: Draft) -> Draft:
    """The largest size that the images and the time allow."""
    dataset, team = draft.dataset, draft.team
    smallest = CLASSIFIER_SIZES[0]
    held_out = dataset.valid + dataset.test
    image_s = draft.speed.backbone_s(smallest, team.threads)

    def seconds_at(size: int) -> float:
        # The training images are processed in parallel, and the held-out ones in turn.
        images = draft.shard_size * team.slowdown + held_out
        return START_S * team.slowdown + images * image_s * (size / smallest) ** 2

    possible = [size for size in CLASSIFIER_SIZES if size <= dataset.side]
    size = max((size for size in possible if seconds_at(size) <= draft.options.seconds), default=smallest)
    timeout_s = max(draft.blocks["connect_timeout_s"], round(3 * seconds_at(size)))
    draft = draft.set({"classifier.image_size": size, "connect_timeout_s": timeout_s})
    what = f"the features of {dataset.samples + held_out:,} images"
    draft = draft.say(f"time: the run takes about {duration(seconds_at(size))}, for {what}")
    if any(other > size for other in possible):
        return draft.note("the images have more detail; --minutes N allows a larger size")
    return draft


def fit_private(draft: Draft, epsilon: float) -> Draft:
    """Declare a folder's classes. Every setting that is derived from the images becomes public. Raises UsageError."""
    dataset, given, workers = draft.dataset, draft.options.data, draft.team.workers
    if dataset.has_many_bits and not given.get("window"):
        raise UsageError(
            "--epsilon: these images have more than 8 bits, and their range must not follow from the data; declare it, "
            "such as --set data.window=[0,4095]"
        )
    if len(dataset.classes) > MAX_DECLARED_CLASSES and not given.get("classes"):
        raise UsageError(
            f"--epsilon: the names of {len(dataset.classes):,} classes would become public; if the folders are "
            "patients, add --set data.group_by=folder --set data.label_column=none, and else list them with "
            "--set data.classes=[A,B]"
        )

    if not given.get("classes"):
        draft = draft.warn("data.classes has the labels of these images, and is public; check it")
    if empty := [name for name, count in zip(dataset.classes, dataset.patients, strict=True) if not count]:
        draft = draft.warn(f"data.classes: no training images of {short_list(empty)} here; another site must have them")
    patients = statistics.median(filter(None, dataset.patients))
    min_signal = MIN_SIGNAL["classifier" if draft.options.classify else "generator"]
    needed = min_signal * math.sqrt(workers) / mu_of(epsilon, Privacy().delta)
    if patients < needed:
        draft = draft.warn(
            f"a typical class has {patients:,.0f} patients (or images), so the noise will drown much of the model; at "
            f"epsilon {epsilon:g} with {workers} workers it needs about {round(needed, -1):,.0f}"
        )
    return draft.set({"data.classes": list(dataset.classes), "data.channels": dataset.declared["channels"]})
