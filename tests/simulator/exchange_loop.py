"""Partial exchange behind the interface of `Averaging`, so that the ledger checks it too.

`own` is the setting for gradients, or "parameters". The change of the values since the last round is the gradient, and
the optimiser adds what the exchange returns.
"""

import copy

import numpy as np

from peers.all_reduce.exchange import ReducedExchange
from peers.all_reduce.layout import Plan, ReduceLayout, Segment
from peers.averaging import Averaging
from peers.exchange.exchange import Exchange
from peers.exchange.layout import ExchangeLayout
from peers.exchange.options import Options
from peers.vectors.partition import Schedule

FINGERPRINT = b"gradient"


class ExchangeLoop(Averaging):
    """`replica` has the weights; with `own="lookahead"`, `values` adds this worker's pending gradients to them."""

    def __init__(self, run, *, own, parts, values, **options):
        self._own, self._schedule, self.replica = own, Schedule(values.size, parts), values.copy()
        self._saved = (options["resume"] or {}).get("exchange")
        super().__init__(run, values=values, **options)

    def exchange_state(self):
        return {"exchange": copy.deepcopy(self._life.pattern.exchange.state())}

    def _open_route(self):
        has_weights = self._own == "parameters"
        kind = {"exchange": "parameters"} if has_weights else {"exchange": "gradients", "own": self._own}
        options = Options(**self._limits, **kind, keep_rounds=32)
        codec = self._method.encoding
        if self._method.route == "direct":
            layout = ExchangeLayout(self._schedule, codec, 0, FINGERPRINT, may_be_whole=has_weights)
            exchange = Exchange(self._bus, layout, self.replica, options, self._log)
        else:
            plans = [Plan([Segment(part, codec)], len(self._urls)) for part in self._schedule.slices]
            exchange = ReducedExchange(self._bus, ReduceLayout(FINGERPRINT), plans, self.replica, options, self._log)
        if self._saved:
            exchange.load_state(*self._saved)
        route = ExchangeRoute(exchange, self.replica, self.worker, has_weights)
        self.values = route.values()
        return route


class ExchangeRoute:
    def __init__(self, exchange, replica, worker, has_weights):
        self._has_weights = has_weights
        self.exchange, self._replica, self._worker = exchange, replica, worker
        self.roster, self.close = exchange.roster, exchange.close
        self.divergence = exchange.divergence

    def values(self):
        return self._replica + (0 if self.exchange.pending is None else self.exchange.pending)

    def start(self, start, values, take):
        def load(vectors, facts):
            take(facts)
            self._replica[:] = vectors["replica"]

        round = self.exchange.start(start, start.step, {"replica": values.size}, load)
        if start.kind == "join":
            self.exchange.catch_up(self._replica)
        return round, self.values()

    def average(self, round, values, give):
        if self._has_weights:
            self._replica[:] = self.exchange.exchange(values.copy())
        else:
            self._replica += self.exchange.exchange(values - self.values())
        self.exchange.serve(lambda: ({"replica": self._replica.copy()}, give()))
        return self.values(), tuple(one for one in self.exchange.contributors if one != self._worker)

    def finish(self, round, update):
        if self._has_weights:
            self.exchange.finish(self._replica)
        elif (rest := self.exchange.finish(np.zeros_like(self._replica))) is not None:
            self._replica += rest
        update(lambda values: self._replica)
