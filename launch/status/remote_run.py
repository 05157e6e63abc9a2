"""A run that is watched and stopped through the nodes that its experiment file names."""

import contextlib
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from degan.errors import UsageError
from degan.settings import Experiment
from degan.settings.credentials import access_of, first_with_secrets, secret_file
from degan.settings.peers_wording import degan_wording
from launch.status import newcomers, remote, remote_table
from launch.status.watch import Snapshot
from peers.bus.redis.diagnosis import OTHER_SECRET
from peers.bus.redis.observer import NodeStatus, RunObserver
from peers.bus.redis.tls import Access
from peers.errors import BusError, SetupError


class RemoteRun:
    """A feature whose workers publish more, such as a study, derives from this class.

    Attributes:
        is_leader: as in `degan_wording`.
    """

    is_leader = False

    def __init__(self, file: str, settings: Experiment) -> None:
        self.file = file
        self.settings = settings

    def looks(self, every_s: float | None = None) -> Iterator[dict[str, Any]]:
        """Poll the nodes: once, or every `every_s` seconds. `launch.status.remote` describes the results.

        Raises:
            UsageError: the file names no nodes, or they cannot be queried.
        """
        with contextlib.closing(self._open_observer()) as observer:
            while True:
                statuses = self._look(observer)
                is_reachable = not all(one.why for one in statuses)
                yield self._seen(statuses, newcomers.statuses(self.settings) if is_reachable else {})
                if every_s is None:
                    return
                time.sleep(every_s)

    def describe(self, look: dict[str, Any], width: int) -> Snapshot:
        """Format a result of `looks`."""
        states = {one["state"] for one in look["workers"]}
        # If all workers are missing, the run has not started yet.
        is_over = states != {"missing"} and states <= remote.DISCONNECTED
        text = remote_table.as_text(look, self.settings, width)
        return Snapshot(text, look, remote_table.summary(look, self.settings), is_over)

    def ask_to_stop(self) -> list[int]:
        """Ask all workers to save and stop together; returns the connected workers. Raises UsageError like `looks`."""
        with contextlib.closing(self._open_observer()) as observer:
            self._look(observer)
            try:
                return sorted(observer.ask_to_stop())
            except BusError as error:
                raise UsageError(str(error)) from None

    def _look(self, observer: RunObserver) -> list[NodeStatus]:
        """Raises UsageError if this machine's secret opens no node; waiting would not help."""
        with degan_wording(is_leader=self.is_leader):
            statuses = observer.look()
        refusals = [one.why for one in statuses if one.code == OTHER_SECRET.code]
        if refusals and all(one.why for one in statuses):
            raise UsageError(f"{secret_file(self.settings)} is not the secret of this run: {refusals[0]}")
        return statuses

    def _seen(self, statuses: Sequence[NodeStatus], joined: Mapping[int, NodeStatus]) -> dict[str, Any]:
        return remote.seen(self.settings, statuses, joined)

    def _login(self) -> tuple[Access, bytes | None]:
        """That of the first worker whose secrets this machine has. Raises UsageError: there is none."""
        return access_of(self.settings, first_with_secrets(self.settings, range(self.settings.places)))

    def _open_observer(self) -> RunObserver:
        if isinstance(self.settings.peers, int):
            raise UsageError(f"{self.file}: peers is a number, not a list of Redis URLs; give the run folder instead")
        login = self._login()
        try:
            return RunObserver(self.settings.name, self.settings.peers, *login)
        except SetupError as error:
            raise UsageError(str(error)) from None
