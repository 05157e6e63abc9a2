"""Fits the file of `degan new --hosts` to the links between its hosts: passes by the clock, or the route alone."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import degan.settings
from degan.cli import link_settings
from degan.errors import SettingsError
from degan.settings import Experiment, redis_urls
from degan.settings.schema.modes.all_reduce import ALL_REDUCE
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.utils.durations import duration
from degan.utils.logs import Log
from launch import processes
from launch.hosts.links import measure
from launch.hosts.ssh import Host
from launch.options import DefaultValue
from peers.doctor.link import Link

# Whether another algorithm fits the route shows only when it is rehearsed.
ALGORITHMS = ("partial_exchange", "streaming_diloco", "federated", "diloco")
# Unless the user gives the minutes, each part is averaged at least this often.
MIN_MEANS = 10
LOG_EVERY_S = 5


class Timing(NamedTuple):
    """The size of the model, and the time of a training step on this machine; 0 if unknown."""

    values: int = 0
    step_s: float = 0.0


def measure_peers(urls: list[str], python: str, ssh: str, log: Log) -> list[Link]:
    """Measure the links between the hosts of these Redis URLs, and show them. Empty if that is impossible."""
    command = tuple(processes.split_args("--ssh", ssh))
    hosts: dict[str, Host] = {}
    nodes = [redis_urls.parse(url, "--hosts") for url in urls]
    for node in nodes:
        hosts.setdefault(node.host, Host(node.host, node.host, python, command, has_address=True, port=node.port))
    if len(hosts) < 2:
        return []

    log.show("measuring the links between the hosts, over ssh; --no-measure skips this")
    links, problems = measure([hosts[node.host] for node in nodes])
    for name, link in links.items():
        log.show(f"  {name}: {link}")
    if problems:
        log.warn(f"warning: {'not all' if links else 'no'} links were measured: {problems[0]}")
    return list(links.values())


def with_passes(
    settings: Experiment,
    mode: str,
    blocks: dict[str, Any],
    lines: list[str],
    timing: Timing,
    links: Collection[Link],
    minutes: float | None,
) -> tuple[str, dict[str, Any], list[str]] | None:
    """The mode, blocks and lines of a plan that trains as long by the clock; None if the plan stays.

    It stays if the links are fast, or if the user or the recipe has chosen another mode than the recommended one.
    """
    advice = link_settings.recommend(links, settings.workers, *timing, settings.has_discriminator)
    name = advice.mode.get("name")
    if not name or name != settings.mode.__struct_config__.tag and not isinstance(mode, DefaultValue):
        return None

    run, pass_s = settings.run, advice.mode["local_time_s"]
    training_s = run.steps * link_settings.steps_per_pass(settings.mode) * timing.step_s
    passes = max(round(training_s / pass_s), 1 if minutes else MIN_MEANS * advice.mode["parts"])
    snapshot_every = max(1, round(run.snapshot_every * passes / run.steps))
    # An evaluation stays at a snapshot, whose checkpoint can then be the best.
    evaluate_every = min(passes, round(run.evaluate_every / run.snapshot_every) * snapshot_every)
    length = {"steps": passes, "snapshot_every": snapshot_every, "evaluate_every": evaluate_every}
    length["log_every"] = min(run.log_every, math.ceil(LOG_EVERY_S / pass_s))
    chosen = {key: value for key, value in advice.mode.items() if key != "name"}
    blocks = blocks | {"mode": blocks.get("mode", {}) | chosen, "run": blocks.get("run", {}) | length}
    line = f"so run.steps counts passes by the clock: {passes:,} of {pass_s:g} s, {duration(passes * pass_s)} in all"
    return name, blocks, [*lines, advice.reason, line]


def route_settings(experiment: Mapping[str, Any], values: int, links: Collection[Link] = ()) -> dict[str, str]:
    """The route to add to an experiment's `mode`; empty if the all-reduce does not pay, or does not fit the settings.

    Args:
        experiment: as parsed from its file.
        values: the size of the model; 0 if it is unknown.
    """
    if not isinstance(experiment["peers"], list) or experiment["mode"]["name"] not in ALGORITHMS:
        return {}
    route = {"route": ALL_REDUCE}
    try:
        settings = degan.settings.build({**experiment, "mode": experiment["mode"] | route})
    except SettingsError:
        return {}

    assert isinstance(settings.mode, PartialExchange | Federated), "only these have a route"
    part_bytes = link_settings.round_bytes(settings.mode, values)
    return route if link_settings.prefers_all_reduce(links, settings.workers, part_bytes) else {}


def cost_lines(settings: Experiment, timing: Timing, links: Collection[Link]) -> list[str]:
    """Say how much the workers on hosts will wait for each other."""
    mode = settings.mode
    if isinstance(settings.peers, int) or settings.workers < 2 or settings.is_discriminant:
        return []
    lines = []
    if isinstance(mode, PartialExchange) and mode.slack == 0:
        lines.append("every step waits for all workers, which needs near hosts of equal speed")
    if not links:
        return [*lines, "the settings are not fitted to the links; degan doctor --hosts recommends some"]
    if share := link_settings.training_share(mode, links, settings.workers, *timing):
        lines.append(f"with this machine's {timing.step_s:.2g} s a step, workers train about {share:.0%} of the time")
    return lines
