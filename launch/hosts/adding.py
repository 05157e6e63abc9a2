"""Adds hosts to a run that trains on. Each becomes a newcomer with its own Redis; see `peers.membership.directory`."""

import contextlib
import json
from collections.abc import Mapping, Sequence
from typing import Any

from degan.errors import UsageError
from degan.settings.loading import FILE as SETTINGS
from degan.settings.security import CA, NEWCOMER, PASSWORD
from degan.utils.logs import Log
from launch.hosts import starting
from launch.hosts.control import RemoteRun
from launch.hosts.places import Place
from launch.hosts.plan import HostsPlan
from launch.hosts.reach import find_addresses
from launch.hosts.ssh import ConnectionLostError, Host


def invitation(plan: HostsPlan, remote: RemoteRun, new: Sequence[Host], host_info: Mapping[str, Any]) -> dict[str, str]:
    """The newcomers' secrets and settings; empty if these hosts can be added only by a restart."""
    # The user's own run key never passes through this machine.
    for place in remote.active if plan.experiment.security.folder is None else ():
        if place.live and (answer := place.ask("read_newcomer"))["files"]:
            has_tls = all(host_info[host.target]["redis_with_tls"] for host in new if host.has_redis)
            has_room = answer["room"] >= sum(host in new for host in plan.hosts)
            return dict(answer["files"]) if has_room and (has_tls or CA not in answer["files"]) else {}
    return {}


def add(
    plan: HostsPlan, remote: RemoteRun, host: Host, host_info: Mapping[str, Any], files: dict[str, str], log: Log
) -> None:
    """Start the workers of one host. Raises as `Host.ask`, and then leaves nothing there."""
    members = [place for place in remote.active if place.live]
    place = Place(host, host.ask("prepare", name=plan.experiment.name, folder=None)["folder"], [])
    try:
        secrets = place.ask("write_newcomer", files=files, code=plan.code_files)["folder"]
        place.ask("write_run", settings=files[SETTINGS], code=plan.code_files)
        place.url = member = next((one for one in members if one.host.target == host.redis_host), members[0]).url
        if host.has_redis:
            login = {"worker": NEWCOMER} if CA in files else {"password": files[PASSWORD]}
            program = host_info[host.target]["redis_with_tls" if CA in files else "redis"]
            node = place.ask("start_redis", program=program, port=host.port, **login)
            found = find_addresses([*(one.host for one in members), host], host_info, {host.target: node}, {})
            place.url = starting.url_of(found[host.target], node["port"], has_tls=CA in files)

        override = f"security.folder={json.dumps(secrets, ensure_ascii=False)}"
        own = place.url if host.has_redis else None
        for _ in range(plan.hosts.count(host)):
            place.workers.append(place.ask("enrol", override=override, member=member, own=own)["number"])
    except ConnectionLostError, UsageError:
        with contextlib.suppress(ConnectionLostError, UsageError):
            place.ask("end", is_done=True)
        raise

    remote.places = [*(one for one in remote.places if one.host.target != host.target), place]
    starting.record(plan, remote, place, ["--set", override, "--join", member, *(["--redis", own] if own else [])])
    remote.save()
    remote.copy.update_settings(plan.out / SETTINGS)
    starting.start_workers(plan, place)
    remote.poll()
    data = (
        "takes an absent worker's shard, or shares another's until the next start"
        if plan.experiment.splits_one_dataset
        else "reads its own data"
    )
    for number in place.workers:
        log.log(f"w{number} on {host.target} joins without its own state, takes a peer's model, and {data}")
