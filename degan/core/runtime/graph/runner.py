"""The runner of `OnGraph`: an algorithm whose workers exchange vectors with their neighbours.

    step of the algorithm, with its exchanges -> EMA -> states for joiners

No worker is special, and a worker follows only its neighbours. The graph is a pure function of the settings and the
round (`peers.graphs.graph`). Each kind of exchange has a file: `degan.core.runtime.graph.averages`,
`degan.core.runtime.graph.offers`.

Invariants: with slack 0, and a seed for the noise, a run is bitwise reproducible.
"""

import contextlib
import functools
import importlib.util
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Protocol

import numpy as np

from degan import user_code
from degan.algorithms import GraphExchange, Received, Vectors
from degan.core.runtime.connect import agreed_values, fingerprint, limits
from degan.core.runtime.context import Context
from degan.core.runtime.graph import averages, offers
from degan.core.runtime.graph.averages import Averages
from degan.core.runtime.graph.offers import Offers, graph_mode
from degan.core.runtime.meeting import Meeting, peers_met, step_to_load
from degan.core.runtime.mode import Arrays, Interim, Load
from degan.core.runtime.peer_runner import PeerRunner, connect
from degan.core.runtime.program import Program
from degan.core.runtime.rehearsal import Rehearsal, copy_vectors, sizes_of
from degan.core.runtime.requirements import Requirements
from degan.core.runtime.training import Training
from degan.data.base import Batch
from degan.errors import UsageError
from degan.settings.graph import graph_of
from degan.settings.schema.base import kind_of
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.gossip import Gossip
from degan.storage.runs.noised_steps import NoisedSteps
from degan.storage.runs.recordings import Recorder, create_recorder
from degan.training.learner.protocol import Counters, Learner
from degan.utils.installing import install_command
from peers.bus.interface import Bus
from peers.codecs.base import AGREED
from peers.graphs.graph import Graph
from peers.neighbours.layout import StateLayout
from peers.neighbours.neighbours import Neighbours
from peers.neighbours.options import STALE_GOSSIP, Options
from peers.neighbours.sharing import MODEL
from peers.session.references import References


class GraphTransport(Protocol):
    """One kind of exchange.

    Attributes:
        rounds: the number of rounds in one exchange; in each round, a worker posts one message (a state).
        round: the number of the newest round.
        given: the names of the learner's vectors that a joiner gets.
        keeps_own: whether a restarted worker resumes from its own checkpoint, however far ahead the others are.
    """

    rounds: int
    round: int
    given: list[str]
    keeps_own: bool

    def options(self) -> dict[str, Any]:
        """The fields of `peers.neighbours.options.Options` that this kind of exchange sets."""

    def layout(self, fingerprint: bytes) -> StateLayout:
        """The layout of a state."""

    def begin(self, states: Neighbours, round: int, saved: Mapping[str, np.ndarray]) -> None:
        """Continue after a round.

        Args:
            saved: arrays that include the result of `state` at that round; empty for a fresh start or a join.
        """

    def exchange(self, step: int, index: int, each: Callable[[int], Vectors] | None, vectors: Vectors) -> Received:
        """Run one exchange.

        Args:
            step: the algorithm's step.
            index: the number of the exchange in the step, from 0.
            each, vectors: see `OnGraph.exchange`; one of them is given.
        """

    def state_for_joiner(self) -> tuple[dict[str, np.ndarray], Counters]:
        """The learner's vectors that a joiner gets, with the counters of their networks."""

    def state(self) -> dict[str, np.ndarray]:
        """The vectors for a checkpoint."""

    def stats(self, found: dict[str, Any]) -> dict[str, Any]:
        """Adapt the values of `Neighbours.stats` to this kind of exchange."""

    def close(self) -> None:
        """Release all resources."""


def _needs(settings: Experiment, learner: Learner, graph: Graph, rehearsal: Rehearsal) -> Requirements:
    needs_fn = offers.needs if rehearsal.is_offered else averages.needs
    return needs_fn(settings, learner, graph, rehearsal)


class GraphRunner(PeerRunner[Neighbours], GraphExchange):
    """See `Mode`. A subclass may override `new_transport`, `describe`, `restore` and `after_step`.

    Args:
        graph: the communication graph of all workers; also an attribute.
        rehearsal: the vectors that the algorithm sends; None to rehearse here. Also an attribute.
        recorder: saves what the neighbours send; None to record nothing.

    Attributes:
        graph_setting: the name of the setting that defines the graph.
        way: the `GraphTransport` for the algorithm's kind of exchange.
    """

    graph_setting = "mode.graph"
    _noised: NoisedSteps | None = None

    def __init__(
        self,
        program: Program,
        context: Context,
        bus: Bus,
        graph: Graph,
        rehearsal: Rehearsal | None = None,
        recorder: Recorder | None = None,
    ):
        super().__init__(context, bus)
        settings, learner = context.settings, context.learner
        self.graph, self._me = graph, bus.worker
        self.rehearsal = rehearsal or program.rehearse(learner)
        agreed = agreed_values(settings, learner, context.facts) | {f"{self.graph_setting} (edges)": graph.digest}
        if settings.mode.is_own:
            agreed["mode (vectors)"] = str(self.rehearsal)
        if offers.graph_mode(settings).codec != "raw":
            agreed |= AGREED
        # Workers that offer their networks, instead of averaging them, end with different models.
        self.ends_alike = not self.rehearsal.is_offered

        self.way = self.new_transport(recorder)
        self._layout = self.way.layout(fingerprint(agreed))
        self._training = Training(settings, learner, context.log)
        self.driver = program.driver(bus.worker, self._training, self)
        self._exchanges = 0

        self.rounds_per_step = self.rehearsal.exchanges * self.way.rounds
        options = limits(settings) | self.way.options()
        self._options = Options(**options, slack=graph_mode(settings).slack, rounds_per_step=self.rounds_per_step)
        self.meeting = Meeting(context, bus, agreed, self._options, near=graph.rendezvous_peers(bus.worker))
        context.log(f"{self.describe()}; {_needs(settings, learner, graph, self.rehearsal)}")
        if self._options.slack != 0 and self.ends_alike:
            user_code.warn(f"warning: with this mode.slack, {STALE_GOSSIP}; mode.slack: 0 loses none")

    @classmethod
    def open(cls, program: Program, context: Context) -> GraphRunner:
        settings, worker = context.settings, context.worker
        graph = graph_of(settings)
        rehearsal = program.rehearse(context.learner)
        received_bytes = 4 * sum(rehearsal.given.values()) * len(graph.neighbours(worker, 1))
        recorder = create_recorder(settings, worker, context.home, received_bytes, context.log, rehearsal.exchanges)
        if recorder is not None and MODEL not in rehearsal.given:
            name = settings.mode.algorithm
            raise UsageError(f"mode.record: records only a vector named {MODEL}, and {name} sends none; leave it out")

        near = graph.rendezvous_peers(worker)
        later = [peer for peer in graph.all_neighbours(worker) if peer not in near]
        return cls(program, context, connect(context, near, later), graph, rehearsal, recorder)

    @classmethod
    def needs(cls, program: Program, learner: Learner) -> Requirements:
        """The rounds that a worker's boards keep, and the state for one joiner."""
        return _needs(program.settings, learner, graph_of(program.settings), program.rehearse(learner))

    @classmethod
    def check(cls, settings: Experiment) -> None:
        """Refuse a graph that does not exist or has too few edges, and a package that is missing."""
        graph = graph_of(settings)
        least = settings.bus.min_peers
        for worker in range(settings.workers):
            if least and (peers := len(graph.all_neighbours(worker))) < least:
                raise UsageError(
                    f"bus.min_peers: {least}, but worker {worker} has only {peers} neighbours on this graph; lower it"
                )
        if kind_of(settings.mode_as(Gossip).share) == "wavelet" and importlib.util.find_spec("pywt") is None:
            raise UsageError(f"mode.share.kind: wavelet needs PyWavelets; {install_command('gossip')}")

    def new_transport(self, recorder: Recorder | None) -> GraphTransport:
        settings, learner, graph, rehearsal = self._settings, self._learner, self.graph, self.rehearsal
        if rehearsal.is_offered:
            offers.check(settings)
            return Offers(settings, learner, graph, rehearsal, self.bus, self.attack)
        return Averages(
            settings, learner, graph, self._gap, rehearsal, self._me, self._references, self.attack, recorder
        )

    def _references(self) -> References:
        return References(self.bus, self._states.submit, self._layout.fingerprint)

    @functools.cached_property
    def _gap(self) -> float | None:
        """The spectral gap of a static graph. With symmetric weights it bounds the distance between the workers."""
        graph = self.graph
        is_skipped = graph.is_large and self._settings.mode_as(Gossip).gossip != "chebyshev"
        return None if graph.is_dynamic or is_skipped else graph.spectral_gap()

    def describe(self) -> str:
        """The graph and this worker's place on it, for the log."""
        graph = self.graph
        kind = kind_of(self._settings.mode_as(Gossip).graph)
        prefix = f"{self._learner.size:,} values; graph {kind}"
        near = f"neighbours {', '.join(map(str, graph.neighbours(self._me, 1))) or 'none'}"
        if graph.is_large:
            return f"{prefix}, too large for its gap, diameter at most {graph.diameter}; {near}"
        if self._gap is None:
            return f"{prefix}, new in each round, mean gap {graph.mean_gap():.3f}; {near} in the first"
        return f"{prefix}, gap {self._gap:.3f}, diameter {graph.diameter}; {near}"

    # --- beginning ----------------------------------------------------------------------------

    def begin(self, checkpoints: list[int], saved: dict[str, Any], load: Load) -> int:
        transport, rounds = self.way, self.rounds_per_step
        start = self.meeting.meet(checkpoints)
        lease = self.meeting.lease
        self.meeting.pattern = Neighbours(self.bus, self._layout, self.graph, self._options, lease, self._log)
        self.meeting.attach()
        # A norm would pass the noise by, and the sites of a study have not agreed to send it.
        if isinstance(transport, Averages) and not (self._settings.mode.traits.has_noise or self._settings.seats):
            transport.growth = self.watch_divergence(delay=1 + (self._options.slack or 0))
            self._states.divergence.growth = transport.growth
        step = step_to_load(start, checkpoints)
        arrays, values = load(step) if step else ({}, {})
        keeps_checkpoint = step > 0 and transport.keeps_own
        take_over = (lambda vectors, counters: None) if keeps_checkpoint else self.take_over
        sizes = {name: self._learner.sizes[name] for name in transport.given} | self.carry.sizes
        with self.meeting.joining():
            round = self._states.start(start, step * rounds, sizes, take_over)
        self.meeting.check()
        last = round // rounds
        if last != step and not keeps_checkpoint:
            # The weights are a neighbour's, so the rest of the checkpoint does not fit them.
            arrays, values = {}, {}
        # A model that the algorithm loads at its start is private, so begin the transport first, with the earlier
        # model.
        transport.begin(self._states, round, arrays)
        if self._settings.mode.traits.has_noise and self.context.home is not None:
            self._noised = NoisedSteps(self._settings, self.context.home, last, max(checkpoints, default=0))
        self.restore(last, arrays, values)
        self._log(f"{('joins' if start.kind == 'join' else 'begins')} at step {last}; connected to {peers_met(start)}")
        return last

    def restore(self, step: int, arrays: Arrays, values: dict[str, Any]) -> None:
        """Begin the algorithm after a step.

        Args:
            arrays, values: the result of `state` at that step; empty for a fresh start or a join.
        """
        self.driver.start(arrays)

    @property
    def _states(self) -> Neighbours:
        return self.meeting.pattern

    # --- a step -------------------------------------------------------------------------------

    def step(self, step: int, next_batch: Callable[[], Batch], is_sync_point: bool) -> dict[str, float]:
        if self._noised is not None:
            self._noised.note(step)
        self._exchanges = 0
        losses = self.driver.step(step, next_batch)
        if self._exchanges != self.rehearsal.exchanges:
            raise UsageError(
                f"{self._settings.mode.algorithm}: step {step} has {self._exchanges} exchanges, and the first one had "
                f"{self.rehearsal.exchanges}; each step must have the same number, because the neighbours wait for each"
            )
        self.after_step(step)
        self.note_weights(step)
        self._states.serve(self._joiner_state)
        self.meeting.lease.progress(step)
        return losses

    def serve(self, step: int) -> bool:
        """Between steps, while this worker waits alone: let joiners in; returns whether any peer is live."""
        self._states.roster.check()
        self._states.serve(self._joiner_state)
        return bool(self._states.roster.members())

    def _joiner_state(self) -> tuple[dict[str, np.ndarray], Counters]:
        vectors, counters = self.way.state_for_joiner()
        return self.carry.add_to(dict(vectors), counters)

    def after_step(self, step: int) -> None:
        """Update the EMA; called after each step of the algorithm, before the networks are sent to joiners."""
        self._learner.average((0, self._learner.size), max(self._training.optimiser_steps.values(), default=1))

    def degrees(self) -> tuple[int, int]:
        """As `OnGraph.in_degree` and `out_degree`."""
        round = self.way.round + 1
        return len(self.graph.neighbours(self._me, round)), len(self.graph.readers(self._me, round))

    def offer(self, vectors: Vectors) -> Received:
        """As `OnGraph.offer`; the rehearsal has chosen `Offers` as the transport."""
        return self.exchange(None, vectors)

    def exchange(self, each: Callable[[int], Vectors] | None, vectors: Vectors) -> Received:
        """As `OnGraph.exchange`."""
        if self._exchanges == self.rehearsal.exchanges:
            raise ValueError(
                f"too many exchanges: every step must make as many as the first step did ({self.rehearsal.exchanges})"
            )
        step = self.driver.algorithm.t
        index = self._exchanges
        if each is None:
            received = self.way.exchange(step, index, None, self._check_vectors(vectors))
        else:
            received = self.way.exchange(step, index, lambda peer: self._check_vectors(each(peer)), {})
        self._exchanges += 1
        return received

    def _check_vectors(self, vectors: Vectors) -> Vectors:
        """Check the algorithm's vectors, and copy them if needed. Raises ValueError: unexpected names or sizes."""
        if (sizes := sizes_of(vectors)) != self.rehearsal.given:
            raise ValueError(f"the first exchange had {self.rehearsal.given} values, and this one has {sizes}")
        return copy_vectors(vectors) if self._training.copies else vectors

    # --- sync points and the end --------------------------------------------------------------

    def synchronise(self, step: int) -> bool:
        return True

    def leave(self, is_together: bool) -> None:
        self.meeting.lease.leaving()
        self._states.finish(self.way.round)

    def finish(self) -> None:
        self.leave(is_together=True)

    def ask_to_stop(self, step: int) -> None:
        self._states.ask_to_stop(step)

    def is_first(self) -> bool:
        return self.bus.worker == 0

    def state(self) -> tuple[Arrays, dict[str, Any]]:
        return self.driver.state() | self.way.state(), {}

    @contextlib.contextmanager
    def interim(self, step: int) -> Iterator[Interim | None]:
        # The transport begins again as after a join: a neighbour may lack what it has sent in this step.
        (arrays, values), of_transport = self.state(), self.way.state()
        yield step, ({name: one for name, one in arrays.items() if name not in of_transport}, values)

    def stats(self) -> dict[str, Any]:
        stats = self.way.stats(self._states.stats())
        return stats | {"dropped": self._training.guard.dropped(stats["dropped"])}

    def close(self) -> None:
        if self._noised is not None:
            self._noised.close()
        try:
            self.way.close()
        finally:
            super().close()
