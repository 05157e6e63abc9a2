"""The folder with a worker's secrets: all files in the folder are used, and a secret that others can read is refused.

| file                   | what |
| ---------------------- | ---- |
| ca.crt                 | the certificate authority that `rediss://` trusts exclusively |
| worker.crt, worker.key | the certificate that this worker presents, and its key |
| password               | the password of the Redis user `worker-N` |
| user                   | the name of that user, if it is not `worker-N` |
| run.key                | 64 hexadecimal digits that all workers of the run share, to encrypt their messages |

`degan secure` writes them. A run without such a folder may have one file for all workers, `security.secret`.
"""

import os
import re
import secrets
import stat
from dataclasses import dataclass, field
from pathlib import Path

from degan.errors import UsageError
from degan.utils import text_files
from degan.utils.paths import expand

CA, CERTIFICATE, KEY, PASSWORD, RUN_KEY = "ca.crt", "worker.crt", "worker.key", "password", "run.key"
USER = "user"
# The folder of secrets, and the Redis user, of all workers that were not planned.
NEWCOMER = "newcomer"
SECRETS = (KEY, PASSWORD, RUN_KEY)
MAX_FILE_BYTES = 64 * 1024
# The name that degan gives the file of `security.secret`, and the value of that setting for a run without one.
SECRET_FILE, NO_SECRET = "experiment.secret", "none"
MIN_SECRET_LENGTH = 16


@dataclass(frozen=True)
class Secrets:
    """The content of a worker's folder; None for a missing file.

    Attributes:
        ca, certificate, key: paths.
        run_key: 32 bytes.
    """

    user: str
    password: str | None = field(default=None, repr=False)
    ca: str | None = None
    certificate: str | None = None
    key: str | None = None
    run_key: bytes | None = field(default=None, repr=False)


def user_of(worker: int) -> str:
    """The Redis user of a worker."""
    return f"worker-{worker}"


def read_secrets(folder: str | None, worker: int) -> Secrets:
    """Read a worker's folder.

    Args:
        folder: `security.folder`; `{worker}` in the path is replaced by the worker's number. None for no secrets.

    Raises:
        UsageError: the folder is missing or empty, a file has the wrong content, or others can read a secret.
    """
    if folder is None:
        return Secrets(user_of(worker))
    path = expand(folder.replace("{worker}", str(worker)), "security.folder")
    try:
        files = {name: path / name for name in (CA, CERTIFICATE, USER, *SECRETS) if (path / name).is_file()}
    except (OSError, ValueError) as error:
        raise UsageError(f"security.folder: cannot read {path}: {error}") from None
    if not files:
        raise UsageError(f"security.folder: {path} has none of {', '.join((CA, CERTIFICATE, *SECRETS))}")
    for name in SECRETS:
        if name in files:
            _check_private(files[name], "security.folder")
    if (CERTIFICATE in files) != (KEY in files):
        raise UsageError(f"security.folder: {path} has only one of {CERTIFICATE} and {KEY}; both are needed")
    return Secrets(
        user=_read_credential(files[USER]) if USER in files else user_of(worker),
        password=_read_credential(files[PASSWORD]) if PASSWORD in files else None,
        ca=_path_or_none(files, CA),
        certificate=_path_or_none(files, CERTIFICATE),
        key=_path_or_none(files, KEY),
        run_key=_read_run_key(files[RUN_KEY]) if RUN_KEY in files else None,
    )


def new_secret() -> str:
    return secrets.token_hex(32)


def read_secret(file: str) -> str:
    """Read the file of `security.secret`. Raises UsageError: it is missing or too short, or others can read it."""
    path = expand(file, "security.secret")
    if not os.path.lexists(path):
        raise UsageError(
            f"security.secret: there is no {path}; copy it from the host that has it, such as the one where you ran "
            "degan new, to the folder of the experiment file"
        )
    text = text_files.read(path, f"security.secret: {path}", MAX_FILE_BYTES).strip()
    # A container's secrets are mounted read-only, for any user in it.
    if not os.statvfs(path).f_flag & os.ST_RDONLY:
        _check_private(path, "security.secret")
    if len(text) < MIN_SECRET_LENGTH:
        raise UsageError(
            f"security.secret: {path} has fewer than {MIN_SECRET_LENGTH} characters, so it can be guessed; "
            "write the output of `openssl rand -hex 32` into it"
        )
    return text


def _path_or_none(files: dict[str, Path], name: str) -> str | None:
    return str(files[name]) if name in files else None


def _check_private(path: Path, setting: str) -> None:
    if stat.S_IMODE(path.stat().st_mode) & 0o077:
        raise UsageError(f"{setting}: others can read {path}; chmod 600 {path}")


def _read_credential(path: Path) -> str:
    password = text_files.read(path, f"security.folder: {path}", MAX_FILE_BYTES).strip()
    if not password or not password.isprintable() or not password.isascii():
        raise UsageError(f"security.folder: {path} has no password in it; expected one line of printable ASCII")
    return password


def _read_run_key(path: Path) -> bytes:
    key = text_files.read(path, f"security.folder: {path}", MAX_FILE_BYTES).strip()
    if not re.fullmatch("[0-9a-fA-F]{64}", key):
        raise UsageError(f"security.folder: {path} is not a run key; expected 64 hexadecimal digits")
    return bytes.fromhex(key)
