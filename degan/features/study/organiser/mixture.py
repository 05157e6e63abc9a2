"""Builds the mixture of generators for a study's organiser, from what the sites have published at the relay.

It reads their bundles, or in cellular mode their final networks. The mixture includes every site that has finished by
now, even a site that came too late for the other sites' mixtures.
"""

import statistics
from collections.abc import Callable

import numpy as np

from degan.core.runtime.final_exchange.bundle import Bundle, BundleError
from degan.core.runtime.final_exchange.bundles import BOARD, BundleLayout, sample_fractions
from degan.features.study import published_models
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.one_shot import AtTheEnd
from degan.storage.runs import provenance
from degan.training.learner.protocol import Learner, stepped
from degan.training.optim import names
from peers.bus.interface import Bus
from peers.bus.states import Vectors, read_state
from peers.errors import MessageError
from peers.vectors.buffers import BufferPool


def rebuild_mixture(
    bus: Bus,
    settings: Experiment,
    build: Callable[[published_models.NetworkShape], Learner],
    warn: Callable[[str], None],
) -> tuple[Learner, published_models.NetworkShape, list[str]] | None:
    """Build the mixture; also returns its shape and the seats that are in it. Raises as `published_models.rebuild`."""
    is_cellular = settings.mode.traits.evolves
    published = _published_by_seat(bus, settings, provenance.RESULT if is_cellular else BOARD)
    if not published:
        return None

    # The fingerprint covers the class names and the code, so use the most common one: a site that differs must not
    # exclude the rest.
    fingerprint, shape = statistics.mode((state.fingerprint, state.form) for state in published.values())
    learner = build(shape)

    members: dict[str, tuple[Vectors, float]] = {}
    for seat, state in published.items():
        try:
            if is_cellular:
                members[seat] = _cell_generator(state, fingerprint, learner), 1
            else:
                members[seat] = _bundle_generator(state, fingerprint, shape, learner, settings.mode_as(AtTheEnd))
        except (BundleError, MessageError) as error:
            warn(f"the generator of {seat} is left out: {error}")
    if not members:
        return None

    sizes = {number: samples for number, (_, samples) in enumerate(members.values())}
    # Cells do not say how many samples they have.
    shares = (
        [1 / len(sizes)] * len(sizes) if is_cellular else sample_fractions(sizes, settings.mode_as(AtTheEnd)).values()
    )
    stepped(learner).mix([vectors for vectors, _ in members.values()], list(shares))
    return learner, shape, list(members)


def _bundle_generator(
    published: published_models.PublishedState,
    fingerprint: bytes,
    shape: published_models.NetworkShape,
    learner: Learner,
    mode: AtTheEnd,
) -> tuple[Vectors, float]:
    """A site's generator, and its number of samples. Raises BundleError, MessageError."""
    sizes = {names.AVERAGE: names.size_of(learner.sizes, names.ema_vectors(learner.sizes))}
    layout = BundleLayout(sizes, learner.sizes, (learner.size, learner.statistics().size))
    board_layout = layout.board_layout(fingerprint, mode)
    channels = shape.sample_shape[0] if len(shape.sample_shape) == 3 else 0

    state = read_state(board_layout, published.posted, board_layout.kinds, BufferPool())
    bundle = Bundle.checked(published.worker, *state, layout.sizes, shape.classes, channels)
    return bundle.vectors, sum(bundle.counts)


def _cell_generator(published: published_models.PublishedState, fingerprint: bytes, learner: Learner) -> Vectors:
    """A cell's generator. Raises MessageError."""
    vectors = published_models.decode_vectors(published, fingerprint, learner)[0]
    if not all(np.isfinite(vector).all() for vector in vectors.values()):
        raise MessageError("values", "its weights are not finite")
    return {name: vectors[name] for name in names.ema_vectors(learner.sizes)}


def _published_by_seat(bus: Bus, settings: Experiment, board: str) -> dict[str, published_models.PublishedState]:
    marks = published_models.experiment_marks(bus, settings)
    known = {slot: one.provenance for slot, one in marks.items()}
    slots = provenance.slots_by_seat(settings, known)
    seats = provenance.select_current(settings, {seat: known[slot] for seat, slot in slots.items()})
    published = {
        seat: published_models.fetch_published(bus, slots[seat], marks[slots[seat]].incarnation, board)
        for seat in seats
    }
    return {seat: one for seat, one in published.items() if one is not None}
