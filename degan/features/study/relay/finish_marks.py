"""A program that runs in a relay's folder, and saves what must survive a restart of the relay.

That is the sites' finish marks (`degan.core.runtime.final_model`), their reports
(`degan.features.study.site.site_report`) and the queue (`degan.features.study.relay.relay_queue`), all encrypted.
Nothing else is written to the relay's disk. Without the marks, late sites at a restarted relay could not know that an
experiment is over, and would train a second model.
"""

import contextlib
import re
import sys
import time
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote

import msgspec
import redis

from degan.features.study.relay.relay_queue import INDEX, PREFIX, SAVED
from degan.features.study.submission import sha256
from degan.settings.security import CA, CERTIFICATE, KEY
from degan.utils.atomic import PRIVATE, write_atomically
from degan.utils.structs import read_json_or_none
from peers.bus.redis.client import make_client
from peers.bus.redis.tls import Access

# In the relay's folder: the `Login`, and the marks by their keys.
LOGIN, MARKS = "marks-login.json", "marks.json"
QUEUE = "queue"
USER = "marks"
PATTERN = "degan:*:finished"
ACL_RULES = (f"~{PATTERN}", f"~{PREFIX}*", "+select", "+keys", "+mget", "+set")
POLL_S = 0.5
# A relay that has not answered for this long is reported.
WARN_AFTER_S = 30.0


class Login(msgspec.Struct, frozen=True):
    """How this process reaches the relay on its own machine."""

    url: str
    password: str


class MarkSaver:
    """Copies the marks from the file to the relay once, and from then on from the relay to the file."""

    def __init__(self, client: Any, file: Path):
        self._client = client
        self._file = file
        self._is_restored = False
        self._saved = read_json_or_none(file, dict[str, bytes]) or {}

    def poll_once(self) -> None:
        """Poll once. Raises redis.RedisError, OSError."""
        if not self._is_restored:
            for key, mark in self._saved.items():
                self._client.set(key, mark, nx=True)
            self._is_restored = True

        keys = [key.decode(errors="replace") for key in self._client.keys(PATTERN)]
        values = self._client.mget(keys) if keys else []
        marks = {key: mark for key, mark in zip(keys, values, strict=True) if mark is not None}
        if marks != self._saved:
            write_atomically(self._file, msgspec.json.encode(marks), mode=PRIVATE)
            self._saved = marks


class QueueSaver:
    """Restores the queue from a folder once, and from then on saves it there, one file per key."""

    def __init__(self, client: Any, folder: Path):
        self._client = client
        self._folder = folder
        # The SHA-256 of each saved value by its key; None until they are restored.
        self._saved: dict[str, str] | None = None

    def poll_once(self) -> None:
        """Poll once. Raises redis.RedisError, OSError."""
        if self._saved is None:
            self._saved = self._restore()
        saved = self._saved

        self._save(saved, self._keys("site:*:states"))
        (index,) = self._client.mget([INDEX])
        # The organiser writes the index last, so its other keys change only with it.
        if index is not None and sha256(index) != saved.get(INDEX):
            keys = self._keys("experiment:*") + self._keys("file:*")
            self._save(saved, keys)
            self._write(saved, INDEX, index)
            for key in [key for key in saved.keys() - keys if key.startswith(f"{PREFIX}file:")]:
                self._path(key).unlink(missing_ok=True)
                del saved[key]
            self._client.set(SAVED, saved[INDEX])

    def _restore(self) -> dict[str, str]:
        saved = {}
        for path in sorted(self._folder.glob("[!.]*"), key=lambda path: path == self._path(INDEX)):
            value = path.read_bytes()
            self._client.set(unquote(path.name), value, nx=True)
            saved[unquote(path.name)] = sha256(value)
        return saved

    def _keys(self, pattern: str) -> list[str]:
        return [key.decode(errors="replace") for key in self._client.keys(PREFIX + pattern)]

    def _save(self, saved: dict[str, str], keys: list[str]) -> None:
        for key in keys:
            (value,) = self._client.mget([key])
            if value is not None and sha256(value) != saved.get(key):
                self._write(saved, key, value)

    def _write(self, saved: dict[str, str], key: str, value: bytes) -> None:
        self._folder.mkdir(exist_ok=True)
        write_atomically(self._path(key), value, mode=PRIVATE)
        saved[key] = sha256(value)

    def _path(self, key: str) -> Path:
        return self._folder / quote(key, safe="")


def main() -> None:
    """Run until the relay ends, which ends this process too."""
    login = msgspec.json.decode(Path(LOGIN).read_bytes(), type=Login)
    # The argument is the port of `degan relay --port`.
    url = re.sub(r":\d+(?=/|$)", f":{sys.argv[1]}", login.url) if any(sys.argv[1:]) else login.url
    client = make_client(url, Access(USER, login.password, CA, CERTIFICATE, KEY))
    mark_saver = MarkSaver(client, Path(MARKS))
    queue_saver = QueueSaver(client, Path(QUEUE))
    last_success_s = time.monotonic()
    has_warned = False
    while True:
        try:
            mark_saver.poll_once()
            # An ACL that is out of date lacks the queue, until the organiser's next command updates it.
            with contextlib.suppress(redis.exceptions.NoPermissionError):
                queue_saver.poll_once()
            last_success_s = time.monotonic()
            has_warned = False
        except (redis.RedisError, OSError) as error:
            if not has_warned and time.monotonic() - last_success_s > WARN_AFTER_S:
                fix = "check its disk and its users.acl"
                print(f"the relay cannot save its queue and marks for a restart: {error}; {fix}", file=sys.stderr)
                has_warned = True
        time.sleep(POLL_S)


if __name__ == "__main__":
    main()
