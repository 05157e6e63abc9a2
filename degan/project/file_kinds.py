"""What a file of a project is: source, configuration, a secret or data; and what git knows of it."""

import mimetypes
import os
import re
import subprocess
from pathlib import Path
from typing import NamedTuple

from degan.parsing.syntax_trees import SUFFIX
from degan.project import remote_copy
from degan.project.remote_copy import TYPES
from degan.settings.loading import FILE

NATIVE = (".c", ".cc", ".cpp", ".cxx", ".h", ".hpp", ".cu", ".cuh", ".cl", ".metal", ".pyx", ".pxd")
SOURCES = (*TYPES, *NATIVE, ".sh")
JSON = (".json", ".json5", ".jsonc", ".jsonnet")
# Other binary files are recognised by their content, and images, sound and video by their media type.
DATA_NAME = re.compile(
    r"\.([ctp]sv|tab|data?|arff|jsonl|ndjson|sql|fast[aq]|vcf|hl7|conllu?|log|ipynb|xlsx?|parquet|arrow|db|sqlite3?"
    r"|np[yz]|mat|h5|hdf5|pkl|pickle|pth?|ckpt|safetensors|onnx|bin|dcm|nii|pdf|zip|tar|t?gz)$"
)
DATA_FOLDER = re.compile(r"(^|[_-])data(sets?)?($|[_-])|^(corpus|labels|annotations)$")
# A binary file, or a pointer of Git LFS.
DATA_CONTENT = re.compile(rb"\0|\Aversion https://git-lfs")
JSON_ROWS = re.compile(rb"\s*(\[\s*[\[{]|\{.*\}\s*\n\{)")
# The entries by which a folder is recognised.
MARKS = {
    "installed packages": ("pyvenv.cfg", "conda-meta"),
    "runs": ("sweep.jsonl", "degan.tar.gz", remote_copy.RECORD),
    "studies and their keys": ("password", "passwords.json", "run.key", "ca.key", "queue/records.json"),
}
HIDDEN, SECRET, OTHER_TYPE = "hidden", "may be secret", "may be data"
# `token_mixer.py` and `key_points.yaml` are no secrets.
SECRET_NAME = re.compile(
    r"(^|[._-])((secrets?|credentials?|passwords?)([._-]|$)|(tokens?|(api)?keys?)(\.|$))|\.(env|pem|invite)$|^id_rsa"
)
SECRET_TEXT = re.compile(
    rb"(password|secret|(api|access|secret|private|wandb)[_-]?key|(\b|(hf|api|auth|access|hub)_)token)"
    rb"""["']?[ \t]*[:=][ \t]*["']?(?!(null|none|true|false)\b)\w"""
    rb"|://[\w.-]*:[^\s/@$]+@|PRIVATE KEY-----|BEGIN DEGAN INVITATION",
    re.IGNORECASE,
)
# Long random values, and the prefixes of well-known services' keys.
SECRET_VALUE = re.compile(
    rb"""(?i:key|token|passwd|auth|bearer)["']?[ \t:=]+["']?(?=[A-Za-z]*\d)[A-Za-z\d]{20}"""
    rb"|\b(hf_|gh[pos]_|sk-|AKIA)[A-Za-z\d]{16}"
)
# In Python or on a command line: a name, and the literal that it is given, also as an item or as a default.
NAMED_VALUE = re.compile(
    r"""(?i)((?P<password>pass(word|wd|phrase)|(db|sql|smtp|ftp|redis|admin|user)_(pass|pwd))"""
    r"""|(?P<vague>key|token|auth|secret)"""
    r"""|(api|access|secret|private|wandb)[_-]?key|(api|auth|access|hub|hf|bot)[_-]?token|(api|app|client)_secret)"""
    r"""(["']?\]?[ \t]*(:[^="'\n]{1,30})?[:=]\s*\(?|["'],(\s*type=str,)?\s*default=|(?-i:(?<=[A-Z]))["'],)"""
    r"""\s*[bru]?(?P<quote>["'])(Bearer )?(?P<value>[^\s"']{6,})(?P=quote)"""
)
KNOWN_SECRET = re.compile(
    r"\b(hf_|gh[pousr]_|github_pat_|glpat-|sk-|xox[bp]-|wandb_v1_|AKIA|AIza)(?P<key>[\w-]{16,})"
    r"|://[\w.-]*:(?P<password>[^\s/@\"']{6,})@"
    r"|(PRIVATE KEY|BEGIN DEGAN INVITATION)-*(\s|\\n)+[A-Za-z\d+/]{40}"
)
# Without quotes of its own: in a header, a URL, a connection string or a comment. Or the second half of a login.
EMBEDDED_SECRET = re.compile(
    r"(?i)(bearer |(api|access|secret)[_-]?(key|token)[ \t]*[=:][ \t]*|[?&](key|token)=)"
    r"(?P<key>(?=([a-z]*\d){3})[a-z\d]{20,})"
    r"""|([;?&](pwd|password)=|\bauth ?= ?\w*\(["'][^"'\n]+["'], ?["'])(?P<password>[^\s;&"']{6,})"""
)
LONG_RUN = re.compile(r"[A-Za-z\d]{16,}")
# A template, a path, an environment variable's name, or an example.
PLACEHOLDER = re.compile(
    r"[<>{}]|^[$%~./-]|^[A-Z]+(_[A-Z\d]+)+$|\.[a-z]{3,4}$|[xX*.]{4}|0{8}"
    r"|(?i:your|here|example|dummy|fake|change.?me|placeholder|password|secret|token|api.?key)"
)
MAX_SEARCHED_BYTES = 2**20
MIN_ROWS = 30
GIT_TIMEOUT_S = 60.0


class Checkout(NamedTuple):
    """What git says of a folder; nothing if it is in no checkout.

    Attributes:
        tracked: its tracked files that exist, with those of submodules.
        ignored: the files and folders that git ignores.
        failure: why git could not list a checkout.
    """

    tracked: frozenset[Path] = frozenset()
    ignored: frozenset[Path] = frozenset()
    failure: str = ""


def checkout_of(folder: Path) -> Checkout:
    if not any(os.path.exists(one / ".git") for one in (folder, *folder.parents)):
        return Checkout()
    try:
        tracked = frozenset(filter(os.path.exists, _git_files(folder, "--recurse-submodules")))
        # An unrelated checkout further up may ignore the whole folder.
        ignored = _git_files(folder, "--others", "--ignored", "--exclude-standard", "--directory") if tracked else []
    except subprocess.CalledProcessError as error:
        return Checkout(failure=error.stderr.decode(errors="replace").partition("\n")[0] or str(error))
    except (OSError, subprocess.TimeoutExpired) as error:
        return Checkout(failure=str(error))
    return Checkout(tracked, frozenset(ignored))


def _git_files(folder: Path, *options: str) -> list[Path]:
    command = ["git", "-C", str(folder), "ls-files", "-z", *options]
    listing = subprocess.run(command, capture_output=True, timeout=GIT_TIMEOUT_S, check=True).stdout
    return [folder / os.fsdecode(name) for name in listing.split(b"\0") if name]


def has_data_suffix(name: str) -> bool:
    media_type = mimetypes.types_map.get(os.path.splitext(name)[1].lower(), "")
    is_data = bool(DATA_NAME.search(name.lower())) or media_type.startswith(("image/", "audio/", "video/"))
    return is_data and not name.endswith(SOURCES)


def why_not_unasked(path: Path, is_in_package: bool) -> str:
    """The reason in a file's content why it is not uploaded without `project.include`; "" for none."""
    try:
        content = path.read_bytes()
    except OSError:
        return "unreadable"
    if DATA_CONTENT.search(content) or (not is_in_package and _has_rows(path, content)):
        return OTHER_TYPE
    if path.name.startswith("env.") and path.suffix not in (*SOURCES, *JSON):
        return SECRET
    # In these, an unquoted value is an expression or a number, as in `token = next(words)` or in a vocabulary.
    needs_quotes = path.suffix in (SUFFIX, *NATIVE, *JSON)
    secrets = (one for one in SECRET_TEXT.finditer(content) if not (needs_quotes and one[1]) or one[0][-2] in b"\"'")
    return SECRET if any(secrets) or SECRET_VALUE.search(content) else ""


def _has_rows(path: Path, content: bytes) -> bool:
    """Whether a file is a table, or has a list of records."""
    if path.suffix in JSON:
        return bool(JSON_ROWS.match(content)) or len(re.findall(rb"\}\s*,\s*\{", content)) >= MIN_ROWS
    lines = [] if path.suffix in SOURCES else content.splitlines()[:MIN_ROWS]
    counts = ({line.count(separator) for line in lines} for separator in (b",", b";", b"\t"))
    return len(lines) == MIN_ROWS and any(len(one) == 1 and 0 not in one for one in counts)


def why_not(path: Path, is_imported: bool = False, reads: bool = True) -> str:
    """The reason why a file or folder is not uploaded, apart from its type and place; "" for none."""
    if path.name.startswith("."):
        return HIDDEN
    if SECRET_NAME.search(path.name.lower()) and not is_imported:
        return SECRET
    if not os.path.isdir(path):
        return SECRET if reads and path.suffix != SUFFIX and _has_secret(path) else ""
    if os.path.isfile(path / FILE) and any(path.glob("w[0-9]*/log.txt")):
        return "runs"
    return next((why for why, marks in MARKS.items() if any(os.path.exists(path / one) for one in marks)), "")


def _has_secret(path: Path) -> bool:
    if not os.path.isfile(path) or not os.access(path, os.R_OK):
        return False
    with open(path, "rb") as file:
        content = file.read(MAX_SEARCHED_BYTES)
    return bool(SECRET_TEXT.search(content)) or secret_line(content.decode(errors="replace")) is not None


def secret_line(text: str) -> int | None:
    """The number of the first line of source code that has a credential, if any.

    This leads to a refusal, so unlike `SECRET_TEXT` it needs a value that looks like one.
    """
    known = (*KNOWN_SECRET.finditer(text), *EMBEDDED_SECRET.finditer(text))
    starts = [one.start() for one in known if _is_known_secret(one)]
    starts += [one.start() for one in NAMED_VALUE.finditer(text) if _is_named_secret(one)]
    return text.count("\n", 0, min(starts)) + 1 if starts else None


def _is_known_secret(match: re.Match[str]) -> bool:
    if PLACEHOLDER.search(match["key"] or match["password"] or ""):
        return False
    # `hf_hub_download_url` is no key.
    return not match["key"] or any(not run.islower() or not run.isalpha() for run in LONG_RUN.findall(match["key"]))


def _is_named_secret(match: re.Match[str]) -> bool:
    value = match["value"]
    if PLACEHOLDER.search(value):
        return False
    if match["password"]:
        return True
    if not match["vague"]:
        return len(value) >= 12
    # Any `key` or `token` must be a UUID, or have a long run of letters and digits.
    runs = re.findall(r"[A-Za-z\d]{20,}|[\da-f]{8}(?:-[\da-f]{4}){3}-[\da-f]{12}", value)
    return any(sum(map(str.isdigit, run)) >= 3 and not run.isdigit() for run in runs)
