"""A submitted experiment and the index of a study's queue, both signed by the organiser with Ed25519.

The private key stays in the study's folder, and each invitation has the public key. A signature covers the record's
type, the study's identity, and an experiment's number, expiry and the digests of its files. So neither the relay nor a
site can add or alter an experiment, or replay one under another number or in another study.
"""

import functools
import hashlib
from typing import Annotated

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from degan.errors import UsageError
from degan.settings import yaml_text
from degan.storage.runs.environment import version_of

SIGNATURE_BYTES = 64
Sha256 = Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]{64})?\Z")]


class InvalidRecordError(UsageError):
    """A record is forged, altered, replayed, or of a newer degan. The text completes "the experiment is refused:"."""


class Submission(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True, dict=True):
    """One experiment of a study. Defaults are not encoded, so a new field changes no digest and no older site sees it.

    Attributes:
        study: the study's identity.
        name: the name of its run, which prefixes its keys at the relay.
        kind: one of `degan.features.study.kinds.KINDS`.
        batch: the number of the first experiment of the same `degan submit`.
        point: its grid point, as `a.b=c`.
        overrides: the other overrides that the organiser gave.
        seats: the sites' names in worker order; the first `trainers` of them train.
        needed: how many training sites it begins with; 0 if each site runs it independently.
        settings: the resolved settings as YAML, without the per-site settings.
        submitted, expires: seconds since 1970. No site begins it after `expires`.
        version: the organiser's version. A site with an earlier release declines it.
        code, weights, manifest: the SHA-256 of the attached `StudyCode`, the initial weights, and their checkpoint's
            manifest, which has the class names; "" for none.
        code_digest: the digest that the sites approve, for display. Each site computes it itself.
    """

    study: str
    number: int
    name: str
    kind: str = "train"
    batch: int = 1
    point: tuple[str, ...] = ()
    overrides: tuple[str, ...] = ()
    seats: tuple[str, ...]
    trainers: int
    needed: int
    settings: str
    submitted: float
    expires: float
    version: str | None = None
    code: Sha256 = ""
    weights: Sha256 = ""
    manifest: Sha256 = ""
    code_digest: Sha256 = ""

    @functools.cached_property
    def digest(self) -> str:
        """Identifies the experiment. Its number does not: an organiser restored from a backup may use that again."""
        return sha256(msgspec.json.encode(self))[:16]

    @functools.cached_property
    def has_epsilon(self) -> bool:
        """Whether it spends privacy budget. The settings may need its code, so they are read as plain values."""
        try:
            return self.kind == "train" and bool(yaml_text.parse(self.settings)["privacy"]["epsilon"])
        except UsageError, LookupError, TypeError:
            return False

    @property
    def label(self) -> str:
        return f"{self.number} ({', '.join(self.point)})" if self.point else str(self.number)


class RelayLoss(msgspec.Struct, frozen=True, order=True):
    """The index's `serial` and `last` when the organiser found that the relay had lost state."""

    serial: int = 0
    last: int = 0


class QueueIndex(msgspec.Struct, frozen=True):
    """The state of the queue: the organiser's submissions, stops and model requests so far.

    Attributes:
        serial: grows with each change, so a site recognises an older index.
        last: the number of the newest experiment.
        stopped: the experiments that the organiser has stopped.
        resumed: those whose stop it has lifted.
        wanted: by experiment, when the organiser last asked for its results.
        replaced: the digests of the experiments that have lost their number to another.
        withdrawn: the void invitations, as `SEAT:DIGEST` of their passwords. None is ever removed.
        relay_loss: the latest one, in a study with private experiments.
    """

    study: str
    serial: int = 0
    last: int = 0
    stopped: tuple[int, ...] = ()
    resumed: tuple[int, ...] = ()
    wanted: dict[int, float] = {}
    replaced: tuple[str, ...] = ()
    withdrawn: frozenset[str] = frozenset()
    relay_loss: RelayLoss = RelayLoss()

    def is_resumed(self, number: int) -> bool:
        return number in self.resumed and number not in self.stopped


def sha256(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def sign(record: Submission | QueueIndex, key: Ed25519PrivateKey) -> bytes:
    """Sign a record; returns the signature followed by the record as JSON."""
    content = msgspec.json.encode(record)
    return key.sign(_signing_prefix(type(record)) + content) + content


def decode_unverified[SignedT: (Submission, QueueIndex)](signed: bytes, kind: type[SignedT]) -> SignedT:
    """Decode a locally stored record without checking its signature. Raises msgspec.DecodeError."""
    return msgspec.json.decode(signed[SIGNATURE_BYTES:], type=kind)


def verify_record[SignedT: (Submission, QueueIndex)](
    signed: bytes, kind: type[SignedT], public_key: str, study: str
) -> SignedT:
    """Verify and decode a record from the relay. Raises InvalidRecordError."""
    try:
        key = Ed25519PublicKey.from_public_bytes(bytes.fromhex(public_key))
        key.verify(signed[:SIGNATURE_BYTES], _signing_prefix(kind) + signed[SIGNATURE_BYTES:])
    except InvalidSignature, ValueError:
        raise InvalidRecordError("it is forged or altered (the signature is not the organiser's)") from None
    try:
        record = decode_unverified(signed, kind)
    except msgspec.DecodeError as error:
        version = msgspec.json.decode(signed[SIGNATURE_BYTES:]).get("version", "of another version")
        versions = f"the organiser has degan {version}, and the site {version_of('degan')}"
        raise InvalidRecordError(f"it needs a newer degan: {versions} ({error})") from None
    if record.study != study:
        raise InvalidRecordError("it belongs to another study")
    return record


def verify_submission(signed: bytes, number: int, public_key: str, study: str) -> Submission:
    """Verify and decode a submission, and check that it has this number. Raises InvalidRecordError."""
    submission = verify_record(signed, Submission, public_key, study)
    if submission.number != number:
        raise InvalidRecordError(f"it is a replay of experiment {submission.number}")
    return submission


def _signing_prefix(kind: type) -> bytes:
    return b"degan index\n" if kind is QueueIndex else b"degan experiment\n"
