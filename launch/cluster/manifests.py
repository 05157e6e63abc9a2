"""Renders the templates in `launch/cluster/templates`, and has the checks that the cluster commands share.

| template filter | result |
| --- | --- |
| `quoted` | one shell word |
| `scalar` | a YAML string on one line |
| `literal` | a `scalar` in which Compose substitutes no variable |
| `directive` | one word of a line `#SBATCH` |
| `block(indent)` | a file's content as a YAML literal block, if YAML allows that |
"""

import contextlib
import math
import re
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

import jinja2
import yaml

from degan.errors import UsageError
from degan.project.packing import PackedCode
from degan.settings import Experiment, changed, dump, script
from degan.settings.security import SECRET_FILE
from degan.storage.runs import lock
from degan.storage.runs.folder import SETTINGS
from degan.utils.atomic import write_atomically
from launch.hosts import protected
from launch.hosts.control import resume_here
from launch.hosts.nodes import NodeAddress
from launch.local.plan import check_folder, load_experiment
from launch.output import Output
from peers.bus.redis.secret import RunSecret

# The port of the Redis in each container.
PORT = 6379
# The limit of a worker's /dev/shm.
SHARED_MEMORY_GIB = 8
# Strings that every YAML parser reads as strings without quotes, unless they are one of `_YAML_KEYWORDS`.
_PLAIN = re.compile(r"(?:[A-Za-z/]|\./|--)[\w./@:-]*\w", re.ASCII)
_YAML_KEYWORDS = ("yes", "no", "on", "off", "true", "false", "null")


def render(template: str, **values: object) -> str:
    """Render a template, given its name without `.j2`."""
    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader(Path(__file__).with_name("templates")),
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    environment.filters.update(
        quoted=lambda word: shlex.quote(str(word)),
        scalar=scalar,
        literal=lambda text: scalar(text.replace("$", "$$")),
        # Unlike a shell, sbatch reads a backslash as an escape within single quotes too.
        directive=lambda word: shlex.quote(word.replace("\\", "\\\\")),
        block=block,
    )
    environment.globals.update(shared_memory_gib=SHARED_MEMORY_GIB)
    return environment.get_template(f"{template}.j2").render(values)


def scalar(text: str) -> str:
    """Format a string as one line of YAML, quoted if it could be read as another type."""
    if _PLAIN.fullmatch(text) and text.lower() not in _YAML_KEYWORDS:
        return text
    return yaml.safe_dump(text, default_style='"', width=math.inf).rstrip("\n")


def block(text: str, indent: int) -> str:
    """Format a file's content as a YAML literal block, or as a `scalar` if a block would change the content."""
    *lines, rest = text.split("\n")
    has_plain_ends = not rest and text[:1].strip() and lines[-1].strip()
    if not has_plain_ends or not all(line.isprintable() for line in lines):
        return scalar(text)
    return "\n".join(["|", *(" " * indent + line if line else "" for line in lines)])


def secured(
    experiment: Experiment, hosts: Sequence[str], secret: str, folder: str, **values: object
) -> tuple[dict[str, str], dict[str, str]]:
    """Return the files of the workers, and those of their servers. Each container has its files in `folder`.

    Args:
        hosts: each worker's Redis.
        values: further settings.
    """
    urls = [NodeAddress(host, PORT).url for host in hosts]
    settings = changed(experiment, peers=urls, security={"secret": f"{folder}/{SECRET_FILE}"}, **values)
    return {SETTINGS: dump(settings), SECRET_FILE: f"{secret}\n"}, protected.files(RunSecret(secret), PORT, folder)


def show_plan(packed: PackedCode) -> None:
    """List the files that are uploaded, on stderr: stdout has only the command to run."""
    for line in packed.plan:
        print(line, file=sys.stderr)


def load(
    file: str | None, workers: int | None, overrides: Sequence[str], code: str | None, run: Path | None
) -> Experiment:
    """The settings of a new run, or those with which the one in `run` resumes. Raises UsageError."""
    if run is None:
        return load_experiment(file, workers, overrides, code)
    if not (run / SETTINGS).is_file():
        raise UsageError(f"--resume: {run} holds no run (no {SETTINGS}); give a run folder, or leave out --resume")
    experiment = script.for_other_machines(load_experiment(file, workers, overrides, code, True, str(run)))
    check_folder(run, experiment, resume=True)
    return experiment


def prepare(run: Path, experiment: Experiment) -> Experiment:
    """Like `resume_here`, with its lines on stderr."""
    log = Output()
    with contextlib.redirect_stdout(sys.stderr), lock.held(run, log.warn):
        return resume_here(run, experiment, log)


def check_gpus(gpus: int) -> None:
    """Raises UsageError: `--gpus` is negative."""
    if gpus < 0:
        raise UsageError(f"--gpus {gpus}: expected a number of GPUs for each worker, 0 or more")


def write_new(path: Path, text: str, mode: int | None = None) -> None:
    """Write the `--out` file atomically. Raises UsageError: it exists, or cannot be written."""
    try:
        write_atomically(path, text, mode=mode, may_replace=False)
    except FileExistsError:
        raise UsageError(f"{path} exists already; choose another --out") from None
    except OSError as error:
        raise UsageError(f"cannot write to {path}: {error.strerror}; choose another --out") from None
