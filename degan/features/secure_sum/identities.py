"""A site's identity for the secure sum, and the identities of the other sites that it has pinned.

| in `RUN/keys/SEAT` | has |
| --- | --- |
| `identity.key` | the site's Ed25519 key, generated at its first start; never sent |
| `pinned.json` | the public identity of each seat, as this site first saw it, or as its operator has accepted it |

A pinned identity can change only to one in `privacy.identities`. If that list is not empty, it outranks the pins: no
other identity is accepted. A site's service also accepts those that its operator has approved.

The pins must outlive an experiment: if another site took over a seat unnoticed, two sums would give away its part. A
service has one folder for all experiments, and `degan join` calls `carry_over`.
"""

import contextlib
import hashlib
import json
import os
from collections.abc import Mapping
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from degan.errors import UsageError, os_errors
from degan.settings.schema.experiment import Experiment
from degan.storage.runs.provenance import seats_of
from degan.utils import service_terms
from degan.utils.atomic import PRIVATE, write_atomically
from degan.utils.paths import LEDGER_VARIABLE, ledger_folder

FOLDER, KEY, PINNED = "keys", "identity.key", "pinned.json"


class UntrustedError(UsageError):
    """A seat has an identity that this site's operator has not accepted."""


def fingerprint(content: bytes) -> str:
    """128 bits of a SHA-256, in hexadecimal groups that are easy to read aloud."""
    return hashlib.sha256(content).digest()[:16].hex("-", 2)


def summary(settings: Experiment, pinned: Mapping[str, bytes]) -> str:
    """A sentence with a combined fingerprint of the pinned identities; sites that pinned the same ones get the same."""
    known = {seat: pinned[seat].hex() for seat in seats_of(settings) if seat in pinned}
    which = f"all {len(known)}" if len(known) == settings.workers else f"{len(known)} of {settings.workers}"
    combined = fingerprint(json.dumps(known, sort_keys=True).encode())
    return f"the identities of {which} sites have the fingerprint {combined}"


def read_pinned(folder: Path) -> dict[str, bytes]:
    """Read the pinned identities, by seat, from a seat's folder; empty if there are none. Raises UsageError."""
    path = folder / PINNED
    try:
        return {seat: bytes.fromhex(key) for seat, key in json.loads(path.read_bytes()).items()}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, TypeError, AttributeError) as error:
        raise UsageError(
            f"cannot read the pinned identities in {path}: {error}; restore the file, or delete it and compare the "
            "fingerprint with the other sites again"
        ) from None


def carry_over(run: Path, study: str, seat: str) -> None:
    """Copy a seat's folder into the ledger's, or from there into a run that has none. Raises UsageError."""
    source, target = run / FOLDER / seat, ledger_folder() / FOLDER / f"{study}-{seat}"
    if not source.exists():
        source, target = target, source
    with os_errors(f"cannot copy this site's identities to {target}", f"make room, or set {LEDGER_VARIABLE}"):
        ledger_folder().mkdir(mode=0o700, parents=True, exist_ok=True)
        for name in filter(lambda name: (source / name).exists(), (KEY, PINNED)):
            content = (source / name).read_bytes()
            if not (target / name).exists() or (target / name).read_bytes() != content:
                target.mkdir(parents=True, exist_ok=True)
                write_atomically(target / name, content, mode=PRIVATE)


def summaries(run: Path, settings: Experiment) -> list[str]:
    """The `summary` of each site in a run folder, or a single line if they all agree."""
    by_seat = {}
    for seat in seats_of(settings):
        with contextlib.suppress(UsageError):
            if pinned := read_pinned(run / FOLDER / seat):
                by_seat[seat] = summary(settings, pinned)
    if len(set(by_seat.values())) == 1:
        return [f"Here {next(iter(by_seat.values()))}."]
    return [f"At seat {seat} {line}." for seat, line in by_seat.items()]


class Identities:
    """The identities that one site knows.

    Args:
        run: the run folder; None to store nothing on disk.

    Attributes:
        key: this site's private key.
        pinned: the public identities by seat, including this site's.

    Raises:
        UsageError: the files cannot be read or written.
    """

    def __init__(self, settings: Experiment, worker: int, run: Path | None):
        self._seat = seats_of(settings)[worker]
        self._allowed = settings.privacy.identities
        self._folder = None if run is None else run / FOLDER / self._seat
        self.key = Ed25519PrivateKey.generate() if self._folder is None else _load_or_create_key(self._folder)
        self.pinned = {} if self._folder is None else read_pinned(self._folder)
        self._pin(self._seat, self.key.public_key().public_bytes_raw())

    @property
    def own_fingerprint(self) -> str:
        return fingerprint(self.pinned[self._seat])

    def trust(self, seat: str, identity: bytes) -> bool:
        """Pin the identity that a seat presents; returns whether it is new. Raises UntrustedError, UsageError."""
        before = self.pinned.get(seat)
        shown = fingerprint(identity)
        if seat == self._seat:
            is_accepted = before == identity
        else:
            is_accepted = shown in self._allowed if self._allowed else before in (None, identity)
            is_accepted = is_accepted or service_terms.ask_for_identity(seat, shown)
        if not is_accepted:
            is_changed = before is not None and before != identity
            which = f"it was {fingerprint(before)}" if before and is_changed else "privacy.identities does not list it"
            # A list replaces all pins, so the first one has all other seats; it then fits at each site.
            others = [fingerprint(key) for name, key in self.pinned.items() if name != seat]
            accepted = ", ".join([*(self._allowed or others), shown])
            fix = f"start again with --set 'privacy.identities=[{accepted}]'"
            if service_terms.is_served():
                fix = "accept it with `degan approve`"
            raise UntrustedError(
                f"the identity of seat {seat} is {shown}, and {which}; ask that site outside of degan, and only if it "
                f"is the same site, or agrees that two sums may give away its part, {fix}"
            )
        self._pin(seat, identity)
        return before != identity

    def _pin(self, seat: str, identity: bytes) -> None:
        if self.pinned.get(seat) == identity:
            return
        pinned = self.pinned | {seat: identity}
        if self._folder is not None:
            with os_errors(f"cannot write {self._folder / PINNED}", "check its folder"):
                write_atomically(self._folder / PINNED, json.dumps({name: key.hex() for name, key in pinned.items()}))
        self.pinned = pinned


def _load_or_create_key(folder: Path) -> Ed25519PrivateKey:
    """Load the private key in a seat's folder, generating it if it is missing. Raises UsageError."""
    path = folder / KEY
    try:
        if not os.path.lexists(path):
            folder.mkdir(parents=True, exist_ok=True)
            write_atomically(path, Ed25519PrivateKey.generate().private_bytes_raw().hex(), mode=PRIVATE)
        return Ed25519PrivateKey.from_private_bytes(bytes.fromhex(path.read_text(encoding="ascii")))
    except OSError as error:
        raise UsageError(f"cannot use this site's identity in {path}: {error.strerror or error}") from None
    except ValueError:
        raise UsageError(
            f"{path} is not an identity, which has 64 hexadecimal digits; restore it, or delete it for a new one, "
            "which the other sites then have to accept"
        ) from None
