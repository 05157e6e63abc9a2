"""Reads the models of `degan.core.runtime.final_model` without data: the sites say what to build the networks for."""

import sys
from collections.abc import Callable
from typing import Any, NamedTuple

from degan.core.runtime.final_model import BOARD, DECODE_ERRORS, OfferedModel, build_offer, choose_offer, model_sizes
from degan.settings.schema.experiment import Experiment
from degan.storage.runs import provenance
from degan.storage.runs.provenance import FinishMark, Vote
from degan.training.learner.protocol import Learner
from peers.bus.interface import Bus
from peers.bus.states import Vectors, read_state, state_layout
from peers.errors import MessageError
from peers.types import PostedRound, RoundQuery
from peers.vectors.buffers import BufferPool
from peers.wire.header import decode_header


class NetworkShape(NamedTuple):
    """The shapes that the networks were built for; `blueprint` is `Learner.blueprint`."""

    sample_shape: tuple[int, ...]
    classes: int
    blueprint: bytes = b""


class PublishedState(NamedTuple):
    """A state that a site has published in a slot of the relay, with its vectors still encoded."""

    worker: int
    fingerprint: bytes
    form: NetworkShape
    posted: PostedRound


class RebuiltModel(NamedTuple):
    """A fetched model, loaded into a learner that was built for it."""

    learner: Learner
    form: NetworkShape
    weights: str
    alone_steps: int


def experiment_marks(bus: Bus, settings: Experiment) -> dict[int, FinishMark]:
    """The marks of this experiment by slot, including marks from before a change of the seats."""
    current = provenance.of(settings, 0)
    by_slot = provenance.read_marks(settings, bus.get_finish_marks())
    return {slot: one for slot, one in by_slot.items() if one.provenance.is_of(current)}


def rebuild(
    bus: Bus, settings: Experiment, build: Callable[[NetworkShape], Learner], votes: Vote, board: str = BOARD
) -> RebuiltModel | None:
    """Fetch the model that the vote accepts, and build its networks; None if no site offers it.

    Raises:
        BusError: the relay does not answer.
        MessageError: every model is damaged, or has a different architecture.
    """
    by_slot = experiment_marks(bus, settings)
    errors = list[Exception]()
    learners: dict[NetworkShape, Learner] = {}
    shapes: dict[int, NetworkShape] = {}

    def read(slot: int) -> OfferedModel | None:
        try:
            if (published := fetch_published(bus, slot, by_slot[slot].incarnation, board)) is None:
                return None
            shapes[slot] = published.form
            if published.form not in learners:
                learners[published.form] = build(published.form)
            return build_offer(
                settings, slot, *decode_vectors(published, published.fingerprint, learners[published.form])
            )
        except DECODE_ERRORS as error:
            errors.append(error)
            return None

    offer = choose_offer(settings, by_slot, votes, read, board)
    if offer is None:
        if errors:
            raise errors[0] if isinstance(errors[0], MessageError) else MessageError("layout", str(errors[0]))
        return None

    shape = shapes[offer.worker]
    learners[shape].load(offer.vectors, offer.counters)
    return RebuiltModel(learners[shape], shape, offer.weights, offer.alone_steps)


def decode_vectors(published: PublishedState, digest: bytes, learner: Learner) -> tuple[Vectors, dict[str, Any]]:
    """Decode the vectors and values of a model with this fingerprint and architecture. Raises MessageError."""
    layout = state_layout(digest, model_sizes(learner))
    return read_state(layout, published.posted, layout.kinds, BufferPool())


def fetch_published(bus: Bus, slot: int, incarnation: str, board: str) -> PublishedState | None:
    """Fetch the state that a finished site has published on a board, if any. Raises as `rebuild`."""
    posted = bus.fetch_round(slot, RoundQuery(incarnation, 0, 0, board), sys.maxsize)
    if posted is None or not posted.entries:
        return None

    # The mark vouches for the settings. The fingerprint also covers properties of the data, which only sites know.
    site_fingerprint = decode_header(posted.entries[0].header).f
    _, values = read_state(
        state_layout(site_fingerprint, {}), PostedRound(posted.round, posted.entries[:1]), (), BufferPool()
    )
    return PublishedState(
        slot,
        site_fingerprint,
        NetworkShape(tuple(values["sample_shape"]), values["classes"], values.get("blueprint", b"")),
        posted,
    )
