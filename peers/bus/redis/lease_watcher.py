"""Releases a worker's lease as soon as its process has ended, even by `kill -9`, so that no peer waits for the expiry.

A shell reads from a pipe that only the worker's process holds. The kernel closes that pipe when the process ends, and
never because it is slow, frozen or cut off. Only then does the shell run this module, so a watcher costs next to no
memory. If the watcher dies too, as with its host or container, or cannot reach the node, the lease expires as usual.

Invariant: a lease is either released or replaced by a successor, never both. A replay relies on that.
"""

import base64
import contextlib
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import redis

from peers.bus.redis.authenticate import Authenticator
from peers.bus.redis.client import disconnect, make_client
from peers.bus.redis.keys import Keys
from peers.bus.redis.tls import Access

# The second `read` returns when the pipe closes. `echo` is built in, so no command line shows the credentials.
WATCH = 'read -r _lease; read -r _; echo "$_lease" | "$@"'


@dataclass(frozen=True, eq=False, repr=False)
class WatchedLease:
    """An incarnation's lease, and all that is needed to reach and read it."""

    url: str
    access: Access
    run_key: bytes | None
    run: str
    worker: int
    incarnation: str

    def release(self) -> None:
        """Delete the lease, unless another incarnation holds it. Raises redis.RedisError."""
        keys = Keys(self.run)
        key = keys.lease(self.worker)
        authenticator = Authenticator(self.run_key, keys, lambda line: None)
        client = make_client(self.url, self.access)
        try:
            with client.pipeline() as pipeline:
                pipeline.watch(key)  # type: ignore[no-untyped-call]
                lease = authenticator.open_lease(self.worker, pipeline.get(key))
                if lease is not None and lease.incarnation == self.incarnation:
                    pipeline.multi()
                    pipeline.delete(key)
                    with contextlib.suppress(redis.WatchError):
                        pipeline.execute()
        finally:
            disconnect(client)


# This process's watchers.
_watchers: dict[WatchedLease, subprocess.Popen[bytes]] = {}


def watch(lease: WatchedLease) -> None:
    """Start the watcher of a lease. Raises OSError."""
    paths = [str(Path(__file__).parents[3]), *filter(None, [os.environ.get("PYTHONPATH")])]
    watcher = _watchers[lease] = subprocess.Popen(
        ["/bin/sh", "-c", WATCH, "degan-lease-watcher", sys.executable, "-P", "-m", __name__],
        bufsize=0,
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        env=os.environ | {"PYTHONPATH": os.pathsep.join(paths), "OMP_NUM_THREADS": "1"},
        start_new_session=True,
    )
    assert watcher.stdin is not None, "it is a pipe"
    watcher.stdin.write(base64.b64encode(msgspec.msgpack.encode(lease, enc_hook=vars)) + b"\n")


def dismiss(lease: WatchedLease) -> None:
    """End the watcher of a lease, if it has one, and leave the lease alone."""
    watcher = _watchers.pop(lease, None)
    if watcher is not None:
        with watcher:
            watcher.kill()


def _close_inherited_pipes() -> None:
    """A fork, such as a data loader, may outlive the worker."""
    for watcher in _watchers.values():
        if watcher.stdin is not None:
            watcher.stdin.close()


def _restore(kind: type, fields: dict[str, Any]) -> object:
    """Rebuild the run's secret from its fields, because deriving them again is slow by design."""
    secret: object = object.__new__(kind)
    vars(secret).update(fields)
    return secret


os.register_at_fork(after_in_child=_close_inherited_pipes)

if __name__ == "__main__":
    msgspec.msgpack.decode(base64.b64decode(sys.stdin.read()), type=WatchedLease, dec_hook=_restore).release()
