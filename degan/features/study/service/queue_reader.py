"""A site's copy of the organiser's signed queue. The relay is only a cache of it.

A site keeps every record that it has verified, and leaves its copy at the relay while the organiser's keys there lack a
part of it. From such copies the other sites continue, and an organiser restored from a backup catches up
(`degan.features.study.organiser.catch_up`). If two experiments have one number, a site that has begun one keeps it
until the index lists it as `replaced`.
"""

import contextlib
import dataclasses
import time
from collections.abc import Callable, Mapping
from pathlib import Path

import msgspec
import redis

from degan.features.study.invitation import Invitation
from degan.features.study.organiser.drafts import relay_of
from degan.features.study.relay.relay_queue import NO_ACCESS, QueueCopy, RelayQueue, user_of
from degan.features.study.service.folder import ServiceFolder
from degan.features.study.submission import InvalidRecordError, QueueIndex, Submission, verify_record, verify_submission
from degan.settings import Experiment
from degan.settings.credentials import access_of
from degan.utils.atomic import write_atomically
from degan.utils.logs import Log

WATCH_S = 0.5


class QueueReader:
    """Methods that take the relay raise redis.RedisError. `warn` takes a topic and a text, which may be empty."""

    def __init__(self, invited: Invitation, folder: ServiceFolder, warn: Callable[[str, str], object]):
        self._seat = invited.site
        self._signer = invited.organiser_key, invited.identity
        self._folder = folder
        self._warn = warn
        self.index = QueueIndex(invited.identity)
        # The relay's index and copies at the last complete reading, and whether it then had all that this site has.
        self._last_read: tuple[bytes, list[bytes]] | None = None
        self._is_cached = False
        self._copy = QueueCopy()
        with contextlib.suppress(OSError, msgspec.DecodeError):
            self._copy = msgspec.msgpack.decode(folder.copy.read_bytes(), type=QueueCopy)

    def is_due(self, relay: RelayQueue, is_retry: bool) -> bool:
        return (relay.index() or b"", relay.copy_keys()) != self._last_read or (is_retry and not self._is_cached)

    def repeat(self) -> None:
        self._last_read = None

    def read(
        self, relay: RelayQueue, begun: Mapping[int, str], keep_alive: Callable[[], None]
    ) -> tuple[list[Submission], dict[int, str]]:
        """Return the verified experiments, and by number why there is none. `begun` has digests by number."""
        at_relay, copy_keys = relay.index() or b"", relay.copy_keys()
        copies = [self._copy, *relay.copies()]
        signed_index = self._read_index([one.index for one in copies], at_relay)
        numbers = sorted({*range(1, self.index.last + 1), *self._copy.experiments})
        cached = relay.experiments(numbers)

        submissions, problems, kept = [], {}, {}
        for number in numbers:
            keep_alive()
            problem = "it is missing at the relay"
            for signed in (one[number] for one in (cached, *(one.experiments for one in copies)) if number in one):
                try:
                    submission = verify_submission(signed, number, *self._signer)
                except InvalidRecordError as error:
                    problem = str(error)
                    continue
                wanted = begun.get(number) or submission.digest
                if submission.digest == wanted or wanted in self.index.replaced:
                    submissions.append(submission)
                    kept[number] = signed
                    break
            else:
                problems[number] = problem

        if (copy := QueueCopy(signed_index, kept)) != self._copy:
            self._copy = copy
            # A site with a full disk says so when it admits an experiment.
            with contextlib.suppress(OSError):
                self._folder.copy.parent.mkdir(parents=True, exist_ok=True)
                write_atomically(self._folder.copy, msgspec.msgpack.encode(copy))
        is_lacking = copy != QueueCopy(at_relay, {number: cached.get(number, b"") for number in kept})
        relay.put_copy(self._seat, self._with_code(submissions) if is_lacking else None)
        self._is_cached = not (is_lacking or problems) and bool(at_relay)
        self._last_read = at_relay, copy_keys
        return submissions, problems

    def _read_index(self, copied: list[bytes], at_relay: bytes) -> bytes:
        """Take the newest valid index, and return it signed."""
        newest, problem = self._copy.index, ""
        for signed in filter(None, (*copied, at_relay)):
            try:
                index = verify_record(signed, QueueIndex, *self._signer)
                if index.serial < self.index.serial or not index.withdrawn >= self.index.withdrawn:
                    raise InvalidRecordError("it is a replay of an older one")
                self.index, newest, problem = index, signed, ""
            except InvalidRecordError as error:
                problem = f"the relay's list of experiments is ignored: {error}; tell the organiser"
        self._warn("index", problem if at_relay else "")
        return newest

    def _with_code(self, submissions: list[Submission]) -> QueueCopy:
        code = {}
        for digest in {one.code for one in submissions if one.code}:
            with contextlib.suppress(OSError):
                code[digest] = self._folder.code(digest).read_bytes()
        return msgspec.structs.replace(self._copy, code=code)


class WithdrawalWatch:
    """Keeps the index for `degan join`, beside its run folders. `is_undone` while the relay lacks a withdrawal."""

    def __init__(self, invited: Invitation, settings: Experiment, runs: Path, log: Log):
        access, key = access_of(settings, invited.worker)
        self._relay = RelayQueue(
            relay_of(settings), dataclasses.replace(access, user=user_of(invited.site)), key or b""
        )
        folder = ServiceFolder(runs / f".{invited.identity}-{invited.site}")
        self._reader = QueueReader(invited, folder, lambda topic, text: None)
        self._log = log
        self._next_s = 0.0
        self.is_undone = False
        self.close = self._relay.close

    def poll(self) -> bool:
        """Update and return `is_undone`. The worker reports all other problems of the relay."""
        if time.monotonic() >= self._next_s:
            was_undone, self.is_undone = self.is_undone, False
            try:
                if self._reader.is_due(self._relay, is_retry=False):
                    self._reader.read(self._relay, {}, lambda: None)
                self._relay.check_rules(self._reader.index.withdrawn)
            except redis.RedisError as error:
                self.is_undone = isinstance(error, redis.exceptions.NoPermissionError)
            if self.is_undone and not was_undone:
                self._log.warn(f"warning: {NO_ACCESS}")
            self._next_s = time.monotonic() + WATCH_S
        return self.is_undone
