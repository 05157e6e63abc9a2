"""Detects problems in a GAN's training (symptoms), and describes each in one sentence with advice.

The worker's log, the pages and the tables all use it. A symptom describes the current state, and disappears when
the run recovers. Durations are counted in batches, because in a mode with rounds one step may have many batches.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from degan.settings.schema.data import POINT_DATASETS
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import Projected
from degan.storage.runs import facts, false_alarms, metrics
from degan.storage.runs.records import Records, WorkerRecord, as_finite

# At chance these losses are 1.39, 2 and 0.25. A Wasserstein loss has no lower bound, so it has no entry.
NEAR_ZERO_LOSS = {"non_saturating": 0.05, "hinge": 0.05, "least_squares": 0.005}
# The discriminator dominates if its loss is near zero in this fraction of the window's log records.
WINDOW_BATCHES, DOMINANCE_FRACTION = 500, 0.9
# After this many batches, the samples must cover at least this fraction of the classes.
WARMUP_BATCHES, MIN_COVERAGE = 1000, 0.7
# With fewer generated or held-out samples per class, classes can be missing by chance.
MIN_SAMPLES_PER_CLASS = 5
# Report memorisation if the samples' copy rate exceeds this multiple of the rate for held-out images, and chance.
MAX_COPY_RATIO = 2
# The number of held-out images is at most this, and is taken for it in a run that has not recorded it.
MAX_HELD_OUT = 300
# A variety score below this indicates mode collapse.
MIN_VARIETY = 0.5
# A test set leaks if at least this fraction of it nearly duplicates training images. Public sets have up to 3%.
MIN_LEAK = 0.05
LEAK = "The test set leaks"


class Symptom(NamedTuple):
    """A training problem: its description, evidence from the first affected worker, advice, and all affected workers.

    `seat` is the first affected worker's seat name, if seats have names.
    """

    what: str
    evidence: str
    advice: str
    workers: tuple[int, ...]
    seat: str = ""

    @property
    def sentence(self) -> str:
        others = len(self.workers) - 1
        where = (self.seat or f"worker {self.workers[0]}") + (f" and {others} more" if others else "")
        return f"{self.what} on {where} ({self.evidence}): {self.advice}."

    @property
    def log_sentence(self) -> str:
        return f"{self.what} ({self.evidence}): {self.advice}."


def detect(records: Records, settings: Experiment | None, absent: Collection[int] = ()) -> list[Symptom]:
    """Detect the current symptoms, the most severe first. Without settings, only copies and leaks are detected.

    Of the `absent` workers, too, only these count: they say what may be published.
    """
    seats = dict(enumerate(settings.seats)) if settings else {}
    shares = {worker: at[max(at)] for worker, at in records.measures.get(metrics.LEAKED, {}).items() if at}
    symptoms = [*_detect(records, settings, absent), *leak(shares)]
    return [symptom._replace(seat=seats.get(symptom.workers[0], "")) for symptom in symptoms]


def leak(shares: Mapping[int, float | None]) -> list[Symptom]:
    """The symptom of a leak, if any, from each worker's `metrics.LEAKED`."""
    evidence = {
        worker: f"{share:.0%} of its images nearly duplicate a training image"
        for worker, share in shares.items()
        if share is not None and share >= MIN_LEAK
    }
    advice = (
        "the utility and the classifier distance look better than they are; remove the duplicates, "
        "and keep all images of a patient in one part"
    )
    return [_symptom(LEAK, evidence, advice)] if evidence else []


def _detect(records: Records, settings: Experiment | None, absent: Collection[int]) -> list[Symptom]:
    def present(evidence: dict[int, str]) -> dict[int, str]:
        return {worker: text for worker, text in evidence.items() if worker not in absent}

    symptoms = []
    if evidence := _memorisation(records):
        changes = ["train on more images", *_augment_advice(settings), "take an earlier checkpoint"]
        advice = f"do not publish them or the generator; {_join_with_or(changes)}"
        symptoms.append(_symptom("Samples are copies of training images", evidence, advice))
    if settings is None or settings.model is None:
        return symptoms

    if evidence := present(_discriminator_dominates(records, settings)):
        changes = [*_augment_advice(settings), "lower optimiser.discriminator_lr"]
        if settings.data.name not in POINT_DATASETS and settings.model.__struct_config__.tag != "projected":
            changes.append("use model.name: projected")
        symptoms.append(_symptom("The discriminator has won", evidence, _join_with_or(changes)))

    if evidence := present(_class_collapse(records, settings)):
        changes = [] if settings.conditional else ["set conditional: true"]
        changes += ["let the workers exchange more often"] if _has_peers(settings) else []
        advice = _join_with_or(changes or ["train longer", "add samples of the missing classes"])
        symptoms.append(_symptom("Classes have collapsed", evidence, advice))
    elif evidence := present(_low_variety(records, settings)):
        changes = ["set conditional: false"] if settings.conditional else []
        model = settings.model
        if isinstance(model, Projected) and model.class_gain > 1 and not model.class_gain_fades_after:
            changes.insert(0, "set model.class_gain: 1")
        advice = _join_with_or([*changes, "lower optimiser.generator_lr", "raise data.batch_size"])
        symptoms.append(_symptom("Classes have collapsed", evidence, advice))
    return symptoms


def _symptom(what: str, evidence: dict[int, str], advice: str) -> Symptom:
    return Symptom(what, evidence[min(evidence)], advice, tuple(sorted(evidence)))


def _augment_advice(settings: Experiment | None) -> list[str]:
    if settings is not None and (settings.regularisation.augment or settings.data.name in POINT_DATASETS):
        return []
    return ["set regularisation.augment"]


def _join_with_or(changes: Sequence[str]) -> str:
    return ", or ".join(filter(None, [", ".join(changes[:-1]), changes[-1]]))


# --- the evidence, by worker --------------------------------------------------------------------------


def shows_copies(records: Records, name: str, worker: int) -> bool:
    """Whether a worker's newest copy rate `name` has an exact copy, or is more than false alarms explain."""
    source = metrics.parse(name).source
    share, floor, held_out, exact = (
        facts.summarise_metric(records, one, worker).last
        for one in (name, name + metrics.FLOOR, metrics.HELD_OUT + source, metrics.EXACT_COPIES + source)
    )
    if share is None or floor is None or not (0 < share <= 1 and 0 <= floor <= 1):
        return False
    samples = metrics.parse(name).samples or 0
    images = int(held_out) if held_out and 1 <= held_out < MAX_HELD_OUT else MAX_HELD_OUT
    is_excess = false_alarms.exceeds_chance(round(share * samples), samples, round(floor * images), images)
    return bool(exact) or (share > MAX_COPY_RATIO * floor and is_excess)


def has_copies(records: Records) -> bool:
    """Whether the newest evaluation of any worker shows that its generator copies."""
    newest = facts.newest_evaluations(records, metrics.COPIES)
    return any(shows_copies(records, name, worker) for worker, (_, name, _) in newest.items())


def _memorisation(records: Records) -> dict[int, str]:
    evidence = {}
    for worker, (_, name, share) in facts.newest_evaluations(records, metrics.COPIES).items():
        # The baseline copy rate differs between sites with different data.
        floor = facts.summarise_metric(records, name + metrics.FLOOR, worker).last
        if share is not None and floor is not None and shows_copies(records, name, worker):
            evidence[worker] = f"{100 * share:.3g}% of the samples, {100 * floor:.3g}% of other real images"
    return evidence


def _discriminator_dominates(records: Records, settings: Experiment) -> dict[int, str]:
    limit = NEAR_ZERO_LOSS.get(settings.loss)
    if limit is None:
        return {}
    evidence = {}
    for index, worker in records.workers.items():
        losses = _recent_losses(worker, settings)
        if losses and sum(loss is not None and 0 <= loss < limit for loss in losses) >= DOMINANCE_FRACTION * len(
            losses
        ):
            evidence[index] = f"d_loss below {limit:g} for {WINDOW_BATCHES} batches"
    return evidence


def _recent_losses(worker: WorkerRecord, settings: Experiment) -> list[float | None]:
    """The discriminator's losses in the last `WINDOW_BATCHES`; empty if the log is shorter."""
    now = _batch_count(worker.step or 0, worker.newest("images"), settings)
    losses: list[float | None] = []
    for line in reversed(worker.lines):
        if now - _batch_count(line["step"], line.get("images"), settings) >= WINDOW_BATCHES:
            return losses
        if "d_loss" in line:
            losses.append(as_finite(line["d_loss"]))
    return []


def _class_collapse(records: Records, settings: Experiment) -> dict[int, str]:
    classes = facts.newest_value(records, metrics.CLASSES)
    tests = facts.newest_value(records, f"{metrics.TEST_SAMPLES}classifier")
    if not classes or (tests is not None and tests < MIN_SAMPLES_PER_CLASS * classes):
        return {}
    evidence = {}
    for index, (step, name, covered) in facts.newest_evaluations(records, metrics.COVERAGE).items():
        worker = records.workers[index]
        if covered is None or covered >= MIN_COVERAGE * classes or _may_lack_classes(worker, settings):
            continue
        is_trained = _is_past_warmup(worker, step, settings)
        if is_trained and (metrics.parse(name).samples or 0) >= MIN_SAMPLES_PER_CLASS * classes:
            evidence[index] = f"the samples show {covered:g} of {classes:g}"
    return evidence


def _low_variety(records: Records, settings: Experiment) -> dict[int, str]:
    evidence = {}
    for index, (step, _, variety) in facts.newest_evaluations(records, metrics.VARIETY).items():
        is_trained = _is_past_warmup(records.workers[index], step, settings)
        if is_trained and variety is not None and variety < MIN_VARIETY:
            evidence[index] = f"the samples repeat a few images, variety {variety:.2f}"
    return evidence


def _is_past_warmup(worker: WorkerRecord, step: int, settings: Experiment) -> bool:
    return _batch_count(step, worker.count_at("images", step), settings) >= WARMUP_BATCHES


def _may_lack_classes(worker: WorkerRecord, settings: Experiment) -> bool:
    """Whether the worker trains alone, on a shard that need not have all classes."""
    split = settings.data.split.__struct_config__.tag
    if split in ("iid", "all") or (split == "own" and settings.workers == 1):
        return False
    has_lost_peers = bool(worker.newest("alone_steps")) and not worker.newest("live_peers")
    return has_lost_peers or not _has_peers(settings)


def _has_peers(settings: Experiment) -> bool:
    return settings.workers > 1 and not settings.mode.traits.trains_alone


def _batch_count(step: int, images: float | None, settings: Experiment) -> float:
    return max(step, (images or 0) / settings.data.batch_size)
