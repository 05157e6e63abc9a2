"""Observes a run from outside, through its nodes: which workers are alive, their progress, and stop requests.

An observer uses the credentials of one of the workers, and writes nothing but stop requests.
"""

import contextlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import redis

from peers.bus.parallel import ask_all
from peers.bus.redis.authenticate import Authenticator
from peers.bus.redis.client import disconnect, make_client
from peers.bus.redis.diagnosis import diagnose, explain_error
from peers.bus.redis.keys import Keys
from peers.bus.redis.tls import Access
from peers.bus.redis.url import RedisUrl
from peers.errors import BusError, MessageError
from peers.types import Lease

# The TTL of a stop request. A worker checks for one at each lease renewal.
STOP_REQUEST_TTL_S = 600


@dataclass(frozen=True)
class NodeStatus:
    """A worker's status, as read from its node.

    Attributes:
        lease: None if the worker has not started yet, or has exited.
        news: its latest statistics and metrics, as `degan.storage.runs.journal` publishes them; may be empty.
        used_bytes, limit_bytes: the used memory and the memory limit of its Redis; 0 for no limit.
        why: the reason why the status could not be read; empty on success.
        report: the final report that it wrote with `peers.bus.interface.Bus.put_report`; may be empty.
        mark: the finish mark that it wrote with `peers.bus.interface.Bus.put_finish_mark`; may be empty.
        code: the `peers.bus.redis.diagnosis.Cause.code` of `why`, if it is known.
    """

    lease: Lease | None = None
    news: dict[str, Any] = field(default_factory=dict)
    used_bytes: int = 0
    limit_bytes: int = 0
    why: str = ""
    report: dict[str, Any] = field(default_factory=dict)
    mark: bytes = b""
    code: str | None = None


class RunObserver:
    """Reads the status of all workers of a run.

    Args:
        urls: each worker's Redis, in worker order; or by number, to `look` at only some workers.
        access, run_key: as in `peers.bus.redis.bus.RedisBus`.

    Raises:
        SetupError: a URL or `access` is invalid.
    """

    def __init__(
        self,
        run: str,
        urls: Sequence[str] | Mapping[int, str],
        access: Access | None = None,
        run_key: bytes | None = None,
    ):
        self._keys = Keys(run)
        self._access = access or Access()
        self._authenticator = Authenticator(run_key, self._keys, lambda line: None)
        self._workers: dict[str, list[int]] = {}
        for worker, url in urls.items() if isinstance(urls, Mapping) else enumerate(urls):
            self._workers.setdefault(RedisUrl.of(url).far, []).append(worker)
        self._clients = {url: make_client(url, self._access, fails_fast=True) for url in self._workers}

    def look(self) -> list[NodeStatus]:
        """Return the status of all workers, in worker order."""
        statuses: dict[int, NodeStatus] = {}
        for node_statuses in ask_all(self._poll_node, self._clients):
            statuses.update(node_statuses)
        return [statuses[worker] for worker in sorted(statuses)]

    def _poll_node(self, url: str) -> dict[int, NodeStatus]:
        client = self._clients[url]
        workers = self._workers[url]
        keys = self._keys
        try:
            info = client.info("memory")
            key_builders = keys.lease, keys.news, keys.report, keys.finished
            values = [client.mget([key_of(worker) for worker in workers]) for key_of in key_builders]
        except redis.RedisError as error:
            return dict.fromkeys(workers, self._unreadable(error, url))
        memory = int(info.get("used_memory", 0)), int(info.get("maxmemory", 0))
        statuses = {}
        for worker, lease, news, report, mark in zip(workers, *values, strict=True):
            opened = self._authenticator.open_lease(worker, lease)
            why = self._authenticator.strangers.get(worker, "")
            latest_news = self._read(worker, keys.news(worker), news)
            final_report = self._read(worker, keys.report(worker), report)
            finish_mark = self._authenticator.open_value(keys.finished(worker), mark) or b""
            statuses[worker] = NodeStatus(opened, latest_news, *memory, why, final_report, finish_mark)
        return statuses

    def _unreadable(self, error: redis.RedisError, url: str) -> NodeStatus:
        if not (self._access.is_for_relay or self._access.has_secret_for(url)):
            return NodeStatus(why=f"{RedisUrl.of(url)}: {explain_error(error)}")
        cause = diagnose(error, url, self._access)
        return NodeStatus(why=f"{RedisUrl.of(url)}: {cause.seen}; {cause.fix}", code=cause.code)

    def _read(self, worker: int, key: str, text: Any) -> dict[str, Any]:
        if text is None:
            return {}
        with contextlib.suppress(MessageError, ValueError, RecursionError):
            decoded = json.loads(self._authenticator.open_fields(worker, key, {"": text})[""])
            return decoded if isinstance(decoded, dict) else {}
        return {}

    def ask_to_stop(self) -> list[int]:
        """Ask all live workers to save and stop together, and return those that were asked.

        Reaching one is enough, because it informs the others. A worker's credentials can stop only that worker.

        Raises:
            BusError: no node accepted the request.
        """
        leases = {worker: status.lease for worker, status in enumerate(self.look()) if status.lease is not None}
        asked = list[int]()
        last_error = ""
        for url, workers in self._workers.items():
            for worker in leases.keys() & set(workers):
                key = self._keys.stop(worker)
                request = self._authenticator.mac_value(key, leases[worker].incarnation.encode())
                try:
                    self._clients[url].set(key, request, ex=STOP_REQUEST_TTL_S)
                    asked.append(worker)
                except redis.RedisError as error:
                    last_error = f"{RedisUrl.of(url)}: {explain_error(error)}"
        if leases and not asked:
            raise BusError(last_error)
        return sorted(asked)

    def close(self) -> None:
        for client in self._clients.values():
            disconnect(client)
