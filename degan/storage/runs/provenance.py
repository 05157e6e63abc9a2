"""The provenance of a result: its experiment, seat, class names and weights.

A relay has one slot per worker number, and outlives changes to the settings or the seats. So everything that a site
stores there (its report, its newest metrics, and the mark that says it has finished) carries a `Provenance`, and no
reader trusts a slot's number:

    slots -> `slots_by_seat` -> `select_current` -> `agreed_model`
"""

import hashlib
import json
import statistics
from collections import Counter
from collections.abc import Collection, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Annotated, Any, Literal, NamedTuple

import msgpack
import msgspec

import degan.settings
from degan.errors import UsageError
from degan.migrations.settings import as_hashed
from degan.settings.extending import LIMITS
from degan.settings.loading import FILE
from degan.settings.schema.experiment import Experiment
from degan.storage.runs.values import Count

# The board of the final model.
RESULT = "result"
# The model of a stopped run is on the board `stopped.STEP`.
STOPPED = "stopped"
# The boards of the best round's model, and of the validation scores by which it is chosen.
BEST, VALIDATION = "best", "validation"
# The board of the common initial weights of a script.
INITIAL = "initial"
# The boards of a site's lone model, and of whether it is ready.
LONE_MODEL, LONE_STATE = "lone_model", "lone_state"
# Settings that may change without invalidating an earlier result.
FREE = (
    *("peers (how many)", "bus.max_workers", "bus.lease_s", "bus.finish_timeout_s", "bus.stall_timeout_s"),
    *("run.checkpoint_every", "run.keep_checkpoints", "run.snapshot_every"),
)
# The settings that a worker takes from a run that has finished without it.
RESUMED = (*LIMITS, "bus.begin_with", "bus.min_peers", *FREE[1:])
CLASSES_PREFIX = "data (classes"
FINGERPRINT_BYTES = 8
# The time to live of a site's marks and of its report.
MARK_TTL_S = 10 * 365 * 86_400
EMPTY: Mapping[str, Any] = MappingProxyType({})
# What a differentially private model protects.
Unit = Literal["patient", "image"]
# The unit of all sites of a run; "mixed" if one is known to have "image", and another has not.
RunUnit = Literal["patient", "image", "mixed", "unknown"]
# The key of the weights' digest in the values of a checkpoint that holds a board's model.
WEIGHTS_KEY = "weights"
# In a checkpoint's values: it is a copy from a protected site, and lacks that site's own state.
MODEL_ONLY_KEY = "is_model_only"


class Model(msgspec.Struct, frozen=True):
    step: Count
    weights: str


class Provenance(msgspec.Struct, frozen=True, omit_defaults=True):
    """The provenance of one site's result.

    Attributes:
        experiment: the digest of the settings that affect the result, the code and the initial weights.
        terms: the digest of all agreed settings and of the list of seats.
        seat: the seat's name, or its number if seats have no names.
        classes: the digest of the class names; "" if it is unknown.
        models: by board, the models with which the site has finished.
        is_taken: whether it downloaded these models from another site.
        unit: the unit of the sums that it has released under `privacy.epsilon`; None if it is unknown.
        epsilon: what its ledger has charged for these sums; None if it is unknown.
        attendance: the packed `degan.storage.runs.leader_record.LeaderRecord`; "" if it has none.
        rates: the digest of the settings that the other digests omit; "" if it is unknown.
        final: the packed `peers.membership.digests.Mark`; empty in a run without a history, such as a study.
        history: `peers.membership.sides.History.names`; empty in a study.
        resumed: the values of `RESUMED` that are set; empty in a study.
        extended_from: `run.extended_from`; as empty.
    """

    experiment: str
    terms: str
    seat: str
    classes: str = ""
    models: dict[str, Model] = {}
    is_taken: bool = False
    unit: Unit | None = None
    epsilon: Annotated[float, msgspec.Meta(ge=0)] | None = None
    attendance: str = ""
    rates: str = ""
    final: bytes = b""
    history: tuple[str, ...] = ()
    resumed: dict[str, int | float] = {}
    extended_from: str = ""

    def is_of(self, current: Provenance) -> bool:
        """Whether this result belongs to the experiment of `current`."""
        return self.experiment == current.experiment and self.rates in ("", current.rates)


class FinishMark(NamedTuple):
    """The marker that a worker stores at the relay when it finishes.

    Attributes:
        incarnation: the incarnation that wrote the mark and the worker's boards.
        fits: whether its writer had the same settings, and so could have trained with this worker.
    """

    incarnation: str
    provenance: Provenance
    fits: bool

    @property
    def names(self) -> set[str]:
        """The names of its writer's history."""
        return {self.incarnation, *self.provenance.history}


def seats_of(settings: Experiment) -> list[str]:
    """The name of each seat, or its number if the seats have no names."""
    return settings.seats or [str(worker) for worker in range(settings.places)]


def seat_of(settings: Experiment, worker: int) -> str:
    """One of `seats_of`, or the number of a worker that was not planned."""
    return settings.seats[worker] if settings.seats else str(worker)


def training_seats(settings: Experiment) -> list[str]:
    """`seats_of` without the test sites."""
    return seats_of(settings)[: settings.workers]


def undigested(agreed: Mapping[str, Any]) -> dict[str, Any]:
    """The agreed values that digests omit; empty at their defaults.

    These are a GAN's `lr_scale`, and the rates of one_shot's GANs. Digests are stored, so their inputs cannot change.
    Hellos and provenances carry these values in a separate field.
    """
    if "model.name" in agreed:
        keys = ["optimiser.lr_scale"]
    elif agreed.get("classifier.adversarial"):
        keys = []
    else:
        keys = ["optimiser.generator_lr", "optimiser.discriminator_lr", "optimiser.ema_decay"]
    return {key: agreed[key] for key in keys if key in agreed}


def digested(agreed: Mapping[str, Any]) -> dict[str, Any]:
    """All other agreed values."""
    omitted = undigested(agreed)
    return {key: value for key, value in agreed.items() if key not in omitted}


def stored_in(run: Path, fallback: Mapping[str, Any]) -> dict[str, Any]:
    """`undigested` of a run folder's settings, or of `fallback` if they cannot be read."""
    try:
        return undigested(degan.settings.agreed(degan.settings.load(run / FILE, is_start=False)))
    except UsageError:
        return undigested(fallback)


def experiment_digest(settings: Experiment) -> str:
    agreed = as_hashed(digested(degan.settings.between_workers(settings)))
    relevant = {key: value for key, value in agreed.items() if key not in FREE}
    return digest_of([relevant, settings.security.inputs])


def digest_of(plain: Any) -> str:
    return hashlib.sha256(json.dumps(plain, sort_keys=True).encode()).hexdigest()[:16]


def of(
    settings: Experiment,
    worker: int,
    facts: Mapping[str, Any] = EMPTY,
    models: Mapping[str, Model] = EMPTY,
    is_taken: bool = False,
    unit: Unit | None = None,
) -> Provenance:
    """The provenance of a worker's results.

    Args:
        facts: the metadata that all workers agree on, including the class names.
    """
    seats = seats_of(settings)
    agreed = degan.settings.between_workers(settings)
    terms = digest_of([as_hashed(digested(agreed)), seats])
    classes = {name: value for name, value in facts.items() if name.startswith(CLASSES_PREFIX)}
    classes_digest = digest_of(classes) if classes else ""
    seat = seat_of(settings, worker)
    rates = digest_of(undigested(agreed))
    record = Provenance(
        experiment_digest(settings), terms, seat, classes_digest, dict(models), is_taken, unit, rates=rates
    )
    if settings.seats or settings.security.study is not None:
        return record
    resumed = {key: agreed[key] for key in RESUMED if agreed.get(key) is not None}
    return msgspec.structs.replace(record, resumed=resumed, extended_from=settings.run.extended_from or "")


# --- at the relay ---------------------------------------------------------------------------------------


def encode_mark(settings: Experiment, incarnation: str, provenance: Provenance) -> bytes:
    fingerprint = fingerprint_of(degan.settings.between_workers(settings))
    return b"%b%b\n%b" % (fingerprint, incarnation.encode(), msgspec.json.encode(provenance))


def read_marks(settings: Experiment, raw_marks: Mapping[int, bytes]) -> dict[int, FinishMark]:
    """The inverse of `encode_mark`, by slot; a malformed mark is left out."""
    if not raw_marks:
        return {}

    # The marks of stored studies include the batch size.
    ours = fingerprint_of(degan.settings.between_workers(settings)), fingerprint_of(degan.settings.agreed(settings))
    expected = of(settings, 0)
    marks = {}
    for slot, raw in sorted(raw_marks.items()):
        incarnation, _, text = raw[FINGERPRINT_BYTES:].partition(b"\n")
        try:
            provenance = msgspec.json.decode(text, type=Provenance)
        except msgspec.DecodeError, ValueError:
            continue
        fits = raw.startswith(ours) and provenance.is_of(expected)
        marks[slot] = FinishMark(incarnation.decode(errors="replace"), provenance, fits)
    return marks


def fingerprint_of(agreed: Mapping[str, Any]) -> bytes:
    """The hash of the agreed values in a mark, and in every message header."""
    values = sorted(as_hashed(digested(agreed)).items())
    return hashlib.blake2b(msgpack.packb(values), digest_size=FINGERPRINT_BYTES).digest()


def with_provenance(news: bytes, provenance: Provenance, incarnation: str) -> bytes:
    """Add the provenance and the incarnation to a site's newest statistics and metrics."""
    origin = {"provenance": msgspec.to_builtins(provenance), "incarnation": incarnation}
    return json.dumps(json.loads(news) | origin).encode()


# --- side by side ---------------------------------------------------------------------------------------


def slots_by_seat(settings: Experiment, found: Mapping[int, Provenance]) -> dict[str, int]:
    """The slot in which each current seat has stored its record, in the order of the seats.

    A seat's current slot has priority. So a site has at most one vote, and cannot override another site's record.
    """
    slots: dict[str, int] = {}
    for number, seat in enumerate(seats_of(settings)):
        if seat_slots := [slot for slot, one in found.items() if one.seat == seat]:
            slots[seat] = number if number in seat_slots else seat_slots[0]
    return slots


def select_current(settings: Experiment, found: Mapping[str, Provenance]) -> dict[str, Provenance]:
    """The provenances that belong to this experiment, by seat.

    After a change of the seats or another `FREE` setting the sites may have trained again. So an earlier result counts
    until enough sites to train have a result with the new `terms`, and afterwards only if it has the same weights.
    """
    ours = of(settings, 0)
    matching = {seat: one for seat, one in found.items() if one.is_of(ours)}
    newest = [one for one in matching.values() if one.terms == ours.terms]
    is_superseded = len(newest) >= min(2, settings.bus.begin_with or settings.workers)
    confirmed = {one.models[RESULT] for one in newest if RESULT in one.models}
    return {
        seat: one
        for seat, one in matching.items()
        if not is_superseded or one.terms == ours.terms or one.models.get(RESULT) in confirmed
    }


def has_one_model(settings: Experiment) -> bool:
    """Whether all workers end with bitwise the same weights. A custom algorithm may keep some of them personal."""
    return settings.mode.traits.has_rounds and not settings.mode.is_own


class Vote(NamedTuple):
    """The finished sites' vote on the weights of one model.

    Attributes:
        seats: for each model with its classes, the seats that have it.
        agreed: the model held by more than half of the sites that trained; None without such a majority.
    """

    seats: dict[tuple[Model, str], list[str]]
    agreed: tuple[Model, str] | None

    def __str__(self) -> str:
        return "; ".join(f"{', '.join(seats)}: weights {model.weights}" for (model, _), seats in self.seats.items())

    @property
    def step(self) -> int | None:
        """The step that most sites report; None if no site reports a model."""
        named = [self.agreed] if self.agreed else [model for model, seats in self.seats.items() for _ in seats]
        return statistics.mode(model.step for model, _ in named) if named else None

    def accepts(self, settings: Experiment, weights: str) -> bool:
        if self.agreed is not None:
            return weights == self.agreed[0].weights
        return not self.seats or (not has_one_model(settings) and any(weights == one.weights for one, _ in self.seats))


def agreed_model(finished: Collection[Provenance], board: str = RESULT) -> Vote:
    """Count the votes on a board's model. A site that has only downloaded a model has no vote."""
    known = [one for one in finished if board in one.models]
    seats: dict[tuple[Model, str], list[str]] = {}
    for one in known:
        seats.setdefault((one.models[board], one.classes), []).append(one.seat)

    voters = [one for one in known if not one.is_taken] or known
    counts = Counter((one.models[board], one.classes) for one in voters)
    return Vote(seats, next((model for model, count in counts.items() if 2 * count > len(voters)), None))
