"""The mixture of generators for the leader of a study, from the bundles that the sites have left at the relay.

It has every site that has finished by now, also one that came too late for the mixtures of the other sites.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable

from degan.research.one_shot.bundle import Bundle, BundleError
from degan.runtime import final_model
from degan.runtime.on_end.bundles import BOARD, Layout, shares_of
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.one_shot import AtTheEnd
from degan.storage.runs import provenance
from degan.training import names
from degan.training.gan_pair import GanPair
from degan.training.learner import Learner
from peers.bus.door import Bus
from peers.errors import MessageError
from peers.session.states import read_state
from peers.vectors.buffers import BufferPool


def rebuild(
    bus: Bus, settings: Experiment, build: Callable[[final_model.Form], Learner], warn: Callable[[str], None]
) -> tuple[Learner, final_model.Form, list[str]] | None:
    """The mixture, and the seats whose generators are in it. Raises as `degan.runtime.final_model.rebuild`."""
    left = _left_by_seat(bus, settings)
    if not left:
        return None

    # The fingerprint covers the class names and the code, so one site with others cannot exclude the rest.
    fingerprint, form = statistics.mode((one.fingerprint, one.form) for one in left.values())
    mode = settings.mode_as(AtTheEnd)
    learner = build(form)
    assert isinstance(learner, GanPair), "the settings refuse a mixture of classifiers"
    given = {names.AVERAGE: names.size_of(learner.sizes, names.of_average(learner.sizes))}
    layout = Layout(given, learner.sizes, (learner.size, learner.statistics().size))
    on_board = layout.on_board(fingerprint, mode)
    channels = form.sample_shape[0] if len(form.sample_shape) == 3 else 0

    bundles = {}
    for seat, one in left.items():
        try:
            found = read_state(on_board, one.posted, on_board.kinds, BufferPool())
            bundles[seat] = Bundle.checked(one.worker, *found, layout.sizes, form.classes, channels)
        except (BundleError, MessageError) as error:
            warn(f"the generator of {seat} is left out: {error}")
    if not bundles:
        return None

    shares = shares_of({one.worker: sum(one.counts) for one in bundles.values()}, mode)
    learner.mix([one.vectors for one in bundles.values()], list(shares.values()))
    return learner, form, list(bundles)


def _left_by_seat(bus: Bus, settings: Experiment) -> dict[str, final_model.Left]:
    marks = final_model.of_experiment(bus, settings)
    known = {slot: one.provenance for slot, one in marks.items() if one.provenance}
    slots = provenance.by_seat(settings, known)
    seats = provenance.current(settings, {seat: known[slot] for seat, slot in slots.items()})
    left = {seat: final_model.left_on(bus, slots[seat], marks[slots[seat]].incarnation, BOARD) for seat in seats}
    return {seat: one for seat, one in left.items() if one is not None}
