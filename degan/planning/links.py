"""The mode settings that fit the links between hosts, for `degan doctor` and `degan new`. It has no I/O and no torch.

All traffic is assumed to take the longest round trip and the lowest rate. Where the whole model is sent within a step,
only the route is chosen. Elsewhere workers train by the clock, and a part is sent while training continues:

    MARGIN x a part's transfer <= T        delay = slack x T, in steps

The delay costs quality (`benchmarks.streaming.quality`), so the slack is never raised to hide a dead worker.

A GAN's recipe has its own rule, `for_recipe`, which also takes the hosts' speeds.
"""

import math
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace

from degan.settings.schema.bus import STREAM_LEASE_S
from degan.settings.schema.modes import Mode
from degan.settings.schema.modes.all_reduce import ALL_REDUCE
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.optional import optional_settings
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.settings.schema.modes.streaming_diloco import StreamingDiLoCo
from peers.doctor.link import Link
from peers.options import MAX_OVERTIME_PASSES

# The all-reduce costs votes; the busiest worker must receive this much less. It takes 80 ms at 100 Mbit/s.
MIN_SAVED_BYTES = 1_000_000
ALL_REDUCE_ROUND_TRIPS = 3
# Bytes per value. The codecs that are not listed take one or less.
VALUE_BYTES = {"raw": 4, "float16": 2, "bfloat16": 2, "sign": 0.13}
MARGIN = 2
SLACK = 2
MAX_DELAY_STEPS = 100
# Both by `is_gan`. A GAN gains only from frequent means; an outer step needs the progress of many steps.
MIN_STEPS_PER_PASS = {True: 3, False: 12}
RECIPES: dict[bool, dict[str, Any]] = {
    True: {"name": "partial_exchange", "exchange": "parameters", "codec": "int8", "parts": 2},
    False: {"name": "streaming_diloco", "codec": "float16", "parts": 4},
}
# (parts, slack) of a recipe that exchanges in every step, by what it sends, and by rising delay. The first with
# `GOOD_SHARE` of the possible steps is taken. For longer delays passes by the clock are as good, and send less.
IN_EVERY_STEP = {"gradients": [(2, 1), (2, 2), (4, 1), (4, 2)], "parameters": [(4, 2)]}
GOOD_SHARE = 0.8
# Raw gradients are kept down to this share, because passes would change their rule.
MIN_SHARE = {"gradients": 0.5, "parameters": GOOD_SHARE}
# A worker's own time in a round, and for each value of each worker; measured with the sign codec on one core.
ROUND_S, VALUE_S = 0.001, 2e-9
# A GPU trains meanwhile, but the worker must keep starting its steps.
MAX_EXCHANGE_SHARE = 0.5
# A recipe's pass outlasts the slowest host's step, and a part's transfer, by this factor.
PASS_MARGIN, PASS_PARTS, PASS_SLACK = 1.2, 2, 1
# In long runs four workers gained much with passes of 8 steps, and no recall with 32 (benchmarks/more_workers).
MAX_PASS_STEPS = 12
# Passes this short cost no quality there, so a smaller loss to unequal hosts is reason enough for them.
SHORT_PASS_STEPS, GOOD_SHARE_OF_HOSTS = 2, 0.9


class Advice(NamedTuple):
    """The settings of `mode`, empty if there is nothing to recommend, and the reason in one line."""

    mode: dict[str, Any]
    reason: str
    may_not_pay: bool = False


def worst(links: Collection[Link]) -> Link:
    """The longest round trip with the lowest rate."""
    return Link(max(link.round_trip_s for link in links), min(link.bytes_s for link in links))


def prefers_all_reduce(links: Collection[Link], workers: int, part_bytes: float) -> bool:
    """Whether the bytes that the route saves outweigh its votes and, if `links` are known, its round trips."""
    in_flight_bytes = math.prod(worst(links)) if links else 0
    saved_bytes = (workers - 1 - 2 * (workers - 1) / workers) * part_bytes
    return saved_bytes >= max(MIN_SAVED_BYTES, (ALL_REDUCE_ROUND_TRIPS - 1) * in_flight_bytes)


def transfer_s(link: Link, workers: int, part_bytes: float, all_reduces: bool) -> float:
    """The time until every worker has the mean of a part."""
    if all_reduces:
        return ALL_REDUCE_ROUND_TRIPS * link.round_trip_s + 2 * (workers - 1) / workers * part_bytes / link.bytes_s
    return link.round_trip_s + (workers - 1) * part_bytes / link.bytes_s


def recommend(links: Collection[Link], workers: int, values: int, step_s: float, is_gan: bool) -> Advice:
    """The mode for a model of `values` weights, whose training step takes `step_s`."""
    link = worst(links)

    def route_and_time(part_bytes: float) -> tuple[str, float]:
        all_reduces = prefers_all_reduce(links, workers, part_bytes)
        return ALL_REDUCE if all_reduces else "direct", transfer_s(link, workers, part_bytes, all_reduces)

    _, whole_s = route_and_time(values * VALUE_BYTES["float16"])
    times = f"a mean of the whole model takes {whole_s:.2g} s, and a step {step_s:.2g} s"
    if whole_s <= step_s:
        best = "; for a GAN, average the gradients, as degan new does on random shards" if is_gan else ""
        return Advice({}, f"{times}, so workers can exchange in every step{best}")

    recipe = RECIPES[is_gan]
    route, part_s = route_and_time(values * VALUE_BYTES.get(recipe["codec"], 1) / recipe["parts"])
    shortest_ms = 1000 * max(MARGIN * part_s, MIN_STEPS_PER_PASS[is_gan] * step_s)
    pass_s = math.ceil(round(shortest_ms, 6)) / 1000  # A rounding error must not add a millisecond.
    delay_steps = round(SLACK * pass_s / step_s)
    outlook = f"more machines paid up to a delay of {MAX_DELAY_STEPS} steps, for a small language model"
    if is_gan:
        outlook = (
            "with such passes, distant hosts did not beat one for the GANs measured; use them for data that cannot move"
        )
    elif delay_steps > MAX_DELAY_STEPS:
        outlook = f"above {MAX_DELAY_STEPS}, one machine may learn faster; train fewer weights, or use faster links"
    mode = recipe | {"slack": SLACK, "local_time_s": pass_s, "route": route}
    reason = f"{times}; sent in parts, means have a delay of {delay_steps:,} steps; {outlook}"
    if (SLACK + MAX_OVERTIME_PASSES) * pass_s <= STREAM_LEASE_S:
        reason += "; a dead worker can pause the others for up to a lease"
    return Advice(mode, reason, delay_steps > MAX_DELAY_STEPS)


def for_recipe(mode: PartialExchange, links: Collection[Link], values: int, steps_s: Sequence[float]) -> Advice:
    """The parts, the slack and the passes for a recipe's exchange of `values` weights.

    Args:
        steps_s: the time of each worker's training step.
    """

    def share_with(choice: tuple[int, int], workers: int = len(steps_s)) -> float:
        counted = replace(mode, parts=choice[0], slack=choice[1], local_time_s=None)
        of_host = min(1.0, max(steps_s) / _shortest_round_s(workers, values / choice[0]))
        return min(of_host, useful_share(counted, links, values, steps_s[:workers]) or 0.0)

    part_bytes = round_bytes(replace(mode, parts=PASS_PARTS), values)
    part_s = transfer_s(worst(links), len(steps_s), part_bytes, mode.traits.all_reduces)
    part_s = max(part_s, _shortest_round_s(len(steps_s), values / PASS_PARTS))
    pass_s = float(f"{PASS_MARGIN * max(part_s, *steps_s):.2g}")
    pass_steps = round(pass_s / min(steps_s))
    are_passes_as_good = mode.exchange == "parameters" and pass_steps <= SHORT_PASS_STEPS

    parts, slack = choice = max(IN_EVERY_STEP[mode.exchange], key=lambda one: min(GOOD_SHARE, share_with(one)))
    are_alike = _share_at_one_pace(steps_s) >= (GOOD_SHARE_OF_HOSTS if are_passes_as_good else GOOD_SHARE)
    if are_alike and share_with(choice) >= MIN_SHARE[mode.exchange]:
        reason = f"an exchange in every step fits these hosts, in {parts} parts with a slack of {slack}"
        return Advice({"parts": parts, "slack": slack, "local_time_s": None}, reason)

    reason = (
        f"with an exchange in every step, {'the links' if are_alike else 'the slowest host'} would leave "
        f"{share_with(choice):.0%} of the possible steps, so workers exchange every {pass_s:g} s, "
        f"after up to {pass_steps:,} steps"
    )
    fitting = [workers for workers in range(2, len(steps_s)) if share_with(choice, workers) >= GOOD_SHARE]
    if are_alike and fitting:
        reason += f"; the links are too slow for {len(steps_s)} workers, and more than {fitting[-1]} may gain little"
    if pass_steps > MAX_PASS_STEPS:
        remedy = "use faster links" if part_s > max(steps_s) else "leave out the slowest host"
        reason += f"; above {MAX_PASS_STEPS}, the fastest host may do as well alone, so {remedy}"
    return Advice(
        {"parts": PASS_PARTS, "slack": PASS_SLACK, "local_time_s": pass_s}, reason, pass_steps > MAX_PASS_STEPS
    )


def _shortest_round_s(workers: int, part_values: float) -> float:
    """The time between two exchanges that a worker's CPU allows, on any link."""
    return (ROUND_S + VALUE_S * workers * part_values) / MAX_EXCHANGE_SHARE


def _share_at_one_pace(steps_s: Sequence[float], pass_s: float = 0.0) -> float:
    """The share of their possible steps that workers take at the slowest one's pace. A pass has at least one step."""
    steps = sum(max(1.0, pass_s / step_s) for step_s in steps_s)
    return steps / max(pass_s, *steps_s) / sum(1 / step_s for step_s in steps_s)


def useful_share(mode: Mode, links: Collection[Link], values: int, steps_s: Sequence[float]) -> float | None:
    """The expected share of their possible steps that workers take; None for a mode without an estimate."""
    share = training_share(mode, links, len(steps_s), values, max(steps_s))
    if share is None or (isinstance(mode, PartialExchange) and mode.slack is None):
        return share
    return share * _share_at_one_pace(steps_s, optional_settings(mode).local_time_s or 0.0)


def round_bytes(mode: PartialExchange | Federated, values: int) -> float:
    """What a worker publishes in a round. `parts: auto` counts as the 8 with which it begins."""
    parts = 1 if isinstance(mode, Federated) else 8 if mode.parts == "auto" else mode.parts
    return values * VALUE_BYTES.get(mode.codec, 1) / parts


def steps_per_pass(mode: Mode) -> int:
    """The training steps between two exchanges, without `local_time_s`."""
    return mode.local_steps if isinstance(mode, Federated | StreamingDiLoCo) else 1


def training_share(mode: Mode, links: Collection[Link], workers: int, values: int, step_s: float) -> float | None:
    """The expected share of their time in which equally fast workers train; None for a mode without an estimate."""
    if not isinstance(mode, PartialExchange | Federated):
        return None
    link = worst(links)
    all_reduces = mode.traits.all_reduces
    round_s = transfer_s(link, workers, round_bytes(mode, values), all_reduces)
    pass_s = mode.local_time_s or step_s * steps_per_pass(mode)
    if isinstance(mode, Federated):
        # A leader sends the model, and then reads the answers.
        return pass_s / (pass_s + round_s * (1 if all_reduces else 2))
    if mode.slack == 0:
        return pass_s / (pass_s + round_s)
    if mode.slack is None:
        return 1.0
    # A reader fetches up to `slack` parts in one round trip. That divides the round trips, but not the bytes.
    wire_s = transfer_s(link._replace(round_trip_s=0), workers, round_bytes(mode, values), all_reduces)
    return pass_s / max(pass_s, wire_s + (round_s - wire_s) / mode.slack)
