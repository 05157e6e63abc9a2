"""The cost of the norm gate and the robust rules: one worker's own work in a round, with and without them.

    python benchmarks/rules.py [--values N] [--parts N] [--workers N ...]

The exchange rule alone, without a wire: copy out, encode, screen, reduce, apply, of one part in a round; in seconds of
this process, as the median of many rounds. The gate's part is a share of the mean without a gate in the same run. Of
raw values it has to measure the norms, and is compared with the bare distances.
"""

from __future__ import annotations

import argparse
import random
import statistics
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import numpy as np

from benchmarks.table import finish, show
from degan.training.codecs import build_codec
from peers.exchange.exchange import make_rule
from peers.exchange.layout import ExchangeLayout
from peers.exchange.options import Options
from peers.types import PeerMessage
from peers.vectors.buffers import BufferPool
from peers.vectors.partition import Schedule
from peers.vectors.reduce import RULES, norm

VALUES = 4_240_320  # DEGAN's model.
CODECS = ("float16", "raw")
# The gate's part of the rule's work where the readers have the norms; and its time over that of the bare sums where it
# has to measure: an exact codec sends weights, from which the last agreed ones are subtracted first.
SHARE, OVER_BARE = 0.25, 1.25
KINDS = {"mean, no gate": ("mean", 0.0), "mean": ("mean", 10.0), **{rule: (rule, 10.0) for rule in RULES}}


class Worker:
    """One worker's exchange rule for parameters, and the messages of its peers in every round."""

    def __init__(self, kind: str, codec: str, values: int, parts: int, workers: int):
        rule, gate = KINDS[kind]
        self._layout = ExchangeLayout(Schedule(values, parts), build_codec(codec), 0, b"benchmrk", (), True)
        self._mine, self._buffers, self._round = np.zeros(values, np.float32), BufferPool(workers + 4), 0
        rules = Options(slack=0, exchange="parameters", reduce=rule, norm_gate=gate)
        peers = tuple(range(1, workers))
        self._rule = make_rule(rules, 0, self._layout, self._mine, self._buffers)
        drawn, largest = np.random.default_rng(0), self._layout.largest.size
        self._theirs = {peer: drawn.standard_normal(largest, np.float32) * np.float32(1e-3) for peer in peers}

    def round(self) -> float:
        """Seconds of the main thread, without reading and decoding the messages of the others."""
        self._round += 1
        part = self._layout.schedule.slice(self._round)
        began = time.process_time()
        leaving = self._rule.offer(self._round, part, self._mine)
        spent_s = time.process_time() - began
        for _ in self._rule.encode(leaving, {}):
            pass
        items = []
        for peer, change in self._theirs.items():
            values = self._buffers.take(part.size)
            values[:] = change[: part.size]
            items.append(
                PeerMessage(
                    *("part", peer, "a", self._round, part, values),
                    extras=dict(leaving.extras),
                    norm=norm(values),
                )
            )
        began = time.process_time()
        self._rule.collect(self._round, self._mine, items, len(items))
        spent_s += time.process_time() - began
        for item in items:
            self._buffers.give(item.values)
        return spent_s

    def bare(self) -> float:
        """Seconds for the distances of all contributions of a part, in plain numpy."""
        vectors = [self._mine[: self._layout.largest.size], *self._theirs.values()]
        last, scratch = vectors[-1], np.empty_like(vectors[0])
        began = time.process_time()
        for vector in vectors:
            np.subtract(vector, last, out=scratch)
            np.dot(scratch, scratch)
        return time.process_time() - began


def main(words: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--values", type=int, default=VALUES)
    parser.add_argument("--parts", type=int, default=4)
    parser.add_argument("--workers", type=int, nargs="+", default=[3, 8])
    parser.add_argument("--rounds", type=int, default=40)
    arguments = parser.parse_args(words)
    rows, bars = [], []
    for workers in arguments.workers:
        for codec in CODECS:
            made = {kind: Worker(kind, codec, arguments.values, arguments.parts, workers) for kind in KINDS}
            times: dict[str, list[float]] = {kind: [] for kind in (*KINDS, "bare distances")}
            order = random.Random(0)
            for _ in range(arguments.rounds):
                # In another order each time: a rule pays for what the one before it has left in the caches.
                for kind in order.sample(list(KINDS), len(KINDS)):
                    times[kind].append(made[kind].round())
                times["bare distances"].append(made["mean"].bare())
            middle = {kind: statistics.median(found[len(found) // 4 :]) for kind, found in times.items()}
            gate_s = middle["mean"] - middle["mean, no gate"]
            label = f"{workers} workers, {codec}"
            rows.append({"a round, in ms": label} | {kind: 1000 * found for kind, found in middle.items()})
            if codec == "raw":
                over = gate_s / middle["bare distances"]
                bars.append((f"the gate over the bare distances, {label}", over, OVER_BARE, over <= OVER_BARE))
            else:
                share = gate_s / middle["mean, no gate"]
                bars.append((f"the gate's share of the rule's work, {label}", share, SHARE, share <= SHARE))
    show(f"{arguments.values:,} values in {arguments.parts} parts", rows)
    return finish("rules", bars, {"rows": rows})


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
