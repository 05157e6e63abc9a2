"""Decentralised averaging of weights, or of any float array, for a custom training loop.

    with Averaging("digits", worker, urls, module=net) as mean:
        while mean.round < 100:
            train_some_steps(net)
            mean.average()

Each worker runs this program with its own number. `urls` lists every worker's Redis, in the same order on all hosts. A
program without torch passes an array as `values`, and reads the average from that attribute.

Invariants: a round waits for live neighbours, and for a dead one only until its lease expires. A worker that was
restarted, left out or cut off copies the values and the round number from a neighbour, and continues with the others.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from types import TracebackType
from typing import Any, Protocol

import msgspec
import numpy as np

from peers import activity
from peers import averaging_arguments as arguments
from peers.all_reduce.averaging import StaleAverage, SynchronousAverage
from peers.all_reduce.layout import PROTOCOL, Plan, Segment
from peers.all_reduce.mean import unweighted
from peers.bus.redis.bus import RedisBus
from peers.bus.redis.keys import KEY_TTL_S
from peers.bus.redis.tls import Access
from peers.carry import Carry
from peers.codecs.base import AGREED, Codec
from peers.codecs.compact import Compact
from peers.codecs.registry import build as codec_of
from peers.errors import AbsentError, OutrankedError, PeersError, SetupError
from peers.exchange.options import Options as ExchangeOptions
from peers.graphs.graph import build
from peers.membership import digests
from peers.membership.directory import DirectoryKeeper
from peers.membership.enrolment import Contact, find_node
from peers.membership.hangs import HangWatch
from peers.membership.join import Give, Take, take_nothing
from peers.membership.lease import LeaseKeeper
from peers.membership.lifecycle import can_heal, joining
from peers.membership.link_check import check_link
from peers.membership.rendezvous import Rendezvous, Start
from peers.membership.roster import Roster
from peers.membership.sides import History
from peers.neighbours.averaging import GraphAverage, OpenGraph
from peers.neighbours.options import STALE_GOSSIP, Options
from peers.rules.outer import OuterStep
from peers.session.pass_clock import PassClock
from peers.streaming import LateAverage, StreamedAverage, Streaming
from peers.types import MAX_SEATS, Slice
from peers.vectors import divergence
from peers.vectors.reduce import weighted_mean
from peers.vectors.tensors import Tensors

__all__ = ["Access", "Averaging"]

# The dense codecs. The others drop so much that the average would need a step size.
CODECS = ("raw", "float16", "bfloat16", "int8", "int8_zstd")
# How many checkpointed rounds are remembered. Workers that stop together differ by one or two.
SAVED = 8
# How often a join may fail, in addition to once for each worker.
SPARE_JOINS = 2
# How long a worker that heals waits for its own Redis, at least.
OUTAGE_S = 600.0
# The default `stall_timeout_s`, as an object of its own: a caller who passes 600 gets a fixed limit.
PACED = float("600")


class Route(Protocol):
    """How the values travel. They are float32 (size,)."""

    roster: Roster

    def start(self, start: Start, values: np.ndarray, take: Take = take_nothing) -> tuple[int, np.ndarray]:
        """Return the round after which this worker continues, and its values: for a joiner, those of a peer.

        Args:
            take: at a join, called with the facts from the helper's `give`.
        """

    def average(self, round: int, values: np.ndarray, give: Give = dict) -> tuple[np.ndarray, tuple[int, ...]]:
        """Run a round, and serve joiners. Returns the average, and the peers that have contributed."""

    def finish(self, round: int, update: Callable[[Callable[[np.ndarray], np.ndarray]], None]) -> None:
        """Say goodbye. If rounds are in flight, call `update` with a function that applies them to the values."""

    def close(self) -> None:
        """Stop the threads."""


class Averaging:
    """Averages one worker's values with those of all workers, or of its neighbours on a graph.

    Args:
        run: the name of the run, included in every Redis key.
        worker: this worker's number, counted from 0. With `join`, None for a new number or the one in `resume`.
        urls: each worker's Redis, in worker order; several workers may share one. With `join`, only this worker's,
            or none to publish on the member's.
        values: the initial values, of any shape. They are converted to float32, and should be equal on all workers.
        module: instead of `values`, a `torch.nn.Module` or a list or dict of tensors, on any device. The average is
            written into its parameters and floating-point buffers.
        carry: a dict or list of tensors, arrays, and objects with `state_dict` and `load_state_dict`, such as an
            optimiser. They are not averaged; a worker that joins copies them from the peer that gives it the values.
        graph, degree: the communication graph; see `peers.graphs.graph`.
        route: with `direct`, a worker reads the values of each neighbour. With `all_reduce`, it receives at most twice
            its own values, whatever the number of workers; that needs the complete graph.
        weight: with `all_reduce`, how much this worker counts in the mean, such as its number of samples.
        share: with `all_reduce`, how many chunks this worker averages, relative to the others. Lower it for a thin
            link; 0 suits a worker that publishes on another's Redis.
        reduce, byzantine: with `all_reduce`: mean, or by coordinate the median or the trimmed_mean without the
            `byzantine` largest and smallest values.
        codec: the wire encoding: raw, float16, bfloat16, int8 or int8_zstd. A lossy codec encodes differences, and what
            it drops is sent later. With raw, a module's 16-bit tensors take 16 bits.
        slack: how many rounds a neighbour may lag behind; 0 makes the rounds synchronous. On the complete graph a mean
            is applied so many rounds late, and no step is lost. On other graphs, and with None, late values cost steps.
        parts, outer_lr, outer_momentum, seconds: any of these makes the rounds a stream (Streaming DiLoCo). Each sends
            one of `parts` parts, whose mean moves shared weights `slack` rounds later by an outer step; by default 1
            part, and a plain mean. `seconds` is the length of a pass of `steps`. On the direct route a stream takes
            `weight` and `reduce` too.
        min_peers: a round waits until at least this many neighbours are alive.
        max_workers: how many worker numbers the run can give out. With it, workers that are not in `urls` can join, and
            two workers are enough to begin after `timeout_s`.
        join: for such a worker, the URL of any member's Redis, with the password that all nodes have.
        timeout_s: how long to wait for absent workers at startup.
        lease_s: a worker that sends no heartbeat for this long counts as dead.
        stall_timeout_s: a worker that does not call `average` for this long, while another waits, is left out until it
            does. If it is not given, the limit follows the pace of the run instead; see `peers.activity`.
        divergence_limit: a worker whose update grows so many times, far beyond the others', is left out and takes a
            peer's values; see `peers.vectors.divergence`. 0 turns that off.
        access: certificates and a password for every Redis; None to use only the credentials in `urls`.
        take_over: whether to replace a running worker that has the same number.
        resume: the result of `state`, from this worker's checkpoint. Load the checkpoint's weights first.
        log: receives each log line.

    Attributes:
        values: float32, in the shape of the initial values. Modify or reassign it between rounds. With a module, it is
            a flat copy of the latest average.
        worker: this worker's number.
        round: the number of completed rounds, including those before this worker joined.
        peers: the other workers that contributed to the latest average.
        has_joined: whether the start, or the latest `average`, has taken a peer's values, round and `carry`.
        yielded: the values that this worker last gave up for a model with more work; else None.
        joint_with: after a stream has ended, the peers whose final values are known to be the same.

    Raises:
        SetupError, BusError: the other workers are absent or use different arguments, or a Redis is unreachable.
        LeaseExpiredError: every attempt to join the others has failed.
    """

    def __init__(
        self,
        run: str,
        worker: int | None,
        urls: Sequence[str],
        values: Any = None,
        *,
        module: Any = None,
        carry: Any = None,
        graph: str = "complete",
        degree: int | None = None,
        route: str = "direct",
        weight: float = 1.0,
        share: float = 1.0,
        reduce: str = "mean",
        byzantine: int = 1,
        codec: str = "raw",
        slack: int = 0,
        parts: int | None = None,
        outer_lr: float | None = None,
        outer_momentum: float | None = None,
        seconds: float | None = None,
        min_peers: int = 0,
        max_workers: int | None = None,
        join: str | None = None,
        timeout_s: float = 30.0,
        lease_s: float = 10.0,
        stall_timeout_s: float = PACED,
        divergence_limit: float = divergence.LIMIT,
        access: Access | None = None,
        take_over: bool = False,
        resume: Mapping[str, Any] | None = None,
        log: Callable[[str], None] = print,
    ):
        if isinstance(urls, str):
            # The message omits the value, which may contain a password.
            raise SetupError("`urls` must be a list with each worker's Redis URL, not a single string")
        if join is None and worker not in range(len(urls)):
            raise SetupError(
                f"`worker` must be at least 0 and less than {len(urls)}, the length of `urls`, but is {worker!r}"
            )
        if values is None and module is None:
            raise SetupError("there is nothing to average: pass a network as `module`, or an array as `values`")
        if values is not None and module is not None:
            raise SetupError("`values` and `module` are both given; pass only one of them")
        if codec not in CODECS:
            raise SetupError(f"`codec` must be one of {', '.join(CODECS)}, but is {codec!r}")
        arguments.check_share(route, share)
        arguments.check_divergence_limit(divergence_limit)
        self._tensors = None if module is None else Tensors(module)
        self.values = arguments.to_float32(values) if self._tensors is None else self._tensors.values
        self._streaming = stream = arguments.streaming_of(self.values.size, parts, outer_lr, outer_momentum, seconds)
        workers = len(urls) if join is None else MAX_SEATS
        arguments.check_route(route, graph, weight, reduce, byzantine, slack, workers, is_stream=stream is not None)
        self._weight = float(weight)
        self._watch = None if self._tensors is None else self._tensors.watch(log)
        self.round = 0
        self.peers: tuple[int, ...] = ()
        self.has_joined = False
        self._carry = Carry([] if carry is None else carry, self.values.nbytes)
        self._saved_rounds = arguments.parse_saved_rounds(resume)
        # Running statistics follow a site's data, whatever its scale.
        weights = [one.place for one in self._segments(codec_of("raw")) if not one.is_statistic]
        scale = (
            0.0
            if module is None and stream is None
            else divergence.rms(self.values.reshape(-1)[one] for one in weights)
        )
        growth = divergence.Growth(float(divergence_limit) if reduce == "mean" else 0.0, scale)
        self._history = History(trusts_work=reduce == "mean", growth=growth)
        self._history.load_state(resume and resume.get("history"))
        self._work = 1.0
        self.yielded: np.ndarray | None = None
        self.joint_with: tuple[int, ...] = ()
        # The shared weights and the velocity with which a stream's next incarnation begins, unless it joins.
        self._shared = arguments.parse_shared(resume, self.values.size)
        self._stream: StreamedAverage | None = None
        self._directory = None
        if join is not None or max_workers is not None:
            arguments.check_open_run(graph, urls, max_workers, join)
            contact = None if join is None else Contact(run, join, next(iter(urls), None), access, None, timeout_s)
            worker, self._directory = arguments.find_place(worker, urls, max_workers, contact, resume, log)
            self._directory.check_secret(access, has_run_key=False)
            urls = self._directory.planned
        assert worker is not None, "checked above"
        self.worker = worker
        topology = (
            build(graph, len(urls), degree=degree) if self._directory is None else OpenGraph(self._directory.seats)
        )
        near = topology.rendezvous_peers(worker)
        later = [peer for peer in topology.all_neighbours(worker) if peer not in near]
        if min_peers > len(near) + len(later):
            raise SetupError(
                f"`min_peers` is {min_peers}, but worker {worker} has only {len(near) + len(later)} neighbours; lower "
                "it"
            )
        agreed = {
            "values": list(self.values.shape) if self._tensors is None else str(self._tensors),
            "codec": codec,
            "slack": slack,
            "graph": f"{graph} of {len(urls)} workers, checksum {topology.digest}",
        }
        if route != "direct":
            agreed |= {"route": route, "reduce": reduce, "byzantine": byzantine, "route protocol": PROTOCOL}
        if stream is not None:
            agreed |= {"stream": str(stream), "reduce": reduce, "byzantine": byzantine}
        elif route == "direct" and graph == "complete" and slack:
            stream = Streaming(1, OuterStep(), None)
            agreed["late means"] = "corrected"
        elif route == "direct" and slack != 0:
            log(f"warning: with this `slack`, {STALE_GOSSIP}; use slack=0, or a number on the complete graph")
        if self._directory is not None:
            agreed["max_workers"] = self._directory.seats
        if carried := self._carry.describe():
            agreed["carry"] = carried
        dtypes = [(self.values.size, "float32")] if self._tensors is None else self._tensors.dtypes
        encoding = Compact(dtypes) if codec == "raw" else codec_of(codec)
        agreed |= {} if encoding.is_exact else AGREED
        limits: dict[str, Any] = {"slack": slack, "min_peers": min_peers, "norm_gate": 0.0, "lease_s": lease_s}
        limits |= {"timeout_s": timeout_s, "share": float(share)}
        limits |= {"stall_timeout_s": stall_timeout_s, "follows_pace": stall_timeout_s is PACED}

        if stream is not None and stream.seconds:
            limits["margin_s"] = slack * stream.seconds
        if self._directory is not None:
            limits["begin_with"] = min(2, len(urls))

        def open_route(lease: LeaseKeeper) -> Route:
            if stream is not None:
                options = ExchangeOptions(**limits, exchange="parameters", reduce=reduce, byzantine=byzantine)
                return self._open_stream(stream, None if route == "direct" else len(urls), encoding, options)
            if route == "direct":
                on_graph = GraphAverage(self._bus, topology, encoding, dtypes, Options(**limits), lease, log, weights)
                on_graph.roster.growth = growth.begin()
                return on_graph
            plan = Plan(self._segments(encoding), len(urls))
            rule = weighted_mean if reduce == "mean" else unweighted(reduce, byzantine)
            shared = self._bus, plan, rule, float(weight), ExchangeOptions(**limits, exchange="parameters"), log
            if not slack:
                return SynchronousAverage(*shared)
            return StaleAverage(*shared, self.values.reshape(-1), may_overwrite=self._tensors is not None)

        def open_bus(
            connect_timeout_s: float = timeout_s, needs_all: bool = True, may_take_over: bool = False
        ) -> RedisBus:
            guests, newcomers = (self._directory.guests(), self._directory.newcomers) if self._directory else ([], {})
            if self._directory is not None and self.worker in guests:
                find_node(Contact(run, "", None, access, None, connect_timeout_s), self._directory, self.worker, log)
            return RedisBus(
                run,
                self.worker,
                urls if self._directory is None else self._directory.urls(),
                os.urandom(6).hex(),
                peers=[peer for peer in near if peer < len(urls)],
                later=later + [peer for peer in near if peer >= len(urls)],
                connect_timeout_s=connect_timeout_s,
                patience_s=lease_s if self.worker in guests else max(lease_s, 30.0),
                log=log,
                may_take_over=may_take_over,
                access=access,
                needs_all=needs_all and self._directory is None,
                newcomers=newcomers,
            )

        def check_own_link(start: Start) -> None:
            if stream is not None and stream.seconds:
                part_bytes = encoding.encoded_bytes(self.values.size // stream.parts)
                check_link(self._bus, start, part_bytes, stream.seconds, None if route == "direct" else share)

        self._open_route, self._check_link = open_route, check_own_link
        self._open_bus = open_bus
        self._agreed, self._options, self._log = agreed, Options(**limits), log
        self._workers, self._near = topology.workers, near
        # The bytes of earlier incarnations.
        self._sent_before = self._received_before = 0
        self._bus = self._open_bus(may_take_over=take_over)

        self._activity = activity.Activity()
        with activity.using(self._activity):
            start = self._meet(self._saved_rounds, self._options)
        is_resumed = stream is not None and start.kind == "together" and self.round > 0
        self._outdated_marks = list(digests.decode_marks(self._bus.finished()).values()) if is_resumed else []
        if start.kind == "together" and self._saved_rounds and self.round < self._saved_rounds[-1]:
            log(f"resumes after round {self.round}, the newest of which all workers have a checkpoint")
        self._saved_rounds = [round for round in self._saved_rounds if round <= self.round]

    # --- incarnations -------------------------------------------------------------------------

    def _meet(self, rounds: list[int], options: Options) -> Start:
        """Meet the others on the open bus. A join that fails is repeated as a new incarnation.

        Args:
            rounds: those after which this worker could continue, if no run is in progress.
        """
        for _ in range(self._workers + SPARE_JOINS):
            try:
                return self._begin(rounds, options)
            except PeersError as error:
                if not can_heal(error):
                    raise
                self._reconnect(error)
        return self._begin(rounds, options)

    def _begin(self, rounds: list[int], options: Options) -> Start:
        """Begin the incarnation of the open bus, which is closed if that fails."""
        # With `begin_with`, workers that all follow each other agree on who begins.
        follows_all = options.begin_with is not None and len(self._near) + 1 == self._workers
        is_new = self._directory is not None and self.worker >= len(self._directory.planned) and not any(rounds)
        keeper = DirectoryKeeper(self._bus, self._directory, options.lease_s, self._log) if self._directory else None

        def check_members() -> Collection[int]:
            # A newcomer without a state never begins by itself.
            if is_new and time.monotonic() - rendezvous.member_seen_at > max(options.timeout_s, options.lease_s):
                raise AbsentError("the other workers have finished, or become unreachable, before this one could join")
            return ()

        with contextlib.ExitStack() as stack:
            stack.callback(self._bus.close)
            rendezvous = Rendezvous(
                self._bus,
                self._agreed,
                options,
                self._log,
                self._fail,
                may_replay=False,
                workers=None if follows_all else self._workers,
                peers=self._near,
                watch=check_members,
                newcomers=keeper,
                implied={"route": "direct"},
                history=self._history if len(self._near) + 1 == self._workers and options.slack is not None else None,
            )
            stack.callback(rendezvous.close)
            self._lease = rendezvous.lease
            self._route = self._open_route(self._lease)
            stack.callback(self._route.close)
            rendezvous.claim(rounds)
            start = rendezvous.meet(rounds, {})
            if is_new:
                self._check_link(start)
            rendezvous.attach(self._route.roster, options.slack or 0)
            stack.callback(HangWatch(self._bus, self._lease, options, self._log).close)

            self.has_joined = start.kind == "join"
            with joining(self._lease.check):
                take = partial(self._carry.take, self._bus)
                self.round, values = self._route.start(start, self.values.reshape(-1), take)
            if self.has_joined:
                self._set_values(values)
                self._lease.joined(self.round)
            if self._stream is not None:
                self._shared = self._stream.exchange.weight_rule.vectors()
            self._exit_stack = stack.pop_all()
        return start

    def _open_stream(self, stream: Streaming, seats: int | None, codec: Codec, options: ExchangeOptions) -> Route:
        exchange = stream.exchange(self._bus, seats, codec, self.values.reshape(-1), options, self._log)
        exchange.weight_rule.load(exchange.weight_rule.vectors() | self._shared)
        statistics = [segment.span for segment in self._segments(codec) if segment.is_statistic]
        clock = PassClock(stream.seconds) if stream.seconds and options.slack else None
        if self._streaming is None:
            self._stream = LateAverage(exchange, self.worker, statistics, codec.is_exact)
        else:
            self._stream = StreamedAverage(exchange, self.worker, statistics, clock)
        return self._stream

    def _reconnect(self, error: PeersError) -> None:
        """Replace the closed bus. This worker's own Redis may be away for long, and the others' need not answer."""
        self._log(f"{error}; meeting the others again")
        timeout_s = max(self._options.stall_timeout_s, OUTAGE_S)
        bus = self._open_bus(connect_timeout_s=timeout_s, needs_all=False)
        self._sent_before, self._received_before = self.sent_bytes, self.received_bytes
        self._bus = bus

    def _healing(self, action: Callable[[], None]) -> None:
        """Run an action, and again in a new incarnation whenever the others have continued without this worker."""
        with activity.using(self._activity):
            while True:
                try:
                    return action()
                except PeersError as error:
                    if not can_heal(error):
                        raise
                    self._heal(error)

    def _heal(self, error: PeersError) -> None:
        """Become a new incarnation: join the others, or continue with those that heal too."""
        self._exit_stack.close()
        self._reconnect(error)
        self.values = self._read_values().reshape(np.shape(self.values))
        if isinstance(error, OutrankedError):
            self.yielded = self.values.copy()
        has_diverged = isinstance(error, divergence.DivergedError)
        if has_diverged:
            self._history.work = 0.0

        start = self._meet([] if has_diverged else [self.round], dataclasses.replace(self._options, begin_with=1))
        if has_diverged and not self.has_joined:
            raise AbsentError(f"{error}; no other worker is left to give it new weights, so do not use its own")
        if self._history.is_left_out and not self.has_joined and self._read_marks():
            raise AbsentError("the others have finished while a broken link kept this worker out; use their model")
        self.peers = tuple(sorted(start.incarnations))
        self._saved_rounds = [round for round in self._saved_rounds if round <= self.round]
        if not self.peers:
            self._log(f"the others have finished or are unreachable; continuing alone after round {self.round}")

    def _read_marks(self) -> dict[int, digests.Mark]:
        """Those of the workers that have finished this history since it was resumed."""
        marks = digests.decode_marks(self._bus.finished())
        return {
            worker: one
            for worker, one in marks.items()
            if one.history == self._history.identity and one not in self._outdated_marks
        }

    def _fail(self, error: BaseException) -> None:
        self._route.roster.fail(error)

    # --- the values ---------------------------------------------------------------------------

    def _segments(self, codec: Codec) -> list[Segment]:
        """The spans of weights and of buffers. A buffer may be a variance, which a difference could make negative."""
        if self._tensors is None:
            return [Segment(Slice(0, self.values.size), codec)]
        exact = codec if codec.is_exact else codec_of("raw")
        return [Segment(span, exact if is_buffer else codec, is_buffer) for span, is_buffer in self._tensors.spans()]

    def _read_values(self) -> np.ndarray:
        """The current values, float32 (size,)."""
        if self._tensors is not None:
            # This releases the previous average before the next one arrives.
            self.values = self._tensors.read()
        elif self._stream is not None:
            # A stream changes the array, which may be the caller's.
            self.values = np.array(self.values, np.float32, order="C")
        return np.ascontiguousarray(self.values, np.float32).reshape(-1)

    def _set_values(self, average: np.ndarray) -> None:
        """Store `average`, float32 (size,), in `values` and in the module."""
        if self._tensors is not None:
            self._tensors.write(average)
        self.values = average.reshape(self.values.shape)

    def average(self, work: float | None = None) -> np.ndarray:
        """Run one round: replace `values` by the weighted average with the neighbours, and return it.

        A worker that was left out or cut off takes a peer's values, round and `carry` instead; see `has_joined`.

        Args:
            work: in a stream, the steps or samples since the last round, by which this worker counts; 1 by default.

        Raises:
            PeersError: this worker cannot continue.
        """
        if work is not None:
            arguments.check_work(work, self._weight, self._streaming)
        self._work = 1.0 if work is None else float(work)
        if self._stream is not None:
            self._stream.exchange.work = self._weight * self._work
        self.has_joined = False
        self._activity.has_pace = True
        if self._watch is not None:
            self._watch.end_pass()
        self._healing(self._run_round)
        if self._watch is not None:
            self._watch.begin_pass()
        return self.values

    def steps(self, rounds: int) -> Iterator[int]:
        """Yield step numbers from 0 until `round` is `rounds`, and average after each pass of `seconds`.

        Raises:
            SetupError: `seconds` is not given.
            PeersError: as `average`.
        """
        if self._streaming is None or self._streaming.seconds is None:
            raise SetupError("`steps` needs the length of a pass; pass `seconds` to Averaging")
        step = 0
        while self._stream is not None and self.round < rounds:
            length_s = self._stream.begin_pass(self.round + 1)
            first, ends_s = step, time.monotonic() + (self._streaming.seconds if length_s is None else length_s)
            while step == first or time.monotonic() < ends_s:
                yield step
                step += 1
                self._activity.note_progress()
            self.average(step - first)

    def _run_round(self) -> None:
        if self.has_joined:
            return
        local_values = self._read_values()
        self._activity.note_progress()
        roster = self._route.roster
        roster.check()
        if not roster.company(self.round).returning:
            self._carry.withdraw(self._bus)

        average, self.peers = self._route.average(self.round + 1, local_values, partial(self._carry.offer, self._bus))
        self.round += 1
        self._set_values(average)
        roster.note_round(self.round, self._work)
        self._lease.progress(self.round)

    def state(self) -> dict[str, Any]:
        """Return the state to save beside the weights: a small dict that JSON and `torch.save` can serialise.

        A stream adds copies of its shared weights and velocity: tensors with `module`, else arrays.
        When all workers restart with `resume`, they continue from the latest round for which all have a checkpoint.
        """
        if self.round not in self._saved_rounds:
            self._saved_rounds = [*self._saved_rounds, self.round][-SAVED:]
        state: dict[str, Any] = {"rounds": list(self._saved_rounds), "history": self._history.state()}
        if self._streaming is not None:
            copy = np.copy if self._tensors is None else self._tensors.tensor_of
            state["shared"] = {name: copy(vector) for name, vector in self._shared.items()}
        if self._directory is not None:
            listing = msgspec.json.encode(self._directory.listing(self._options.lease_s))
            state |= {"worker": self.worker, "directory": listing.decode()}
        return state

    @property
    def void_rounds(self) -> int:
        """How many rounds of a stream have not moved the shared weights, since this worker last started or joined."""
        return 0 if self._stream is None else int(self._stream.exchange.stats()["void_rounds"])

    @property
    def sent_bytes(self) -> int:
        """Total bytes sent since this worker started."""
        return self._sent_before + self._bus.sent_bytes

    @property
    def received_bytes(self) -> int:
        """Total bytes received since this worker started."""
        return self._received_before + self._bus.received_bytes

    def __enter__(self) -> Averaging:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        """Leave the run, after healing if necessary. The neighbours can still read this worker's final values."""
        try:
            if kind is None:
                self._healing(self._finish)
        finally:
            self._exit_stack.close()

    def _finish(self) -> None:
        self._activity.note_progress()
        self._lease.leaving()
        self._route.finish(self.round, lambda change: self._set_values(change(self._read_values())))
        if self._streaming is not None and (side := self._history.at_end(self._route.roster.side())) is not None:
            ours = digests.Mark(
                self._bus.incarnation, side.history, self.round, side.work, digests.digest_of([self.values])
            )
            self._bus.mark_finished(msgspec.msgpack.encode(ours), KEY_TTL_S)
            self.joint_with = digests.compare(self._bus, side, ours, self._read_marks, self._options.lease_s, self._log)
