"""Partitioned gradients behind the interface of `Averaging`, so that the ledger checks them too.

The change of the values since the last round is the gradient, and the optimiser adds what the exchange returns.
"""

import numpy as np

from peers.all_reduce.exchange import ReducedExchange
from peers.all_reduce.layout import Plan, ReduceLayout, Segment
from peers.averaging import Averaging
from peers.exchange.exchange import Exchange
from peers.exchange.layout import ExchangeLayout
from peers.exchange.options import Options
from peers.vectors.partition import Schedule

FINGERPRINT = b"gradient"


class GradientLoop(Averaging):
    """`replica` has the weights; with `own="lookahead"`, `values` adds this worker's pending gradients to them."""

    def __init__(self, run, *, own, parts, values, **options):
        self._own, self._schedule, self.replica = own, Schedule(values.size, parts), values.copy()
        super().__init__(run, values=values, **options)

    def _open_route(self):
        options = Options(**self._limits, exchange="gradients", own=self._own, keep_rounds=32)
        codec, self.values = self._method.encoding, self.replica.copy()
        if self._method.route == "direct":
            layout = ExchangeLayout(self._schedule, codec, 0, FINGERPRINT)
            exchange = Exchange(self._bus, layout, self.replica, options, self._log)
        else:
            plans = [Plan([Segment(part, codec)], len(self._urls)) for part in self._schedule.slices]
            exchange = ReducedExchange(self._bus, ReduceLayout(FINGERPRINT), plans, self.replica, options, self._log)
        return GradientRoute(exchange, self.replica, self.worker)


class GradientRoute:
    def __init__(self, exchange, replica, worker):
        self._exchange, self._replica, self._worker = exchange, replica, worker
        self.roster, self.close = exchange.roster, exchange.close

    def _values(self):
        return self._replica + (0 if self._exchange.pending is None else self._exchange.pending)

    def start(self, start, values, take):
        def load(vectors, facts):
            take(facts)
            self._replica[:] = vectors["replica"]

        return self._exchange.start(start, start.step, {"replica": values.size}, load), self._values()

    def average(self, round, values, give):
        self._replica += self._exchange.exchange(values - self._values())
        self._exchange.serve(lambda: ({"replica": self._replica.copy()}, give()))
        return self._values(), tuple(one for one in self._exchange.contributors if one != self._worker)

    def finish(self, round, update):
        if (rest := self._exchange.finish(np.zeros_like(self._replica))) is not None:
            self._replica += rest
        update(lambda values: self._replica)
