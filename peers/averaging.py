"""Decentralised averaging of weights, or of any float array, for a custom training loop.

    with Averaging("digits", worker, urls, module=net) as mean:
        while mean.round < 100:
            train_some_steps(net)
            mean.average()

Each worker runs this program with its own number. `urls` lists every worker's Redis, in the same order on all hosts. A
program without torch passes an array as `values`, and reads the average from that attribute.

Invariants: a round waits for live neighbours, and for a dead one only until its lease expires. A restarted worker
copies the values and the round number from a neighbour, and continues with the others.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Mapping, Sequence
from types import TracebackType
from typing import Any

import numpy as np

from peers.bus.redis.bus import RedisBus
from peers.bus.redis.tls import Access
from peers.codecs.compact import Compact
from peers.codecs.differences import AGREED, Content, Differences
from peers.codecs.registry import build as codec_of
from peers.errors import SetupError
from peers.graphs.graph import build
from peers.neighbours.differences import DifferenceSharing, renewal_rounds
from peers.neighbours.layout import StateLayout
from peers.neighbours.neighbours import Neighbours
from peers.neighbours.options import Options
from peers.neighbours.sharing import MODEL, FullSharing
from peers.neighbours.states import NeighbourState
from peers.session.references import References
from peers.session.rendezvous import Rendezvous
from peers.vectors.tensors import Tensors

__all__ = ["Access", "Averaging"]

KIND = "values"
# The dense codecs. The others drop so much that the average would need a step size.
CODECS = ("raw", "float16", "bfloat16", "int8", "int8_zstd")
# How many checkpointed rounds are remembered. Workers that stop together differ by one or two.
SAVED = 8


class Averaging:
    """Averages one worker's values with those of all workers, or of its neighbours on a graph.

    Args:
        run: the name of the run, included in every Redis key.
        worker: this worker's number, counted from 0.
        urls: each worker's Redis, in worker order; several workers may share one.
        values: the initial values, of any shape. They are converted to float32, and should be equal on all workers.
        module: instead of `values`, a `torch.nn.Module` or a list or dict of tensors, on any device. The average is
            written into its parameters and floating-point buffers.
        graph, degree: the communication graph; see `peers.graphs.graph`.
        codec: the wire encoding: raw, float16, bfloat16, int8 or int8_zstd. A lossy codec encodes differences, and what
            it drops is sent later. With raw, a module's 16-bit tensors take 16 bits.
        slack: how many rounds a neighbour may lag behind; 0 makes the rounds synchronous.
        min_peers: a round waits until at least this many neighbours are alive.
        timeout_s: how long to wait for absent workers at startup.
        lease_s: a worker that sends no heartbeat for this long counts as dead.
        stall_timeout_s: how long a round waits for a live neighbour; must exceed the training time between two rounds.
        access: certificates and a password for every Redis; None to use only the credentials in `urls`.
        take_over: whether to replace a running worker that has the same number.
        resume: the result of `state`, from this worker's checkpoint. Load the checkpoint's weights first.
        log: receives each log line.

    Attributes:
        values: float32, in the shape of the initial values. Modify or reassign it between rounds. With a module, it is
            a flat copy of the latest average.
        round: the number of completed rounds, including those before this worker joined.
        peers: the other workers that contributed to the latest average.

    Raises:
        SetupError, BusError: the other workers are absent or use different arguments, or a Redis is unreachable.
    """

    def __init__(
        self,
        run: str,
        worker: int,
        urls: Sequence[str],
        values: Any = None,
        *,
        module: Any = None,
        graph: str = "complete",
        degree: int | None = None,
        codec: str = "raw",
        slack: int = 0,
        min_peers: int = 0,
        timeout_s: float = 30.0,
        lease_s: float = 10.0,
        stall_timeout_s: float = 600.0,
        access: Access | None = None,
        take_over: bool = False,
        resume: Mapping[str, Any] | None = None,
        log: Callable[[str], None] = print,
    ):
        if isinstance(urls, str):
            # The message omits the value, which may contain a password.
            raise SetupError("`urls` must be a list with each worker's Redis URL, not a single string")
        if worker not in range(len(urls)):
            raise SetupError(
                f"`worker` must be at least 0 and less than {len(urls)}, the length of `urls`, but is {worker!r}"
            )
        if values is None and module is None:
            raise SetupError("there is nothing to average: pass a network as `module`, or an array as `values`")
        if values is not None and module is not None:
            raise SetupError("`values` and `module` are both given; pass only one of them")
        if codec not in CODECS:
            raise SetupError(f"`codec` must be one of {', '.join(CODECS)}, but is {codec!r}")
        self._tensors = None if module is None else Tensors(module)
        self.values = _to_float32(values) if self._tensors is None else self._tensors.values
        self.round = 0
        self.peers: tuple[int, ...] = ()
        self._saved_rounds = _parse_saved_rounds(resume)
        topology = build(graph, len(urls), degree=degree)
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
        dtypes = [(self.values.size, "float32")] if self._tensors is None else self._tensors.dtypes
        encoding = Compact(dtypes) if codec == "raw" else codec_of(codec)
        agreed |= {} if encoding.is_exact else AGREED
        layout = StateLayout(b"averages", {KIND: (self.values.size, encoding)})
        options = Options(
            slack=slack,
            min_peers=min_peers,
            norm_gate=0.0,
            lease_s=lease_s,
            timeout_s=timeout_s,
            stall_timeout_s=stall_timeout_s,
        )
        with contextlib.ExitStack() as stack:
            self._bus = RedisBus(
                run=run,
                worker=worker,
                urls=urls,
                incarnation=os.urandom(6).hex(),
                peers=near,
                later=later,
                connect_timeout_s=timeout_s,
                log=log,
                may_take_over=take_over,
                access=access,
            )
            stack.callback(self._bus.close)
            rendezvous = Rendezvous(
                self._bus,
                agreed,
                options,
                log,
                self._fail,
                may_replay=False,
                workers=len(urls),
                peers=near,
            )
            stack.callback(rendezvous.close)
            self._lease = rendezvous.lease
            self._neighbours = Neighbours(self._bus, layout, topology, options, rendezvous.lease, log)
            stack.callback(self._neighbours.close)
            rendezvous.claim(self._saved_rounds)
            start = rendezvous.meet(self._saved_rounds, {})
            # A worker that joins a running group has no step of its own, and adopts the group's.
            self.round = self._neighbours.start(start, start.step, {KIND: self.values.size}, self._load)
            self._sharing = FullSharing(self.values.size, encoding)
            if not encoding.is_exact:
                differences = Differences(encoding, [(size, Content.FLOATS) for size, _ in dtypes])
                references = References(self._bus, self._neighbours.submit, layout.fingerprint)
                self._sharing = DifferenceSharing(differences, references, KIND, renewal_rounds(topology, worker))
            self._sharing.begin(self.values.reshape(-1), self.round, {})
            if start.kind == "together" and self._saved_rounds and self.round < self._saved_rounds[-1]:
                log(f"resumes after round {self.round}, the newest of which all workers have a checkpoint")
            self._saved_rounds = [round for round in self._saved_rounds if round <= self.round]
            self._exit_stack = stack.pop_all()

    def _fail(self, error: BaseException) -> None:
        self._neighbours.roster.fail(error)

    def _load(self, vectors: Mapping[str, np.ndarray], _: dict[str, Any]) -> None:
        self._set_values(vectors[KIND])

    def _read(self, peer: int, state: NeighbourState) -> np.ndarray:
        return self._sharing.read(peer, state._replace(vectors={MODEL: state.vectors[KIND]}))

    def _set_values(self, average: np.ndarray) -> None:
        """Store `average`, float32 (size,), in `values` and in the module."""
        self.values = average.reshape(self.values.shape)
        if self._tensors is not None:
            self._tensors.write(average)

    def average(self) -> np.ndarray:
        """Run one round: replace `values` by the weighted average with the neighbours, and return it.

        Raises:
            PeersError: this worker cannot continue.
        """
        if self._tensors is None:
            local_values = np.ascontiguousarray(self.values, np.float32).reshape(-1)
        else:
            local_values = self._tensors.read()
        self.round += 1
        offer = self._sharing.offer(self.round, local_values)
        self._neighbours.post(self.round, {KIND: offer.vectors[MODEL]}, offer.extras)
        accepted = self._neighbours.take(self.round, offer.public, self._read)
        self.peers = tuple(accepted.vectors)
        mixed = self._neighbours.mix(accepted, offer.public)
        self._set_values(self._sharing.move(local_values, offer.public, mixed, accepted.weights[self._bus.worker]))
        self._neighbours.serve(lambda: ({KIND: self.values.reshape(-1).copy()}, {}))
        self._lease.progress(self.round)
        return self.values

    def state(self) -> dict[str, Any]:
        """Return the state to save beside the weights: a small dict that JSON and `torch.save` can serialise.

        When all workers restart with `resume`, they continue from the latest round for which all have a checkpoint.
        """
        if self.round not in self._saved_rounds:
            self._saved_rounds = [*self._saved_rounds, self.round][-SAVED:]
        return {"rounds": list(self._saved_rounds)}

    @property
    def sent_bytes(self) -> int:
        """Total bytes sent since this worker started."""
        return self._bus.sent_bytes

    @property
    def received_bytes(self) -> int:
        """Total bytes received since this worker started."""
        return self._bus.received_bytes

    def __enter__(self) -> Averaging:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        """Leave the run. The neighbours can still read this worker's final values."""
        with self._exit_stack:
            if kind is None:
                self._lease.leaving()
                self._neighbours.finish(self.round)


def _to_float32(values: Any) -> np.ndarray:
    """Return a float32 copy of the initial values."""
    try:
        array = np.array(values, np.float32)
    except (TypeError, ValueError, RuntimeError) as error:
        raise SetupError(
            f"`values` is not an array of numbers ({error}); pass a network or tensors as `module`"
        ) from None
    if not array.size:
        raise SetupError("`values` is empty, so there is nothing to average; pass at least one number")
    return array


def _parse_saved_rounds(state: Mapping[str, Any] | None) -> list[int]:
    """Return the checkpointed rounds in ascending order; empty for a fresh start."""
    if state is None:
        return []
    rounds = state.get("rounds") if isinstance(state, Mapping) else None
    if not isinstance(rounds, list) or not rounds or not all(isinstance(round, int) and round >= 0 for round in rounds):
        raise SetupError("`resume` is not a valid state; pass the unchanged result of `state` from the checkpoint")
    return sorted(rounds)
