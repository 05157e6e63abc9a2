"""The gate: checks and records every message that a worker sends on its bus.

    message -> its kind (`degan.outgoing.policy`) -> allowed in this run? -> record -> the bus, which encrypts

A message kind that the run's `Outgoing` does not list is refused. A structured message may contain only the fields that
`degan.outgoing.fields` or its kind lists. With `run.record`, a message is recorded before it is sent, and
is not sent if it cannot be recorded. The gate forwards only the bus attributes that read or delete, so any new method
that writes must be added here.

`degan.assemble_outgoing` has applied the restrictions of the run's features to its kinds. The gate changes no vector:
noise is added before a vector is encoded, because the worker continues training from the noised one.
"""

import contextlib
import json
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgpack
import msgspec

from degan.errors import os_errors
from degan.outgoing import fields as outgoing_fields
from degan.outgoing.policy import Outgoing, Parts
from degan.settings import between_workers
from degan.settings.schema.experiment import Experiment
from degan.storage.runs import provenance
from degan.storage.runs.audit_log import AuditLog
from degan.storage.runs.folder import SENT
from peers.bus.interface import Bus
from peers.bus.states import METADATA_KIND
from peers.errors import SetupError
from peers.membership.processes import pseudonym
from peers.session import references
from peers.types import Buffer, Lease
from peers.wire.header import Header, decode_header

EVERYBODY = "all"
# The attributes of a bus that send no content.
FORWARDED_ATTRIBUTES = frozenset(
    {"worker", "incarnation", "may_take_over"}
    | {"configure", "servers", "local_peers", "unlocated_peers", "set_peer_url", "ping", "disconnect"}
    | {"trim", "sequence", "follow", "receive", "rewind", "retains", "latest_sequence"}
    | {"poll_rounds", "prefetch_rounds", "fetch_round", "stream_round", "get_chunks", "retain_board", "delete_board"}
    | {"get_state", "delete_state"}
    | {"release_lease", "release_lease_at_death", "get_leases", "latest_incarnation", "is_stop_requested", "get_claims"}
    | {"get_finish_marks", "get_marks", "get_notices", "delete_notice"}
    | {"written_bytes", "sent_bytes", "count_readers", "received_bytes", "retries"}
    | {"publish_busy_s", "read_busy_s", "slow_read_s"}
    | {"rejection_counts", "unauthenticated_workers", "misplaced_leases", "misplacement_warnings"}
)
# The boards that have the name of their kind. In a run that lacks the kind, all their entries are refused.
KIND_BOARDS = (
    "best",
    "budget",
    "ema",
    "ema_sketch",
    "validation",
    "initial",
    "lone_model",
    "lone_state",
    "masked_sums",
    "statistics",
)
# The board for a joiner is named after the joiner's incarnation.
INCARNATION = re.compile(r"(.*\.)?[0-9a-f]{12}")
# The extra header fields of an answer that are not losses.
PROTOCOL_FIELDS = {"result": ("term", "exponent"), "masked": ("term", "attempt")}
# Those that say which parts of an answer are not differences; see `peers.codecs.differences`.
PLAIN_SPANS = re.compile(r"plain\d+")

Entries = Iterable[tuple[bytes, Buffer]]


class RecordError(SetupError):
    """A message could not be recorded, and was not sent."""


class UnlistedMessageError(SetupError):
    """A message is of a kind that this run may not send, and was not sent."""


class Gate:
    """A `peers.bus.interface.Bus` that checks and records every outgoing message. Thread-safe.

    Args:
        bus: the wrapped bus; closed by `close`.
        home: the worker's folder, where messages are recorded; None to record nothing.
        outgoing: what may be sent.

    Raises:
        RecordError, UnlistedMessageError: from each method that sends, except for `put_notice`.
    """

    def __init__(self, bus: Bus, settings: Experiment, home: Path | None = None, *, outgoing: Outgoing):
        self._bus, self._mode = bus, settings.mode
        self._kinds = {name: kind for kind in outgoing.kinds for name in kind.names}
        self._allowed = {name: outgoing.words(kind) for name, kind in self._kinds.items()}
        self._agreed_settings = frozenset(between_workers(settings))
        self._hides_host, self._hides_start = bool(settings.seats), not outgoing.terms.has_start_time
        self._record = None
        if settings.run.record and home is not None:
            self._record = AuditLog(home / SENT, bus.incarnation)
        self._status = b""
        self._provenance = provenance.of(settings, bus.worker) if outgoing.terms.has_provenance else None

    def __getattr__(self, name: str) -> Any:
        if name not in FORWARDED_ATTRIBUTES:
            raise AttributeError(
                f"the gate does not forward the bus attribute {name}; add it to degan.core.runtime.gate"
            )
        return getattr(self._bus, name)

    def _admit(self, kind: str, receiver: str, payload: Buffer, header_bytes: int = 0) -> None:
        """Check and record a message, before it is sent."""
        if kind not in self._allowed:
            raise UnlistedMessageError(
                f"{self._mode.algorithm} tries to send {kind!r}, which degan does not list for these settings, so it "
                "is not sent; this is a defect of degan, please report it"
            )
        if self._record is None:
            return
        fix = "nothing is sent without its record, so this worker stops; make room or repair the folder, and resume it"
        with os_errors(f"cannot write {self._record.path}", fix, RecordError):
            self._record.note(kind, receiver, self._allowed[kind], payload, header_bytes)

    def _admit_parts(self, parts: Parts, receiver: str, outer_kind: str) -> None:
        """Check and record the parts of a message of the kind `outer_kind` that are of other kinds."""
        by_kind: dict[str, list[Any]] = defaultdict(list)
        for kind, value in parts:
            if kind != outer_kind and value not in (None, [], {}):
                by_kind[kind].append(value)
        for kind, values in by_kind.items():
            content = values[0] if len(values) == 1 else values
            self._admit(kind, receiver, msgpack.packb(content))

    # --- streams and boards -------------------------------------------------------------------

    def publish(self, entries: Entries) -> None:
        self._bus.publish(self._admit_entries(entries, EVERYBODY))

    def send(self, peer: int, entries: Entries) -> None:
        self._bus.send(peer, self._admit_entries(entries, str(peer)))

    def post(self, round: int, entries: Entries, kept: int, board: str = "") -> None:
        is_direct = board.isdecimal() and not INCARNATION.fullmatch(board)
        receiver = board if is_direct else EVERYBODY
        self._bus.post(round, self._admit_entries(entries, receiver, board), kept, board)

    def put_chunks(self, round: int, chunks: Sequence[tuple[int, bytes, Buffer]], board: str) -> None:
        for _, header, payload in chunks:
            self._admit(decode_header(header).k, EVERYBODY, payload, len(header))
        self._bus.put_chunks(round, chunks, board)

    def _admit_entries(
        self, entries: Entries, receiver: str, board: str | None = None
    ) -> Iterator[tuple[bytes, Buffer]]:
        """Check, record and yield each entry; `board` is None for a stream."""
        for packed, payload in entries:
            header = decode_header(packed)
            kind = header.k if board is None else self._board_kind(board, header.k)
            self._admit_parts(self._parts_of(kind, header, payload), receiver, kind)
            self._admit(kind, receiver, payload, len(packed))
            yield packed, payload

    def _board_kind(self, board: str, name: str) -> str:
        """The message kind of a board entry. Algorithms choose their vectors' names, so the board determines it."""
        traits = self._mode.traits
        prefix = board.partition(".")[0]
        if prefix in ("result", "stopped"):
            return "final"
        if board.startswith(f"{references.BOARD}/"):
            # A reference is the rounding of vectors of that kind.
            if traits.evolves:
                return "offer"
            if traits.has_rounds and board.endswith("/asked"):
                return "asked"
            return "model"
        if board in KIND_BOARDS or board == "finished":
            return board
        if prefix in ("replica", "initial", outgoing_fields.UPDATES):
            return prefix
        if board == "sums" and "total" in self._allowed:
            return "total"
        if prefix == "sums":
            # A site's own contribution to the sum is on the board `sums.NUMBER`.
            return "sums"
        if INCARNATION.fullmatch(board):
            return "joiner"
        if traits.exchanges_at_end and board == "bundle":
            if name == METADATA_KIND and traits.distils:
                return "summary"
            return "bundle"
        if traits.has_rounds:
            return name
        if not (traits.gossips or traits.evolves):
            return f"{name} on the board {board}"
        if board and not board.isdecimal():
            return "offer"
        if name.rpartition("/")[2] == "statistics":
            return "statistics"
        if name in ("goodbye", "offer"):
            return name
        return "model"

    def _parts_of(self, kind: str, header: Header, payload: Buffer) -> Parts:
        if kind in PROTOCOL_FIELDS:
            own = [name for name in header.x if name not in PROTOCOL_FIELDS[kind] and not PLAIN_SPANS.fullmatch(name)]
            losses = {name: header.x[name] for name in own}
            work = losses.pop(outgoing_fields.WORK, None)
            untrained = losses.pop(outgoing_fields.UNTRAINED, None)
            return [("work", work), (outgoing_fields.UPDATES, untrained), ("losses", losses)]
        if kind in ("summary", "bundle") and header.k == METADATA_KIND:
            return outgoing_fields.classify_bundle(msgpack.unpackb(payload))
        return []

    # --- the state hash -----------------------------------------------------------------------

    def put_state(self, fields: Mapping[str, Buffer]) -> None:
        for name, value in fields.items():
            if name == "hello":
                hello = msgpack.unpackb(value, strict_map_key=False)
                self._admit_parts(outgoing_fields.classify_hello(hello, self._agreed_settings), EVERYBODY, "hello")
            self._admit(name.partition(":")[0], EVERYBODY, value)
        self._bus.put_state(fields)

    # --- the lease, status and reports --------------------------------------------------------

    def acquire_lease(self, lease: Lease, ttl_s: float, may_replace: Callable[[Lease], bool]) -> Lease | None:
        return self._bus.acquire_lease(self._admit_lease(lease), ttl_s, may_replace)

    def renew_lease(self, lease: Lease, ttl_s: float, may_restore: bool = True) -> str:
        if self._status:
            status = outgoing_fields.filter_status(self._status, self._allowed)
            self._admit_parts(outgoing_fields.classify_status(status), EVERYBODY, "metrics")
            if self._provenance is not None:
                status = provenance.with_provenance(status, self._provenance, self._bus.incarnation)
            kind = "metrics" if "metrics" in self._allowed else "progress"
            self._admit(kind, EVERYBODY, status)
            self._bus.set_status(status)
        return self._bus.renew_lease(self._admit_lease(lease), ttl_s, may_restore)

    def set_status(self, status: bytes) -> None:
        # The status is sent with each lease renewal, and checked then.
        self._status = status

    def _admit_lease(self, lease: Lease) -> Lease:
        if self._hides_host:
            lease = msgspec.structs.replace(lease, host=pseudonym(lease.host))
        if self._hides_start:
            lease = msgspec.structs.replace(lease, birth="")
        unlisted = [name for name in lease.__struct_fields__ if name not in outgoing_fields.LEASE_FIELDS]
        self._admit_parts([(f"{name} in a lease", getattr(lease, name)) for name in unlisted], EVERYBODY, "lease")
        self._admit("lease", EVERYBODY, msgspec.msgpack.encode(lease))
        return lease

    def put_claim(self, peer: int, claim: bytes) -> None:
        self._admit("directory", str(peer), claim)
        self._bus.put_claim(peer, claim)

    def put_notice(self, line: str, seconds: int | None = None) -> None:
        with contextlib.suppress(RecordError):
            self._admit("notice", EVERYBODY, line.encode())
            self._bus.put_notice(line, seconds)

    def put_finish_mark(self, note: bytes, seconds: float) -> None:
        if note:
            self._admit("finished", EVERYBODY, note)
        self._bus.put_finish_mark(note, seconds)

    def put_mark(self, name: str, content: bytes, seconds: float) -> None:
        self._admit("finished", EVERYBODY, content)
        self._bus.put_mark(name, content, seconds)

    def leave_statistics(self, kind: str, answer: bytes, seconds: float) -> None:
        """Publish an answer to `degan stats`. It is stored in place of the finished mark, which all sites can read."""
        self._admit(kind, EVERYBODY, answer)
        self._bus.put_finish_mark(answer, seconds)

    def put_report(self, report: bytes, seconds: float, may_replace: bool = True) -> None:
        fields = json.loads(report)
        metrics = fields.get("metrics", {}) if "metrics" in self._allowed else {}
        fields["metrics"] = outgoing_fields.filter_metrics(metrics, self._allowed)
        if kind := self._kinds.get("report"):
            self._admit_parts(kind.parts(fields), EVERYBODY, "report")
        report = msgspec.json.encode(fields)
        self._admit("report", EVERYBODY, report)
        self._bus.put_report(report, seconds, may_replace)

    def close(self) -> None:
        try:
            self._bus.close()
        finally:
            if self._record is not None:
                with contextlib.suppress(OSError):
                    self._record.close()
