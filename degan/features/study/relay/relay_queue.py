"""A study's queue at the relay. Values are encrypted with the run key, and bound to their Redis key.

| key, after `degan-queue:` | writer | content |
| --- | --- | --- |
| index, experiment:NUMBER | the organiser | the signed records of `degan.features.study.submission` |
| file:SHA256:PART | the organiser | attached code and weights |
| site:SEAT:states | that site | its `SiteState` for each experiment |
| site:SEAT:copy | that site | its `QueueCopy`, while the organiser's keys lack a part of it |
| site:SEAT:online | that site | the ID of its service; expires after `PRESENCE_TTL_S` |
| saved | the relay | the SHA-256 of the index that is on its disk |

The relay's ACL enforces the writers, so no site can forge another's state. Each site logs in under its name, which
survives a change of the seats; each experiment adds the rules for the site's worker number in it.
Each withdrawal adds a rule too, for a key that never exists. By reading that key, a site tests whether the ACL is
older than the withdrawal.
"""

import contextlib
import itertools
import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
import redis

from degan.features.study.submission import Submission, sha256
from launch.hosts import nodes
from peers.bus.redis.cipher import Cipher
from peers.bus.redis.client import disconnect, make_client
from peers.bus.redis.diagnosis import diagnose
from peers.bus.redis.tls import Access

PREFIX = "degan-queue:"
INDEX = f"{PREFIX}index"
SAVED = f"{PREFIX}saved"
WITHDRAWN = "degan-withdrawn:"
PRESENCE_TTL_S = 20.0
# One chunk of a file must cross a slow link within the client's socket timeout.
CHUNK_BYTES = 2**19
MAX_STATES_BYTES = 8 * 2**20
MAX_REASON_LENGTH = 300
# How the reason of a site begins that waits for `degan approve`.
FOR_APPROVAL = "for approval of "
# The reason of a site that `degan stop` has reached.
BY_ORGANISER = "by the organiser"
NO_ACCESS = (
    "the relay lacks an experiment or a withdrawal that this site knows, as after a restore; "
    "waiting for the organiser to run degan status"
)

State = Literal[
    "unseen", "waiting", "accepted", "running", "finished", "declined", "failed", "missed", "stopped", "expired"
]
# In these states a site will not take part, unless its operator acts.
DROPPED_OUT = frozenset({"declined", "failed", "missed", "stopped", "expired"})


class SiteState(msgspec.Struct, frozen=True, omit_defaults=True):
    """A site's state in one experiment.

    Attributes:
        state: `waiting` means waiting for the operator's approval; `missed` means that the experiment ended while the
            site was offline.
        reason: the explanation for the organiser. It never quotes an error, which could name the site's files.
        is_busy: whether the running worker is past the rendezvous, so that the site cannot switch experiments.
        has_begun: whether the site has ever started the worker.
        needs: the seats without which, as its worker has found, the experiment cannot continue.
        contributors: the seats that its sums are over, if these may omit seats.
        exposed: the seats whose part a difference from the site's earlier sums would give away.
        is_sum_held: whether it waits for an approval of the sum itself, which the other sites then do not begin.
        digest: that of the `Submission` which this state is about; "" if that is unknown.
        is_lost: whether it has finished, and has lost its run folder since.
        awaited: the seats that its running worker waits for.
        serial, seen: how often the site has begun, ended or declined it; and by seat, the other sites' highest serials.
        witnessed: the index's serial when the relay was found to have all privacy charges that the site knows; 0 while
            it lacks some. The same in all states that a site publishes.
    """

    state: State = "unseen"
    reason: Annotated[str, msgspec.Meta(max_length=MAX_REASON_LENGTH)] = ""
    is_busy: bool = False
    has_begun: bool = False
    needs: tuple[str, ...] = ()
    contributors: tuple[str, ...] = ()
    exposed: tuple[str, ...] = ()
    is_sum_held: bool = False
    digest: str = ""
    is_lost: bool = False
    awaited: tuple[str, ...] = ()
    serial: int = 0
    seen: dict[str, int] = {}
    witnessed: int | None = None


class QueueCopy(msgspec.Struct, frozen=True):
    """The signed records that one party has, and their attached code by its SHA-256. The reader verifies them."""

    index: bytes = b""
    experiments: dict[int, bytes] = {}
    code: dict[str, bytes] = {}


States = Mapping[str, Mapping[int, SiteState]]


def describe_state(state: State, reason: str) -> str:
    """`declined: its policy ...`, or `waiting for approval of the code ...`."""
    separator = " " if reason.startswith(FOR_APPROVAL) else ": "
    return f"{state}{separator}{reason}" if reason else state


def user_of(seat: str) -> str:
    """The Redis user of a site's service and of its workers."""
    return f"site-{seat}"


def site_rules(seat: str, submissions: Sequence[Submission]) -> list[str]:
    """The key rules of `user_of(seat)`. Redis tries them in order, so the newest experiment comes first."""
    rules = [f"%R~{PREFIX}*", *(f"%W~{_site_key(seat, name)}" for name in ("states", "online", "copy"))]
    for submission in reversed(submissions):
        if seat in submission.seats:
            rules += nodes.key_rules(submission.name, submission.seats.index(seat))
    return rules


def _site_key(seat: str, name: str) -> str:
    return f"{PREFIX}site:{seat}:{name}"


def _experiment_key(number: int) -> str:
    return f"{PREFIX}experiment:{number}"


class RelayQueue:
    """A connection to the queue. Methods raise redis.RedisError; a value that fails decryption reads as b"".

    Raises:
        SetupError: the URL or the credentials cannot be used.
    """

    def __init__(self, url: str, access: Access, run_key: bytes):
        self.client: Any = make_client(url, access)
        self.run_key = run_key
        self._url = url
        self._access = access
        # By seat, the last value read and its decoded states.
        self._decoded: dict[str, tuple[bytes | None, dict[int, SiteState]]] = {}

    def close(self) -> None:
        disconnect(self.client)

    def explain(self, error: redis.RedisError) -> str:
        """The cause of an error, and its fix."""
        cause = diagnose(error, self._url, self._access)
        return f"{cause.seen}; {cause.fix}"

    def _decrypt(self, key: str, value: bytes | None) -> bytes | None:
        return None if value is None else Cipher(self.run_key, key).open_field("", value) or b""

    def _get(self, key: str) -> bytes | None:
        return self._decrypt(key, self.client.get(key))

    def _set(self, key: str, content: bytes, **options: Any) -> Any:
        return self.client.set(key, Cipher(self.run_key, key).field("", content), **options)

    def matching(self, pattern: str) -> list[bytes]:
        """The values of all keys that match a pattern, without those that this user may not read."""
        keys = [key.decode(errors="replace") for key in self.client.keys(pattern)]
        pipeline = self.client.pipeline(transaction=False)
        for key in keys:
            pipeline.get(key)
        values = zip(keys, pipeline.execute(raise_on_error=False), strict=True)
        return [self._decrypt(key, value) or b"" for key, value in values if isinstance(value, bytes)]

    def swap(self, key: str, content: bytes, ttl_s: int) -> bytes:
        """Set a value atomically, and return the one that it has replaced."""
        return self._decrypt(key, self._set(key, content, ex=ttl_s, get=True)) or b""

    # --- reading ------------------------------------------------------------------------------

    def index(self) -> bytes | None:
        return self._get(INDEX)

    def experiments(self, numbers: Collection[int]) -> dict[int, bytes]:
        """Those of these signed experiments that the relay has."""
        keys = [_experiment_key(number) for number in numbers]
        values = map(self._decrypt, keys, self.client.mget(keys) if keys else [], strict=True)
        return {number: signed for number, signed in zip(numbers, values, strict=True) if signed is not None}

    def copy_keys(self) -> list[bytes]:
        return sorted(self.client.keys(_site_key("*", "copy")))

    def copies(self) -> list[QueueCopy]:
        """The copies that sites have left, without malformed ones."""
        found = []
        for key in self.copy_keys():
            with contextlib.suppress(msgspec.DecodeError):
                found.append(msgspec.msgpack.decode(self._get(key.decode()) or b"", type=QueueCopy))
        return found

    def file(self, digest: str) -> Iterator[bytes]:
        """Yield the chunks of an attached file, which may come from a site's copy; the caller checks their digest."""
        for chunk_index in itertools.count():
            if not (content := self._get(f"{PREFIX}file:{digest}:{chunk_index}")):
                break
            yield content
        if not chunk_index:
            yield next((one.code[digest] for one in self.copies() if sha256(one.code.get(digest, b"")) == digest), b"")

    def sites(self, seats: Collection[str]) -> tuple[dict[str, str], dict[str, dict[int, SiteState]]]:
        """By seat, the ID of each service that is online, and the states of each site that has published any."""
        online, states = {}, {}
        keys = [_site_key(seat, name) for seat in seats for name in ("online", "states")]
        values = self.client.mget(keys) if keys else []
        for seat, presence, value in zip(seats, values[::2], values[1::2], strict=True):
            if service := self._decrypt(_site_key(seat, "online"), presence):
                online[seat] = service.decode(errors="replace")
            if seat not in self._decoded or self._decoded[seat][0] != value:
                self._decoded[seat] = value, _decode_states(self._decrypt(_site_key(seat, "states"), value) or b"")
            if site_states := self._decoded[seat][1]:
                states[seat] = site_states
        return online, states

    def is_saved(self) -> bool:
        """Whether the relay has the present index on its disk."""
        index, saved = self.client.mget([INDEX, SAVED])
        return index is not None and saved == sha256(index).encode()

    # --- a site -------------------------------------------------------------------------------

    def check_rules(self, withdrawn: Collection[str], submission: Submission | None = None) -> None:
        """Raise NoPermissionError if the ACL is older than one of these withdrawals, or than this experiment."""
        keys = [f"degan:{submission.name}:rules"] if submission else []
        self.client.mget([SAVED, *keys, *(WITHDRAWN + one for one in withdrawn)])

    def announce(self, seat: str, service: str) -> None:
        self._set(_site_key(seat, "online"), service.encode(), px=int(1000 * PRESENCE_TTL_S))

    def leave(self, seat: str) -> None:
        self.client.delete(_site_key(seat, "online"))

    def put_states(self, seat: str, states: Mapping[int, SiteState]) -> None:
        self._set(_site_key(seat, "states"), zlib.compress(msgspec.json.encode(states)))

    def put_copy(self, seat: str, copy: QueueCopy | None) -> None:
        # A full relay refuses this key, and so does one whose ACL is out of date.
        with contextlib.suppress(redis.ResponseError):
            if copy is None:
                self.client.delete(_site_key(seat, "copy"))
            else:
                self._set(_site_key(seat, "copy"), msgspec.msgpack.encode(copy))

    # --- the organiser ------------------------------------------------------------------------

    def rules(self) -> str:
        return "\n".join(self.client.acl_list())

    def publish(
        self, index: bytes, experiments: Mapping[int, bytes], files: Sequence[Path], kept: Sequence[Path] = ()
    ) -> None:
        """Make the relay's queue equal to these records and files, but for `kept` files. The index comes last.

        Raises OSError too.
        """
        # Delete unused files first: a full relay refuses all writes.
        needed = tuple(f"{PREFIX}file:{path.name}:".encode() for path in (*files, *kept))
        if unused := [key for key in self.client.keys(f"{PREFIX}file:*") if not key.startswith(needed)]:
            self.client.delete(*unused)

        for number, signed in experiments.items() - self.experiments(experiments).items():
            self._set(_experiment_key(number), signed)

        self.put_files(files)
        # A site that still has more leaves its copy again.
        for copy_key in self.copy_keys():
            self.client.delete(copy_key)
        self._set(INDEX, index)

    def put_files(self, files: Sequence[Path]) -> None:
        """Attach files that are named by their digest. Raises OSError too."""
        for path in files:
            with open(path, "rb") as file:
                for chunk_index, content in enumerate(iter(lambda: file.read(CHUNK_BYTES), b"")):
                    key = f"{PREFIX}file:{path.name}:{chunk_index}"
                    if self._get(key) != content:
                        self._set(key, content)


def _decode_states(packed: bytes) -> dict[int, SiteState]:
    """Decode another machine's states, keeping only printable characters in reasons; empty if they are malformed."""
    try:
        text = zlib.decompressobj().decompress(packed, MAX_STATES_BYTES)
        states = msgspec.json.decode(text, type=dict[int, SiteState])
    except zlib.error, msgspec.DecodeError, ValueError:
        return {}
    return {
        number: msgspec.structs.replace(one, reason="".join(filter(str.isprintable, one.reason)))
        for number, one in states.items()
    }
