"""An invitation to a study: one text file with the experiment and the secrets of one seat.

It survives e-mail: line ends, spaces, quote marks and surrounding text are ignored, and a checksum detects truncation.
"""

import base64
import binascii
import contextlib
import hashlib
import json
import re
import stat
import textwrap
import time
import zlib
from pathlib import Path

import msgspec

from degan.errors import UsageError
from degan.features.study.study_code import StudyCode
from degan.migrations import studies
from degan.settings import parse
from degan.settings.loading import ONLY_WHEN_SET, PRIVATE
from degan.settings.security import CA
from degan.storage.runs import initial_weights, provenance
from degan.storage.runs.environment import version_of
from degan.utils import text_files as text
from degan.utils.content_digests import sha256_of_file

BEGIN, END = "-----BEGIN DEGAN INVITATION-----", "-----END DEGAN INVITATION-----"
MAX_BYTES = 4 * 2**20
DIGEST_BYTES = 32
# This degan, as a refusal names it. The suffix tells apart builds of one version that know different settings.
VERSION = f"{version_of('degan')}+{provenance.digest_of([*ONLY_WHEN_SET, *PRIVATE])[:6]}"


class Invitation(msgspec.Struct, frozen=True):
    """The content of an invitation.

    Attributes:
        study: the name of the experiment.
        site, worker: the name and the number of the seat.
        until: when it expires, in seconds since 1970.
        settings: the experiment as YAML.
        files: by name, the secrets of `degan.settings.security`.
        version: the degan version that wrote it.
        identity: the value of `security.study`; the same in all invitations of a study, and in no other.
        code: the study's custom code; None if it has none, or the organiser has not attached it.
        weights_sha256: the digest of the `init_from` file, which is sent separately; empty for none.
        organiser_key: the public key that verifies submitted experiments; without one, no service can run.
    """

    study: str
    site: str
    worker: int
    until: float
    settings: str
    files: dict[str, str]
    version: str | None = VERSION
    identity: str = ""
    code: StudyCode | None = None
    weights_sha256: str = ""
    organiser_key: str = ""

    def collects(self, key: str) -> bool:
        """Whether the study's file enables this setting of the `run` block, such as `share_verdict`."""
        try:
            return parse(self.settings)["run"][key] is True
        except UsageError, KeyError, TypeError:
            return False

    @property
    def inputs(self) -> str:
        """The value of `security.inputs`."""
        batch_size = None
        with contextlib.suppress(UsageError, KeyError, TypeError):
            batch_size = parse(self.settings)["data"]["batch_size"]
        return inputs_digest(self.code, self.weights_sha256, batch_size)

    def text(self) -> str:
        """The content of the file that `read` parses."""
        packed = zlib.compress(json.dumps(msgspec.to_builtins(self)).encode(), 9)
        content = base64.b64encode(hashlib.sha256(packed).digest() + packed).decode()
        day = time.strftime("%Y-%m-%d", time.gmtime(self.until))
        title = f"{self.site} takes part in the study {self.study} with this file, until {day}. It is a secret."
        digests = [f"Code: {self.code.described()}"] if self.code else []
        digests += [f"Initial weights: sha256 {self.weights_sha256}"] if self.weights_sha256 else []
        return "\n".join([title, *digests, "", BEGIN, *textwrap.wrap(content, 76), END, ""])


def inputs_digest(code: StudyCode | None, weights: str, batch_size: int | None) -> str:
    """A digest of the inputs that decide a study's result besides the settings that all sites compare."""
    return provenance.digest_of(
        [list(code.digests.values()) if code else [], code.names if code else "", weights, batch_size]
    )


def weights_sha256(init_from: str) -> str:
    """The SHA-256 of the weights file that `init_from` refers to. Raises UsageError, OSError."""
    return sha256_of_file(initial_weights.locate(init_from))


def check_weights_complete(init_from: str) -> None:
    """Refuse a checkpoint without its frozen parameters, since the sites get only this file. Raises UsageError."""
    if frozen := initial_weights.frozen_files(initial_weights.locate(init_from)):
        raise UsageError(
            f"init_from: the frozen parameters of {init_from} are not in its checkpoint, so the sites would lack them; "
            f"run degan export {frozen[0].parent.parent} --out initial.safetensors, and name that file"
        )


def read(path: Path) -> Invitation:
    """Read an invitation.

    Raises:
        UsageError: the file cannot be read, others can read it, it is damaged, or it has expired.
    """
    content = text.read(path, str(path), MAX_BYTES)
    # A mail program may have changed the spaces.
    content = re.sub(r"[ \t]+", " ", content)
    _, _, rest = content.partition(BEGIN)
    if not rest:
        raise UsageError(f"{path}: not an invitation: the line {BEGIN} is missing; name the organiser's file")
    if stat.S_IMODE(path.stat().st_mode) & 0o077:
        raise UsageError(f"{path}: others on this machine can read this secret; chmod 600 {path}")
    inner, end, _ = rest.partition(END)
    packed = b""
    try:
        # A reply or a forwarded mail has a quote mark before each line.
        decoded = base64.b64decode(re.sub(r"[^A-Za-z0-9+/=]", "", inner), validate=True)
        digest, packed = decoded[:DIGEST_BYTES], decoded[DIGEST_BYTES:]
        if not end or hashlib.sha256(packed).digest() != digest:
            raise ValueError
        invitation = msgspec.json.decode(zlib.decompress(packed), type=Invitation)
    except binascii.Error, ValueError, zlib.error:
        raise UsageError(f"{path}: a part of this invitation is missing or changed; ask for it again") from None
    names = [invitation.study, *invitation.files]
    has_valid_code = invitation.code is None or invitation.code.is_valid
    if not has_valid_code or any(not name or Path(name).name != name or not name.isprintable() for name in names):
        raise UsageError(f"{path}: this invitation has an invalid file name; ask the organiser for it again")
    check_not_expired(invitation, path)
    if not invitation.identity:
        return msgspec.structs.replace(invitation, identity=studies.derived_identity(invitation.files.get(CA, "")))
    return invitation


def study_of(settings: Path) -> str | None:
    """The identity of the study in a site's experiment file; None if it has none, or cannot be read."""
    return stored_setting(settings, "security", "study")


def stored_setting(settings: Path, block: str, key: str) -> str | None:
    """One value of an experiment file, without validating the file; None if it is missing or unreadable."""
    try:
        return str(parse(text.read(settings, str(settings), MAX_BYTES))[block][key] or "") or None
    except UsageError, KeyError, TypeError:
        return None


def check_not_expired(invitation: Invitation, path: Path) -> None:
    """Raises UsageError: the invitation has expired."""
    if time.time() >= invitation.until:
        day = time.strftime("%Y-%m-%d", time.gmtime(invitation.until))
        raise UsageError(f"{path}: this invitation expired on {day}; ask for a new one (or correct this clock)")
