"""Builds the mixture of generators for a study's organiser, from what the sites have published at the relay.

It reads their bundles, or in cellular mode their final networks. The mixture includes every site that has finished by
now, even a site that came too late for the other sites' mixtures.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable

import numpy as np

from degan.research.one_shot.bundle import Bundle, BundleError
from degan.runtime import final_model
from degan.runtime.on_end.bundles import BOARD, BundleLayout, shares_of
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.one_shot import AtTheEnd
from degan.storage.runs import provenance
from degan.training import names
from degan.training.protocol import Learner
from peers.bus.interface import Bus
from peers.errors import MessageError
from peers.session.states import Vectors, read_state
from peers.vectors.buffers import BufferPool


def rebuild(
    bus: Bus, settings: Experiment, build: Callable[[final_model.NetworkShape], Learner], warn: Callable[[str], None]
) -> tuple[Learner, final_model.NetworkShape, list[str]] | None:
    """Build the mixture; also returns its shape and the seats that are in it. Raises as `final_model.rebuild`."""
    is_cellular = settings.mode.traits.evolves
    left = _left_by_seat(bus, settings, provenance.RESULT if is_cellular else BOARD)
    if not left:
        return None

    # The fingerprint covers the class names and the code, so use the most common one: a site that differs must not
    # exclude the rest.
    fingerprint, form = statistics.mode((one.fingerprint, one.form) for one in left.values())
    learner = build(form)

    members: dict[str, tuple[Vectors, float]] = {}
    for seat, one in left.items():
        try:
            if is_cellular:
                members[seat] = _of_cell(one, fingerprint, learner), 1
            else:
                members[seat] = _of_bundle(one, fingerprint, form, learner, settings.mode_as(AtTheEnd))
        except (BundleError, MessageError) as error:
            warn(f"the generator of {seat} is left out: {error}")
    if not members:
        return None

    sizes = {number: samples for number, (_, samples) in enumerate(members.values())}
    # Cells do not say how many samples they have.
    shares = [1 / len(sizes)] * len(sizes) if is_cellular else shares_of(sizes, settings.mode_as(AtTheEnd)).values()
    learner.mix([vectors for vectors, _ in members.values()], list(shares))
    return learner, form, list(members)


def _of_bundle(
    left: final_model.PublishedState,
    fingerprint: bytes,
    form: final_model.NetworkShape,
    learner: Learner,
    mode: AtTheEnd,
) -> tuple[Vectors, float]:
    """A site's generator, and its number of samples. Raises BundleError, MessageError."""
    sizes = {names.AVERAGE: names.size_of(learner.sizes, names.of_average(learner.sizes))}
    layout = BundleLayout(sizes, learner.sizes, (learner.size, learner.statistics().size))
    on_board = layout.on_board(fingerprint, mode)
    channels = form.sample_shape[0] if len(form.sample_shape) == 3 else 0

    state = read_state(on_board, left.posted, on_board.kinds, BufferPool())
    bundle = Bundle.checked(left.worker, *state, layout.sizes, form.classes, channels)
    return bundle.vectors, sum(bundle.counts)


def _of_cell(left: final_model.PublishedState, fingerprint: bytes, learner: Learner) -> Vectors:
    """A cell's generator. Raises MessageError."""
    vectors = final_model.vectors_of(left, fingerprint, learner)[0]
    if not all(np.isfinite(vector).all() for vector in vectors.values()):
        raise MessageError("values", "its weights are not finite")
    return {name: vectors[name] for name in names.of_average(learner.sizes)}


def _left_by_seat(bus: Bus, settings: Experiment, board: str) -> dict[str, final_model.PublishedState]:
    marks = final_model.of_experiment(bus, settings)
    known = {slot: one.provenance for slot, one in marks.items() if one.provenance}
    slots = provenance.by_seat(settings, known)
    seats = provenance.current(settings, {seat: known[slot] for seat, slot in slots.items()})
    left = {seat: final_model.left_on(bus, slots[seat], marks[slots[seat]].incarnation, board) for seat in seats}
    return {seat: one for seat, one in left.items() if one is not None}
