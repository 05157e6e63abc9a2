"""Keeps a run's final model on the workers' nodes, for workers that were absent at the end.

Each worker that finishes writes a mark (a small record in Redis) with the digest of its weights, and some also publish
the model. A worker that arrives later, or is still waiting, finishes with that model.

No single site decides the result. A model is accepted only if its weights have the digest that most finished sites
report (`degan.storage.runs.provenance`). If the sites end with slightly different models, as on a graph, the medoid of
the offered models is taken. A slot is the worker number under which a site has written to the relay.
"""

import hashlib
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import msgspec
import numpy as np

from degan.core.runtime.connect import agreed_values, fingerprint
from degan.outgoing.policy import Outgoing
from degan.settings.schema.experiment import Experiment
from degan.storage.runs import attendance, provenance
from degan.storage.runs.provenance import EMPTY, FinishMark, Model, Provenance, Unit, Vote
from degan.training.learner.protocol import Learner
from degan.training.optim import names
from peers.board import Board
from peers.bus.interface import Bus
from peers.bus.states import Vectors, state_layout
from peers.errors import BusError, LeaseExpiredError, MessageError, PeersError
from peers.vectors.reduce import is_finite
from peers.wire.layout import WholeVectors

BOARD = provenance.RESULT
# The poll interval for the marks.
POLL_S = 1.0
# The medoid is computed from at most this many models, on about this many values of each vector.
MAX_OFFERS, SKETCH_SIZE = 15, 2**16
# The exceptions that decoding a state from another machine may raise.
DECODE_ERRORS = (MessageError, KeyError, TypeError, ValueError, AttributeError)


class StopRequestedError(PeersError):
    """A site was asked to stop while it was waiting."""


class ModelOrigin(NamedTuple):
    """The origin of a fetched final model: the worker that published it, and the steps that it trained alone."""

    giver: int
    alone_steps: int


class Account(NamedTuple):
    """The fields of a `Provenance` that show a reader without the run folder how the training went."""

    unit: Unit | None = None
    epsilon: float | None = None
    attendance: str = ""
    final: bytes = b""
    history: tuple[str, ...] = ()


class OfferedModel(NamedTuple):
    """A model on a board; `weights` is the digest of the received weights."""

    worker: int
    weights: str
    vectors: Vectors
    counters: dict[str, int]
    alone_steps: int


def model_sizes(learner: Learner) -> dict[str, int]:
    """The sizes of all networks' parameters and buffers, without optimiser state."""
    return {name: size for name, size in learner.sizes.items() if not names.is_moment(name)} | learner.fixed_sizes


def _layout(settings: Experiment, learner: Learner, facts: dict[str, Any]) -> WholeVectors:
    return state_layout(fingerprint(agreed_values(settings, learner, facts)), model_sizes(learner))


def _digest(settings: Experiment, vectors: Mapping[str, np.ndarray]) -> str:
    """The SHA-256 of a model's vectors, without the discriminator if each worker has its own."""
    excluded = names.DISCRIMINATOR if settings.mode.traits.keeps_discriminators else None
    return digest_of_vectors({name: one for name, one in vectors.items() if names.network_of(name) != excluded})


def digest_of_vectors(vectors: Mapping[str, np.ndarray]) -> str:
    digest = hashlib.sha256()
    for _, vector in sorted(vectors.items()):
        digest.update(np.ascontiguousarray(vector, "<f4").data)
    return digest.hexdigest()[:32]


def weights_digest(settings: Experiment, learner: Learner) -> str:
    """The digest by which marks and reports identify the learner's model."""
    return _digest(settings, learner.state(model_sizes(learner))[0])


def _state_to_send(
    settings: Experiment, learner: Learner, wanted: Iterable[str], saved: Vectors
) -> tuple[Vectors, dict[str, int]] | None:
    if not settings.mode.traits.has_noise:
        return learner.state(wanted)
    from degan.core.runtime.graph.outgoing_pipeline import state_to_send

    return state_to_send(settings, learner, wanted, saved)


def models_of(
    settings: Experiment, learner: Learner, saved: Vectors, step: int, board: str = BOARD
) -> dict[str, Model]:
    """The learner's model for `mark`; empty if noise forbids sending it. `saved` is as in `give`."""
    state = _state_to_send(settings, learner, model_sizes(learner), saved)
    return {} if state is None else {board: Model(step, _digest(settings, state[0]))}


# --- marks ----------------------------------------------------------------------------------------------


def _matching_marks(bus: Bus, settings: Experiment) -> dict[int, FinishMark]:
    """The marks of a run with these settings, by slot."""
    return {slot: one for slot, one in provenance.read_marks(settings, bus.get_finish_marks()).items() if one.fits}


def _marks_by_worker(settings: Experiment, slot_marks: Mapping[int, FinishMark]) -> dict[int, FinishMark]:
    """Key the marks by their seats' current worker numbers, dropping removed seats."""
    slots = provenance.slots_by_seat(settings, {slot: one.provenance for slot, one in slot_marks.items()})
    return {
        number: slot_marks[slots[seat]] for number, seat in enumerate(provenance.seats_of(settings)) if seat in slots
    }


def _provenances(all_marks: Iterable[FinishMark]) -> list[Provenance]:
    return [one.provenance for one in all_marks]


def marks(bus: Bus, settings: Experiment) -> dict[int, str]:
    """The workers that have finished a run with these settings, each with the incarnation that wrote its mark."""
    by_slot = _matching_marks(bus, settings)
    return {
        worker: one.incarnation
        for worker, one in _marks_by_worker(settings, by_slot).items()
        if by_slot.get(worker) is one
    }


def own_provenance(bus: Bus, settings: Experiment) -> Provenance | None:
    """The provenance in this worker's mark; None if it has not finished a run with these settings."""
    own_mark = _marks_by_worker(settings, _matching_marks(bus, settings)).get(bus.worker)
    return own_mark.provenance if own_mark else None


def finished_with_other_settings(bus: Bus, settings: Experiment) -> list[str]:
    """The seats that have finished this experiment before the seats or a setting outside its identity changed."""
    all_marks = provenance.read_marks(settings, bus.get_finish_marks()).values()
    current = provenance.of(settings, 0)
    seats = provenance.seats_of(settings)
    earlier = {one.seat for one in _provenances(one for one in all_marks if not one.fits) if one.is_of(current)}
    return [seat for seat in seats if seat in earlier]


def vote(bus: Bus, settings: Experiment, board: str = BOARD) -> Vote:
    """The finished workers' vote on a board's model, which also gives its step."""
    return provenance.agreed_model(
        _provenances(_marks_by_worker(settings, _matching_marks(bus, settings)).values()), board
    )


def is_taken(bus: Bus, settings: Experiment) -> bool:
    """Whether a worker has finished by fetching the final model."""
    return any(one.is_taken for one in _provenances(_matching_marks(bus, settings).values()))


def history_of(bus: Bus, settings: Experiment, slot: int) -> list[str]:
    """The names of the history that a worker has finished."""
    found = _matching_marks(bus, settings).get(slot)
    return sorted(found.names) if found else []


def of_other_histories(bus: Bus, settings: Experiment) -> set[int]:
    """For a worker that has finished: the peers whose newest result is certainly that of another run."""
    marks_by_slot = _matching_marks(bus, settings).items()
    named = {slot: one.names for slot, one in marks_by_slot if one.provenance.history}
    # Distant workers of a graph have met nobody in common.
    if bus.worker not in named or settings.mode.traits.gossips:
        return set()
    return {slot for slot, theirs in named.items() if theirs.isdisjoint(named[bus.worker])}


def leader_records(bus: Bus, settings: Experiment) -> list[str]:
    """The `Provenance.attendance` of each finished worker."""
    return [one.attendance for one in _provenances(_matching_marks(bus, settings).values())]


def final_marks(bus: Bus, settings: Experiment) -> dict[int, bytes]:
    """The `Provenance.final` of each finished worker."""
    return {slot: one.provenance.final for slot, one in _matching_marks(bus, settings).items()}


def take_from_worker(bus: Bus, settings: Experiment, learner: Learner, facts: dict[str, Any], worker: int) -> None:
    """Load the final model of one worker, if it offers one."""
    publishers = {slot: one.incarnation for slot, one in _matching_marks(bus, settings).items() if slot == worker}
    take_from(bus, settings, publishers, _layout(settings, learner, facts).fingerprint, learner, None)


def mark(
    bus: Bus,
    settings: Experiment,
    facts: Mapping[str, Any] = EMPTY,
    models: Mapping[str, Model] = EMPTY,
    is_taken: bool = False,
    account: Account | None = None,
    *,
    ttl_s: float,
) -> None:
    """Mark this worker as finished for `ttl_s`. The other arguments are those of `provenance.of`. Raises BusError."""
    if ttl_s:
        record = provenance.of(settings, bus.worker, facts, models, is_taken)
        record = msgspec.structs.replace(record, **(account or Account())._asdict())
        bus.put_finish_mark(provenance.encode_mark(settings, bus.incarnation, record), ttl_s)


def mark_fetched(
    bus: Bus,
    settings: Experiment,
    facts: Mapping[str, Any],
    models: Mapping[str, Model],
    account: Account | None,
    ttl_s: float,
) -> None:
    """Like `mark`, after `take`. Keeps an earlier mark for the same weights, which may point to the model."""
    previous = own_provenance(bus, settings) if bus.worker in marks(bus, settings) else None
    if previous is None or (previous.models and models and previous.models.get(BOARD) != models.get(BOARD)):
        mark(bus, settings, facts, models, is_taken=True, account=account, ttl_s=ttl_s)


# --- publishing -----------------------------------------------------------------------------------------


def give(
    bus: Bus,
    settings: Experiment,
    learner: Learner,
    facts: dict[str, Any],
    saved: Vectors,
    alone_steps: int = 0,
    classes: int = 1,
    board: str = BOARD,
    *,
    outgoing: Outgoing,
) -> None:
    """Publish this worker's networks at its node, before `mark`. Raises BusError.

    Args:
        facts: the values other than settings on which all workers agree.
        saved: the mode's checkpoint arrays; needed if the run has noise.
        classes: the number of classes that the networks were built for.
    """
    layout = _layout(settings, learner, facts)
    state = _state_to_send(settings, learner, list(layout.kinds), saved)
    if state is None:  # With noise, a model that the neighbours have not seen is not sent.
        return

    vectors, counters = state
    if not outgoing.terms.has_step_counts:
        # An optimiser's counter has its network's name.
        counters = {name: 0 if name in learner.sizes else count for name, count in counters.items()}
    shape: dict[str, Any] = {"sample_shape": list(learner.sample_shape), "classes": classes}
    shape |= {"blueprint": learner.blueprint} if learner.blueprint else {}
    fields = {"counters": counters, "alone": alone_steps, **shape}
    Board(bus, board, layout).post(fields, vectors, keep_s=settings.bus.keep_result_h * 3600)


class Reoffer(NamedTuple):
    """What a finished worker does when it is started again.

    Attributes:
        must_mark, must_give: whether it writes a new mark, and whether it publishes its model too.
        warning: why its model is not the run's result; "" if it is.
    """

    must_mark: bool
    must_give: bool
    warning: str = ""


def reoffer(
    bus: Bus, settings: Experiment, learner: Learner, facts: dict[str, Any], models: Mapping[str, Model]
) -> Reoffer:
    """Decide what a restarted, finished worker must publish, by comparing its `models_of` with the nodes' contents."""
    own_model = models.get(BOARD)
    previous = own_provenance(bus, settings)
    if own_model is None:
        return Reoffer(bus.worker not in marks(bus, settings), False)
    if previous is not None and not previous.is_taken and previous.models.get(BOARD, own_model) != own_model:
        return Reoffer(False, False, "the final checkpoint differs from the model with which this worker finished")

    by_slot = _matching_marks(bus, settings)
    layout = _layout(settings, learner, facts)
    same_model = {
        slot: one.incarnation
        for slot, one in sorted(by_slot.items(), key=lambda item: item[0] != bus.worker)
        if one.provenance.models.get(BOARD, own_model) == own_model
    }
    offers = _fetch_offers(bus, settings, same_model, layout, BOARD)
    holder = next((offer.worker for offer in offers if offer.weights == own_model.weights), None)
    kept = {name: getattr(previous, name) for name in ("is_taken", "rates", *Account._fields) if previous}
    expected = msgspec.structs.replace(provenance.of(settings, bus.worker, facts, models), **kept)
    must_mark = holder is None or bus.worker not in by_slot or by_slot[bus.worker].provenance != expected
    # One copy is enough, unless it is in our slot: a new mark would no longer point to it.
    must_give = must_mark and holder in (None, bus.worker)

    voters = [one for worker, one in _marks_by_worker(settings, by_slot).items() if worker != bus.worker]
    others_vote = provenance.agreed_model(_provenances(voters))
    if (
        provenance.has_one_model(settings)
        and not others_vote.accepts(settings, own_model.weights)
        and others_vote.agreed
    ):
        return Reoffer(
            must_mark, must_give, f"this worker's final model differs from that of the others ({others_vote})"
        )
    return Reoffer(must_mark, must_give)


# --- fetching -------------------------------------------------------------------------------------------


def take(
    bus: Bus,
    settings: Experiment,
    learner: Learner,
    facts: dict[str, Any],
    prepare: Callable[[], object] | None = None,
    board: str = BOARD,
) -> ModelOrigin | None:
    """Load the model on which the finished workers agree; None if no worker offers it.

    This worker's own earlier incarnation may have left it.

    Args:
        prepare: called when a model has been found, before it is loaded.
    """
    by_slot = _matching_marks(bus, settings)
    layout = _layout(settings, learner, facts)
    publishers = {slot: one.incarnation for slot, one in by_slot.items()}
    if not attendance.has_dynamic_membership(settings):
        # The marks of these workers need not have a digest to vote with.
        return take_from(bus, settings, publishers, layout.fingerprint, learner, prepare, board)

    by_worker = _marks_by_worker(settings, by_slot) or by_slot
    votes = provenance.agreed_model(_provenances(by_worker.values()), board)
    if votes.agreed is None and provenance.has_one_model(settings):
        # A worker that discards its own final model breaks a tie by abstaining.
        others = [one for worker, one in by_worker.items() if worker != bus.worker]
        votes = provenance.agreed_model(_provenances(others), board) if others else votes

    def read(slot: int) -> OfferedModel | None:
        return next(_fetch_offers(bus, settings, {slot: publishers[slot]}, layout, board), None)

    offer = choose_offer(settings, by_slot, votes, read, board)
    return None if offer is None else _load(offer, learner, prepare)


def take_from(
    bus: Bus,
    settings: Experiment,
    publishers: Mapping[int, str],
    digest: bytes,
    learner: Learner,
    prepare: Callable[[], object] | None,
    board: str = BOARD,
) -> ModelOrigin | None:
    """Like `take`, but load from the first of these incarnations that has published a model with this fingerprint."""
    offers = _fetch_offers(bus, settings, publishers, state_layout(digest, model_sizes(learner)), board)
    return next(filter(None, (_load(offer, learner, prepare) for offer in offers)), None)


def _load(offer: OfferedModel, learner: Learner, prepare: Callable[[], object] | None) -> ModelOrigin | None:
    if not all(is_finite(vector) for name, vector in offer.vectors.items() if name == names.network_of(name)):
        return None
    try:
        if prepare is not None:
            prepare()
        learner.load(offer.vectors, offer.counters)
    except ValueError:
        return None
    return ModelOrigin(offer.worker, offer.alone_steps)


def _fetch_offers(
    bus: Bus, settings: Experiment, publishers: Mapping[int, str], layout: WholeVectors, board: str
) -> Iterator[OfferedModel]:
    """Yield the intact models of these workers and incarnations, one at a time."""
    for worker, incarnation in publishers.items():
        try:
            post = Board(bus, board, layout).fetch(worker, incarnation)
            offer = None if post is None else build_offer(settings, worker, post.vectors, post.fields)
        except (BusError, *DECODE_ERRORS):
            continue
        if offer is not None:
            yield offer


def build_offer(settings: Experiment, worker: int, vectors: Vectors, values: Mapping[str, Any]) -> OfferedModel:
    """Build an offer from a fetched state. Raises one of `DECODE_ERRORS`."""
    counters = {name: int(count) for name, count in values["counters"].items()}
    return OfferedModel(worker, _digest(settings, vectors), vectors, counters, int(values.get("alone", 0)))


def choose_offer(
    settings: Experiment,
    slot_marks: Mapping[int, FinishMark],
    votes: Vote,
    read: Callable[[int], OfferedModel | None],
    board: str,
) -> OfferedModel | None:
    """Choose the offer that the vote accepts; if it accepts several different models, choose their medoid.

    Args:
        slot_marks: the marks that may point to a model, by slot.
        read: returns the model of a slot, if it has one.
    """
    sketches: dict[int, np.ndarray] = {}
    # A model whose mark has no digest of it is accepted, unless a majority reports other weights.
    accepts_undeclared = votes.agreed is None and not (votes.seats and provenance.has_one_model(settings))
    offer = None
    for slot, entry in slot_marks.items():
        declared = entry.provenance.models.get(board)
        if (declared is not None and not votes.accepts(settings, declared.weights)) or len(sketches) == MAX_OFFERS:
            continue
        candidate = read(slot)
        if candidate is None or not (
            (declared is None and accepts_undeclared) or votes.accepts(settings, candidate.weights)
        ):
            continue
        if votes.agreed is not None:
            return candidate
        if declared is None or candidate.weights == declared.weights:
            offer = candidate
            sketches[slot] = _sketch(candidate.vectors)
    if offer is None:
        return None

    def spread(slot: int) -> float:
        mine = sketches[slot]
        return float(
            sum(np.linalg.norm(mine - other) if other.size == mine.size else 1e60 for other in sketches.values())
        )

    # Only one model is in memory at a time, so the medoid may have to be read again.
    medoid = min(sketches, key=spread)
    return offer if medoid == offer.worker else read(medoid)


def _sketch(vectors: Vectors) -> np.ndarray:
    """Evenly spaced values of a model, float64; a non-finite value becomes an outlier."""
    values = np.concatenate([vector[:: 1 + vector.size // SKETCH_SIZE] for _, vector in sorted(vectors.items())])
    return np.where(np.isfinite(values), values.astype(np.float64), 1e40)


# --- waiting --------------------------------------------------------------------------------------------


class FinishWatch:
    """Ends the wait of a worker, which may last for days, when the run has finished.

    Create it before calling `take`, so that it does not miss a result that arrives in between.

    Attributes:
        marks: the workers that had finished then, with their incarnations.
    """

    def __init__(self, bus: Bus, settings: Experiment, has_trained: bool = False):
        self._bus = bus
        self._settings = settings
        self._is_enabled = has_trained or attendance.has_dynamic_membership(settings)
        self.marks = self._finished() if self._is_enabled else {}
        self._next_poll_s = 0.0

    def __call__(self) -> Collection[int]:
        """A `watch` of `peers.membership.rendezvous.Rendezvous`, by which the run may restart without any worker.

        Raises:
            LeaseExpiredError: a worker has just finished; the next incarnation takes its model.
        """
        if self._is_enabled and time.monotonic() >= self._next_poll_s:
            for worker, _ in self._finished().items() - self.marks.items():
                raise LeaseExpiredError(f"worker {worker} has finished the run")
            self._next_poll_s = time.monotonic() + POLL_S
        return ()

    def _finished(self) -> dict[int, str]:
        by_worker = _marks_by_worker(self._settings, _matching_marks(self._bus, self._settings))
        return {worker: one.incarnation for worker, one in by_worker.items() if worker < self._settings.max_workers}
