"""Connection setup for all modes: the bus, the values that must match across workers, and fault injection."""

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import degan.settings
from degan.core.runtime.gate import Gate
from degan.core.runtime.requirements import Requirements
from degan.outgoing import fields as outgoing_fields
from degan.outgoing.policy import Outgoing
from degan.settings.credentials import access_of
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.leader import MAX_PASS_S
from degan.settings.schema.modes.optional import optional_settings
from degan.storage.runs.environment import version_of
from degan.storage.runs.provenance import fingerprint_of
from degan.training.learner.protocol import Learner
from peers.all_reduce.layout import PROTOCOL
from peers.bus.interface import Bus
from peers.bus.redis.bus import RedisBus
from peers.bus.redis.tls import Access
from peers.bus.redis.url import RedisUrl
from peers.chaos.attacks import Attack
from peers.chaos.faults import ENV_VARIABLE, WIRE_HOOKS, Faults, attack_of
from peers.chaos.faulty_bus import FaultyBus, inject
from peers.doctor.checkup import admit
from peers.doctor.node import NodeRequirements
from peers.membership.lease import heartbeat_s
from peers.membership.processes import is_dead
from peers.options import Options
from peers.wire.header import VERSION

# The key of `release()` in a hello.
RELEASE = "degan (release)"

if TYPE_CHECKING:
    from peers.membership.directory import Directory

# The timeout for a worker's own Redis with `bus.on_isolation: wait`: effectively unlimited.
FOREVER_S = 1e7
# How long `open_briefly` retries an unreachable relay.
BRIEF_TIMEOUT_S = 10.0
# The factor on `bus.norm_gate` in passes by the clock, where a fast worker's update is expected to be larger.
SPEED_RATIO = 10
MAX_SHOWN_URLS = 8


def open_bus(
    settings: Experiment,
    worker: int,
    log: Callable[[str], None],
    may_take_over: bool = False,
    needs: Requirements | None = None,
    peers: Sequence[int] | None = None,
    later: Sequence[int] = (),
    home: Path | None = None,
    *,
    outgoing: Outgoing,
    is_rejoining: bool = False,
) -> Bus:
    """Connect to this worker's Redis and to its peers'; every outgoing message is checked by `Gate`.

    Args:
        may_take_over: whether to replace a live worker with this worker's number.
        needs: the requirements of one worker, for the check that each node can serve the run; None for no check.
        peers: the workers whose streams this worker follows (reads); None for all others.
        later: further workers that it may follow in later rounds.
        home: this worker's folder, where outgoing messages are recorded.
        outgoing: what the gate lets out.
        is_rejoining: whether this worker has trained before, so that a peer's host may have died since.

    Raises:
        degan.settings.UsageError: `peers` is only a number, so there are no addresses; or a secret cannot be used.
        peers.errors.UnreachableError: a Redis does not answer, or cannot serve the run.
    """
    if isinstance(settings.peers, int):
        urls = [f"redis://host{number}:6380" for number in range(min(settings.peers, MAX_SHOWN_URLS))]
        raise degan.settings.UsageError(
            "peers: a number is for the local launcher (degan local ...); to start workers by hand, use degan new "
            f"--hosts, or replace that line in the file with these two: `peers: [{', '.join(urls)}]` (one URL "
            "for each worker, with your host names) and `connect_timeout_s: 600` (the time to start them all)"
        )
    access, run_key = access_of(settings, worker)
    urls = _urls(settings)
    connect_timeout_s = FOREVER_S if settings.bus.on_isolation == "wait" else settings.connect_timeout_s
    if (directory := directory_of(settings, home)) is not None:
        if worker in directory.guests() and home is not None:
            from degan.core.runtime import newcomers
            from peers.membership.enrolment import Contact, find_node

            find_node(Contact(settings.name, "", None, access, run_key, connect_timeout_s), directory, worker, log)
            if directory.newcomers[worker].moves:
                newcomers.write(home, directory.listing(settings.bus.lease_s))
        urls = directory.urls()
        directory.check_secret(access, run_key is not None)
        # Every worker follows all, and no newcomer's node is needed at the start.
        peers = [peer for peer in range(settings.workers) if peer != worker]
        later = [peer for peer in range(settings.workers, settings.max_workers) if peer != worker]
    guests = () if directory is None else directory.guests()
    followed = None if peers is None else len(peers) + len(later)

    def check(url: str, client: Any, is_own: bool) -> None:
        if needs is not None:
            admit(client, node_requirements(settings, url, needs, is_own, access, run_key, followed, worker, urls))

    bus = RedisBus(
        run=settings.name,
        worker=worker,
        urls=urls,
        incarnation=_new_incarnation(settings),
        peers=tuple(peer for peer in range(settings.workers) if peer != worker) if peers is None else peers,
        later=later,
        connect_timeout_s=connect_timeout_s,
        # A guest moves to another Redis instead of waiting for its own.
        patience_s=max(settings.bus.lease_s, 0 if worker in guests else settings.connect_timeout_s),
        full_patience_s=settings.bus.stall_timeout_s,
        log=log,
        may_take_over=may_take_over,
        access=access,
        run_key=run_key,
        admit=check,
        needs_all=begin_with(settings) is None and not is_rejoining,
        newcomers=() if directory is None else directory.newcomers,
    )
    if settings.splits_one_dataset and not outgoing.sends("digest"):
        log("with noise, workers send no digest of their dataset, so they cannot check that they use the same data")
    gate: Bus = Gate(bus, settings, home, outgoing=outgoing)
    return _with_faults(gate, settings) if ENV_VARIABLE in os.environ else gate


def open_briefly(settings: Experiment, worker: int, home: Path | None = None, *, outgoing: Outgoing) -> Gate:
    """Connect to this worker's Redis for a few commands outside of training, without following any peer.

    Raises:
        UsageError, peers.errors.UnreachableError: as `open_bus`.
    """
    access, run_key = access_of(settings, worker)
    directory = directory_of(settings, home)
    bus = RedisBus(
        run=settings.name,
        worker=worker,
        urls=_urls(settings) if directory is None else directory.urls(),
        incarnation=_new_incarnation(settings),
        peers=(),
        connect_timeout_s=BRIEF_TIMEOUT_S,
        patience_s=BRIEF_TIMEOUT_S,
        full_patience_s=BRIEF_TIMEOUT_S,
        access=access,
        run_key=run_key,
    )
    return Gate(bus, settings, home, outgoing=outgoing)


def _new_incarnation(settings: Experiment) -> str:
    """Create a unique name for the keys of all streams and boards."""
    return settings.security.incarnation_prefix + os.urandom(6).hex()


def node_requirements(
    settings: Experiment,
    url: str,
    needs: Requirements,
    is_own: bool,
    access: Access,
    run_key: bytes | None,
    followed: int | None = None,
    worker: int | None = None,
    urls: Sequence[str] = (),
) -> NodeRequirements:
    """What to check at the node with this URL: the workers that share it, and their requirements.

    Args:
        followed: how many workers each worker follows, and is followed by; None for all others.
        worker: the worker to which the credentials belong.
        urls: each worker's Redis, if there are more than in `peers`; empty for a free number.
    """
    # Two workers of one node may have different logins.
    node = RedisUrl.of(url).place
    urls = urls or _urls(settings)
    workers = tuple(number for number, one in enumerate(urls) if one and RedisUrl.of(one).place == node)
    # A worker that is alone on its node does not count as a reader of it.
    readers = settings.max_workers - (len(workers) == 1)
    if followed is not None:
        readers = min(readers, followed * len(workers))
    return NodeRequirements(
        url=url,
        run=settings.name,
        workers=workers,
        is_own=is_own,
        needed_bytes=len(workers) * needs.redis_bytes,
        step_bytes=len(workers) * needs.step_bytes,
        lease_s=settings.bus.lease_s,
        beat_s=heartbeat_s(settings.bus.lease_s),
        is_dead=is_dead,
        readers=readers,
        access=access,
        run_key=run_key,
        worker=worker,
    )


def _with_faults(bus: Bus, settings: Experiment) -> Bus:
    """Wrap the bus in a `FaultyBus` if `DEGAN_FAULTS` has faults for it."""
    plan = Faults.parse(os.environ[ENV_VARIABLE], settings.max_places).for_worker(bus.worker, WIRE_HOOKS)
    return FaultyBus(bus, plan, inject) if plan.faults else bus


def begin_with(settings: Experiment) -> int | None:
    """How many workers a run needs to begin or continue; None for all of them, within the connect timeout."""
    if settings.bus.begin_with is None and settings.bus.on_isolation == "wait":
        return settings.workers
    return settings.bus.begin_with


def limits(settings: Experiment) -> dict[str, Any]:
    """The timeouts and limits for dealing with peers, by their names in `peers.options.Options`."""
    bus = settings.bus
    # A worker that joins, or is not in the cohort, waits for a whole round.
    training_s = optional_settings(settings.mode).local_time_s or 0.0
    return {
        "begin_with": begin_with(settings),
        "min_peers": bus.min_peers,
        "norm_gate": bus.norm_gate,
        "offences": bus.offences,
        "lease_s": bus.lease_s,
        "timeout_s": settings.connect_timeout_s,
        "stall_timeout_s": bus.stall_timeout_s + 2 * training_s,
        "follows_pace": bus.stall_timeout_s == (MAX_PASS_S if settings.is_script else Options.stall_timeout_s),
        "finish_timeout_s": bus.finish_timeout_s,
    }


def node_addresses(settings: Experiment) -> dict[int, str]:
    """The address of each worker's Redis, without its password; empty if `peers` is a number."""
    return {worker: str(RedisUrl.of(url)) for worker, url in enumerate(_urls(settings))}


def _urls(settings: Experiment) -> list[str]:
    return settings.peers if isinstance(settings.peers, list) else []


def directory_of(settings: Experiment, home: Path | None) -> Directory | None:
    """None for a run that takes no new workers, or has no addresses. Raises UsageError."""
    if settings.bus.max_workers is None or isinstance(settings.peers, int):
        return None
    from degan.core.runtime import newcomers

    return newcomers.load(settings.peers, settings.max_workers, home)


def agreed_values(settings: Experiment, learner: Learner, facts: dict[str, Any]) -> dict[str, Any]:
    """The values on which all workers must agree (settings, data, networks, protocol), by dotted path."""
    return degan.settings.between_workers(settings) | {
        **outgoing_fields.redact_metadata(settings, facts),
        "protocol": PROTOCOL if settings.mode.traits.all_reduces else VERSION,
        **learner.facts,
    }


def release() -> str:
    """The first two numbers of degan's version. Workers compare them, but no digest has them."""
    return ".".join((version_of("degan") or "unknown").split(".")[:2])


def injected_attack(bus: Bus, log: Callable[[str], None]) -> Attack | None:
    """The attack that `DEGAN_FAULTS` assigns to this worker, for tests and benchmarks; logs it as intended.

    Raises:
        peers.errors.SetupError: an unknown attack.
    """
    name = attack_of(os.environ.get("DEGAN_FAULTS", ""), bus.worker)
    if name is None:
        return None
    log(f"this worker is byzantine: {name}, as DEGAN_FAULTS asks")
    return Attack(name)


def fingerprint(agreed: dict[str, Any]) -> bytes:
    """An 8-byte hash of `agreed_values()`, sent in every message header."""
    return fingerprint_of(agreed)
