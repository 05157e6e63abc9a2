"""One incarnation of a worker, as a user's loop drives it: through `Averaging`, `Exchange` or `ReducedExchange`."""

import contextlib
import json
import os
from typing import NamedTuple

import numpy as np
import torch

from peers.all_reduce.exchange import ReducedExchange
from peers.all_reduce.layout import ReduceLayout
from peers.averaging import Averaging
from peers.exchange.exchange import Exchange
from peers.exchange.layout import ExchangeLayout
from peers.exchange.options import Options
from peers.membership.rendezvous import Policy, Rendezvous
from peers.types import Cursor
from peers.vectors.partition import Schedule
from peers.vectors.reduce import weighted_mean
from tests.peers.draws.reference import plans_of, repaired, rounded

# Nothing waits for these, unless the test fails.
TIMEOUTS = {"lease_s": 20.0, "timeout_s": 20.0, "stall_timeout_s": 30.0}


class Output(NamedTuple):
    """What a round returns and reports.

    Attributes:
        peers: the other contributors, where the product names them.
        applied: by peer, the last round that has been applied, where that depends on timing.
        pending: for `own: lookahead`.
        buffers: their average.
        stats, stop_at, lost: of an exchange, and of its roster.
    """

    values: np.ndarray
    peers: tuple[int, ...] | None = None
    applied: dict[int, int] | None = None
    pending: np.ndarray | None = None
    buffers: np.ndarray | None = None
    stats: dict | None = None
    stop_at: int | None = None
    lost: tuple[int, ...] = ()


class RemoteArray:
    """A `peers.rules.remote.Remote` that is an array."""

    def __init__(self, array):
        self.array, self.size = array, array.size

    def read(self, part):
        copy = self.array[part.start : part.stop].copy()
        return lambda: copy

    def write(self, part, values):
        self.array[part.start : part.stop] = values

    def add(self, part, values):
        self.array[part.start : part.stop] += values

    def clear(self, part):
        self.write(part, 0)

    def divide(self, divisor):
        self.array /= np.float32(divisor)

    def accumulate(self, other):
        self.array += other.array

    def beside(self, values):
        return RemoteArray(values.copy())


class AveragingCaller:
    """Meets the other workers, and then runs one round with each `step`.

    Args:
        node: has the `run`, the `urls` and the `log`, and opens a `bus`.
        saved: the result of `checkpoint`, or None.
    """

    def __init__(self, draw, worker, node, saved):
        self._draw, self._worker = draw, worker
        values, state = saved or (rounded(draw, draw.initial(worker)), None)
        self._module = _module_of(draw) if draw.has_module else None
        if self._module is not None:
            self._write_module(values)
        self._carried_round = np.array([-1])
        self._mean = Averaging(
            node.run,
            worker,
            node.urls,
            values if self._module is None else None,
            module=self._module,
            init_sync=False,
            carry=[self._carried_round] if draw.carries else None,
            route=draw.route,
            # It connects up to four workers completely. With a slack "complete" is a stream; see test_streaming.py.
            graph="exponential" if draw.slack and draw.route == "direct" else "complete",
            weight=draw.weights[worker] if draw.weights else 1.0,
            share=draw.shares[worker],
            reduce=draw.reduce,
            byzantine=draw.byzantine,
            codec=draw.codec,
            slack=draw.slack,
            resume=state,
            log=node.log,
            **TIMEOUTS,
        )
        self._stack = contextlib.ExitStack()
        self._stack.enter_context(self._mean)
        # Before a module has rounded them.
        self.first_values = self._mean.values.copy()
        assert self._carried_round == (self.round if draw.carries and self._mean.has_joined else -1)

    @property
    def round(self):
        return self._mean.round

    def read(self):
        if self._module is None:
            return self._mean.values.copy()
        return torch.cat([tensor.float() for tensor in self._module.state_dict().values()]).numpy()

    def _write_module(self, values):
        for tensor, (span, _) in zip(self._module.state_dict().values(), self._draw.spans(), strict=True):
            tensor.copy_(torch.from_numpy(values[span]))

    def step(self, values, is_last, asks_to_stop):
        if self._module is not None:
            self._write_module(values)
        elif self._draw.is_in_place(self._worker, self.round):
            self._mean.values[:] = values
        else:
            self._mean.values = values.copy()
        given = self._mean.values
        self._carried_round[:] = self.round + 1
        average = self._mean.average()

        assert average is self._mean.values
        if self._module is not None:
            np.testing.assert_array_equal(self.read(), rounded(self._draw, average), "the module is not the average")
        elif not np.shares_memory(given, average):
            np.testing.assert_array_equal(given, values, "the caller's array has changed")
            given[:] = np.nan
        return Output(average.copy(), self._mean.peers)

    def checkpoint(self):
        return repaired(self.read()), json.loads(json.dumps(self._mean.state()))

    def finish(self):
        self._stack.close()
        return Output(self._mean.values.copy())

    leave = finish

    def close(self):
        """Without a goodbye, as after an exception."""
        self._stack.__exit__(RuntimeError, RuntimeError(), None)


def _module_of(draw):
    module = torch.nn.Module()
    for number, tensor in enumerate(draw.tensors):
        zeros = torch.zeros(tensor.size, dtype=getattr(torch, tensor.dtype))
        if tensor.is_buffer:
            module.register_buffer(f"tensor{number}", zeros)
        else:
            module.register_parameter(f"tensor{number}", torch.nn.Parameter(zeros))
    return module


class ExchangeCaller:
    """See `AveragingCaller`."""

    def __init__(self, draw, worker, node, saved):
        self._draw, self._worker = draw, worker
        self._values = rounded(draw, draw.initial(worker))
        options = Options(
            slack=draw.slack,
            exchange=draw.exchange,
            own=draw.own,
            share=draw.shares[worker],
            reduce=draw.reduce,
            byzantine=draw.byzantine,
            norm_gate=0.0,
            offences=0,
            replay_rounds=draw.replay_rounds,
            **TIMEOUTS,
        )
        with contextlib.ExitStack() as stack:
            bus = node.bus(node.run, worker, node.urls, os.urandom(6).hex())
            stack.callback(bus.close)
            self._exchange = exchange = self._open(bus, options, node.log)
            rendezvous = Rendezvous(bus, {}, options, node.log, exchange.roster.fail, Policy(may_replay=False))
            stack.callback(rendezvous.close)
            stack.callback(exchange.close)
            self._lease = rendezvous.lease

            checkpoints = []
            if saved:
                round, self._values, arrays, metadata = saved
                checkpoints = [round]
                exchange.load_state(arrays, metadata)
            rendezvous.claim(checkpoints)
            start = rendezvous.meet(checkpoints, {})
            self.round = exchange.start(start, start.step, {"weights": draw.size}, self._adopt)
            if start.kind == "join":
                exchange.catch_up(self._values)
                self._lease.joined(self.round)
            self._stack = stack.pop_all()
        self.first_values = self.read()

    def _open(self, bus, options, log):
        draw = self._draw
        if draw.route == "direct":
            schedule, may_be_whole = Schedule(draw.size, draw.parts), draw.exchange == "parameters"
            layout = ExchangeLayout(schedule, draw.build_codec(), 2, b"testtest", may_be_whole=may_be_whole)
            return Exchange(bus, layout, self._values, options, log)

        reduce = weighted_mean if draw.weights else None
        exchange = ReducedExchange(
            bus, ReduceLayout(b"testtest", 2), plans_of(draw), self._values, options, log, reduce
        )
        if draw.weights:
            exchange.weight = draw.weights[self._worker]
        return exchange

    def _adopt(self, vectors, metadata):
        assert list(vectors) == ["weights"] and metadata == {"note": 7}
        self._values = vectors["weights"]

    def read(self):
        return self._values.copy()

    def _vector(self, values):
        """Hold these values. The product must not rely on an array of an earlier round."""
        if not self._draw.is_in_place(self._worker, self.round):
            self._values[:] = np.nan
            self._values = np.empty_like(values)
        self._values[:] = values
        return RemoteArray(self._values) if self._draw.is_remote(self._worker, self.round) else self._values

    def step(self, values, is_last, asks_to_stop):
        draw, exchange, vector = self._draw, self._exchange, self._vector(values)
        assert exchange.exchange(vector, lambda: is_last and draw.ends_in_sync) is vector
        self.round += 1
        self._lease.progress(self.round)
        if asks_to_stop:
            exchange.ask_to_stop(self.round)
        exchange.serve(lambda: ({"weights": self.read()}, {"note": 7}))

        peers = applied = None
        if draw.route == "all_reduce":
            peers = tuple(worker for worker in exchange.contributors if worker != self._worker)
        elif draw.exchange == "gradients" and draw.own == "immediate":
            applied = self.applied()
        pending = None if exchange.pending is None else exchange.pending.copy()
        buffers = exchange.average(draw.buffers(self._worker, self.round)) if draw.averages_buffers else None
        reports = exchange.stats(), exchange.roster.stop_at, exchange.roster.company(0).lost
        return Output(self.read(), peers, applied, pending, buffers, *reports)

    def applied(self):
        return {int(peer): Cursor.from_plain(one).round for peer, one in self._exchange.state()[1]["followed"].items()}

    def checkpoint(self):
        # Taking a checkpoint must not use up any state.
        for _ in range(2):
            if self._draw.completes:
                self._exchange.complete()
            arrays, metadata = self._exchange.state()
        arrays = {name: array.copy() for name, array in arrays.items()}
        return self.round, self.read(), arrays, json.loads(json.dumps(metadata))

    def finish(self):
        is_gradient = self._draw.exchange == "gradients"
        vector = self._vector(np.zeros_like(self._values) if is_gradient else self.read())
        before = self.read()
        self._lease.leaving()
        is_used = self._exchange.finish(vector) is not None
        return Output(self.read() if is_used else before)

    def leave(self):
        self._exchange.leave(is_resumable=True)

    def close(self):
        self._stack.close()
