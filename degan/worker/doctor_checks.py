"""The doctor's checks: first this host, then all nodes in parallel, then the links."""

import os
import shutil
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import torch

import degan.settings
from degan import assemble, datasets
from degan.core.job import capacity
from degan.core.runtime.connect import node_requirements
from degan.core.runtime.requirements import Requirements, float_bytes
from degan.data.base import Source
from degan.errors import UsageError
from degan.planning.links import for_recipe
from degan.settings.credentials import access_of, first_with_secrets
from degan.settings.peers_wording import degan_wording
from degan.settings.schema.data import POINT_DATASETS
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.storage.artifacts.learner_state import frozen_tensors, model_tensors
from degan.training import build
from degan.training.init.initial_weights import why_missing
from degan.training.learner.protocol import Learner
from degan.training.optim.names import is_moment
from degan.worker import device_check, doctor_links
from degan.worker.doctor_report import Section
from degan.worker.prepare import check_fit
from launch.hosts import protected
from launch.hosts.links import measure
from launch.hosts.own_node import is_here
from launch.hosts.ssh import Host
from launch.local import servers
from peers.bus.redis.client import connect, disconnect
from peers.bus.redis.diagnosis import printable
from peers.bus.redis.tls import Access
from peers.bus.redis.url import DatabaseAddress, RedisUrl
from peers.doctor.checkup import look
from peers.doctor.findings import FAIL, OK, WARN, Finding, format_bytes
from peers.doctor.link import Link
from peers.errors import UnreachableError

MAX_PARALLEL_CHECKS = 32
# The channels to assume if the data is missing; 3 for any other dataset.
ASSUMED_CHANNELS = {"digits": 1, "mnist": 1, "fashion-mnist": 1, "femnist": 1}
# Assumed for a dataset that is not downloaded yet. The numbers of users and films are MovieLens-small's.
ASSUMED_CLASSES = 10
NON_IMAGE_SHAPES = {**dict.fromkeys(POINT_DATASETS, (2,)), "movielens": (610, 9724)}


def check(settings: degan.settings.Experiment, file: str, out: Path, hosts: Sequence[Host] = ()) -> list[Section]:
    """Check everything; the first section is this host.

    Args:
        file: the experiment file that the settings were loaded from.
        out: the run folder that will be used.
        hosts: each worker's host, if the links are measured over SSH; else they are those from here to the nodes.
    """
    missing = why_missing(settings, 0) if isinstance(settings.peers, list) else ""
    if missing:
        settings = msgspec.structs.replace(settings, init_from=None)
    source, data = _check_data(settings)
    learner = _build_learner(settings, source)
    needs = assemble.needs(settings, learner)
    note = "" if source is not None else " (estimated, because the data is not here)"
    networks = Finding("networks", OK, f"{learner.size:,} values{note}; a worker needs {needs}")
    device = device_check.finding(settings, source)
    findings = [_settings_finding(settings, file, bool(hosts)), data, networks, device]
    if missing:
        findings.append(Finding("initial model", WARN, missing.partition("; ")[0], "another host must have it"))

    links, problems = measure(hosts)
    nodes = _check_nodes(settings, needs, links)
    local_workers = sum(len(node.workers) for node in nodes if node.is_own) if nodes or hosts else settings.places
    if not nodes and not hosts:
        findings.append(_check_local_redis())
    elif nodes and not local_workers:
        findings.append(Finding("this host", OK, "no node is here, so it runs no worker, or one on another's Redis"))

    findings.append(capacity.finding(settings, local_workers, learner.size, needs.redis_bytes))
    findings.append(_check_disk(settings, out, max(1, local_workers), _checkpoint_bytes(learner)))
    advice = _advice(settings, None if device.state == FAIL else source, learner.size, hosts, links, problems)
    return [
        Section("this host", (), True, findings),
        *nodes,
        *([Section("links", (), False, advice)] if advice else []),
    ]


def _advice(
    settings: degan.settings.Experiment,
    source: Source | None,
    values: int,
    hosts: Sequence[Host],
    links: dict[str, Link],
    problems: Sequence[str],
) -> list[Finding]:
    """The findings on the links. Without `source` no step is timed."""
    step_s = device_check.time_step(settings, source) if links and source is not None else 0
    if not step_s or source is None or not (other := doctor_links.partitioned(settings)):
        return doctor_links.findings(settings, links, problems, values, step_s)

    speeds, rows = doctor_links.speeds_of(hosts, settings.device) if hosts and not problems else ([], [])
    other_s = device_check.time_step(other, source)
    steps_s = [other_s / speed for speed in speeds or [1] * other.workers]
    assert isinstance(other.mode, PartialExchange), "only this mode is partitioned"
    in_parts = for_recipe(other.mode, links.values(), _build_learner(other, source).size, steps_s)
    return rows + doctor_links.findings(settings, links, problems, values, step_s, in_parts, speeds)


# --- nodes ------------------------------------------------------------------------------------------


def _workers_by_node(settings: degan.settings.Experiment) -> dict[str, tuple[int, ...]]:
    """The URL of each node, once, with the node's workers; empty if `peers` is a number."""
    if isinstance(settings.peers, int):
        return {}
    workers: dict[DatabaseAddress, list[int]] = {}
    urls: dict[DatabaseAddress, str] = {}
    for worker, url in enumerate(settings.peers):
        # Workers of one node may differ in their login, and in whether they specify its Unix socket.
        node = RedisUrl.of(url)
        workers.setdefault(node.place, []).append(worker)
        if node.near != node.far or node.place not in urls:
            urls[node.place] = url
    return {url: tuple(workers[place]) for place, url in urls.items()}


def _check_nodes(settings: degan.settings.Experiment, needs: Requirements, links: dict[str, Link]) -> list[Section]:
    """Check the nodes, and add the link to each that is not on this host to `links`."""
    nodes = _workers_by_node(settings)
    is_own = {url: is_here(url) for url in nodes}
    # The doctor connects as the first worker of this host. One that publishes on another's Redis has no node here.
    own_workers = sorted(worker for url in nodes if is_own[url] for worker in nodes[url])
    worker = first_with_secrets(settings, own_workers or range(settings.places))
    access, run_key = access_of(settings, worker)

    def check_node(url: str) -> Section:
        def keep(link: Link) -> None:
            if not is_own[url] and settings.workers > 1:
                links[f"this host to {RedisUrl.of(url)}"] = link

        if _is_stopped(url, access):
            return Section(str(RedisUrl.of(url)), nodes[url], is_own[url], _check_stopped_node(is_own[url]))
        with degan_wording():
            findings = look(node_requirements(settings, url, needs, is_own[url], access, run_key, worker=worker), keep)
        return Section(str(RedisUrl.of(url)), nodes[url], is_own[url], findings)

    with ThreadPoolExecutor(max_workers=MAX_PARALLEL_CHECKS) as pool:
        return list(pool.map(check_node, nodes))


def _check_stopped_node(is_own: bool) -> list[Finding]:
    """The findings for a node that its worker has yet to start."""
    findings = [Finding("reachable", OK, "the host answers, and its worker will start the Redis")]
    try:
        if is_own:
            findings.append(Finding("redis", OK, printable(f"the worker will use {protected.find_program()}")))
    except UsageError as error:
        seen, _, fix = printable(str(error)).partition("; ")
        findings.append(Finding("redis", FAIL, seen, fix))
    return findings


def _is_stopped(url: str, access: Access) -> bool:
    """Whether a node of the run's secret refuses connections."""
    if access.has_secret_for(url):
        try:
            disconnect(connect(RedisUrl.of(url).far, 0.0, access=access))
        except UnreachableError as error:
            return error.code == "refused"
    return False


def _check_local_redis() -> Finding:
    """Check for the server program that the local launcher would start."""
    try:
        return Finding("redis", OK, printable(f"the local launcher would use {servers.find('auto').about()}"))
    except UsageError as error:
        return Finding("redis", FAIL, "the local launcher has no server to start", printable(str(error)))


# --- this host --------------------------------------------------------------------------------------


def _settings_finding(settings: degan.settings.Experiment, file: str, has_hosts: bool) -> Finding:
    mode = settings.mode.__struct_config__.tag
    is_local = isinstance(settings.peers, int) and not has_hosts
    where = f"{settings.places} local workers" if is_local else f"{settings.places} workers"
    return Finding(
        "settings", OK, printable(f"{degan.settings.find_experiment(file)}: {settings.name}, {where}, {mode}")
    )


def _check_data(settings: degan.settings.Experiment) -> tuple[Source | None, Finding]:
    """Return the training data (None on failure) and a finding. Downloads nothing; image metadata is cached."""
    is_present = False
    try:
        # The dry run of the launcher checks the other folders of a list.
        settings = settings.at_site(0)
        summary = datasets.prepare(msgspec.structs.replace(settings.data, download=False))
        is_present = True
        source = datasets.load(settings.data, settings.image_size, "train")
        check_fit(settings, source)
    except UsageError as error:
        why, _, fix = printable(str(error)).partition("; ")
        if settings.data.download and settings.data.root is not None and not is_present:
            return None, Finding("data", WARN, f"not here yet: {why}", "nothing to do: data.download fetches it")
        return None, Finding("data", FAIL, why, fix)
    seen = printable("; ".join([summary.summary(), *summary.details(), *summary.warnings]))
    if summary.warnings:
        return source, Finding("data", WARN, seen, "check these files; the run uses them unchanged")
    return source, Finding("data", OK, seen)


def _build_learner(settings: degan.settings.Experiment, source: Source | None) -> Learner:
    """Build the networks that a worker trains, on the CPU."""
    side = settings.image_size
    guessed = NON_IMAGE_SHAPES.get(settings.data.name) or (ASSUMED_CHANNELS.get(settings.data.name, 3), side, side)
    shape, classes = (guessed, ASSUMED_CLASSES) if source is None else (source.sample_shape, len(source.classes))
    return build.build(settings, shape, classes, 0, torch.device("cpu"))


def _checkpoint_bytes(learner: Learner) -> int:
    """A checkpoint's approximate size: networks, optimiser state, and two parameter vectors for the mode's arrays."""
    networks = sum(
        tensor.numel() * tensor.element_size() for tensor in model_tensors(learner, frozen_tensors(learner)).values()
    )
    moments = {name: size for name, size in learner.sizes.items() if is_moment(name)}
    return networks + float_bytes(moments) + 8 * learner.size


def _check_disk(settings: degan.settings.Experiment, out: Path, local_workers: int, saved_bytes: int) -> Finding:
    """Compare the checkpoints' size with the free space at the run folder, which need not exist yet."""
    needed_bytes = local_workers * capacity.checkpoints_on_disk(settings, saved_bytes) * saved_bytes
    folder = next((path for path in (out, *out.absolute().parents) if path.exists()), Path("/"))
    where = printable(str(folder))
    if not folder.is_dir() or not os.access(folder, os.W_OK | os.X_OK):
        return Finding("disk", FAIL, f"nothing can be written in {where}", "choose another --out")
    try:
        free = shutil.disk_usage(folder).free
    except OSError as error:
        return Finding("disk", WARN, printable(f"the free space is unknown ({where}: {error.strerror})"))
    seen = (
        f"{format_bytes(free)} free in {where}; the checkpoints that are kept take about {format_bytes(needed_bytes)}"
    )
    if free < needed_bytes:
        return Finding("disk", FAIL, seen, "choose another --out, or lower run.keep_checkpoints")
    return Finding("disk", OK, seen)
