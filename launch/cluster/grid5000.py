"""`degan grid5000 FILE --cluster NAME`: a program that reserves nodes with EnOSlib, and runs on them.

The program runs on a Grid'5000 frontend, which shares its home folder with the nodes. It calls `degan hosts`, so an
unfinished run is saved and copied before the reservation ends.
"""

import json
import os
import re
import shlex
from collections.abc import Sequence
from pathlib import Path

import degan.settings
from degan.errors import UsageError
from degan.project import packing
from degan.settings import code_option
from degan.utils.option_checks import check_not_overridden
from launch.cluster import manifests

# Seconds before the end of the reservation at which the workers save, and their folders are copied.
EARLY_S = 300


def run(
    file: str | None,
    cluster: str,
    out: str | None,
    workers: int | None,
    overrides: Sequence[str],
    walltime: str,
    network: str,
    code: str | None,
    resume: bool = False,
) -> int:
    """Write the program into a new file; returns the exit code.

    Args:
        walltime: the length of the reservation, HH:MM:SS.
        network: an emulated network between the nodes, `DELAY,RATE` such as `10ms,100mbit`; "" for none.

    Raises:
        UsageError: a value is invalid, or the file already exists.
    """
    file = degan.settings.file_for(file, os.environ, code)
    stored = Path(file or ".") if resume else None
    experiment = manifests.load(file, workers, overrides, code, stored)
    check_not_overridden(overrides, "peers", "--workers", workers)
    packed = packing.pack(code, experiment)
    if not re.fullmatch(r"[a-z0-9-]+", cluster):
        raise UsageError(f"--cluster {cluster}: expected the name of a cluster, such as paravance")
    clock = re.fullmatch(r"(\d{1,3}):([0-5]\d):([0-5]\d)", walltime)
    if clock is None or 3600 * int(clock[1]) + 60 * int(clock[2]) + int(clock[3]) <= EARLY_S:
        raise UsageError(f"--walltime {walltime}: expected HH:MM:SS, more than {EARLY_S // 60} minutes")
    if network and not re.fullmatch(r"\d+(\.\d+)?(us|ms|s),\d+(\.\d+)?[kmg]?bit", network):
        raise UsageError(f"--network {network}: expected DELAY,RATE, such as 10ms,100mbit")
    target = Path(out or f"{experiment.name}-grid5000.py")
    args = [part for setting in overrides for part in ("--set", setting)]
    args += [*code_option.to_args(code), *(["--resume"] if resume else [])]
    manifests.write_new(target, program(experiment, [*([file] if file else []), *args], cluster, walltime, network))
    manifests.show_plan(packed)
    print(f"~/enoslib/bin/python {shlex.quote(str(target))}")
    return 0


def program(
    experiment: degan.settings.Experiment, words: Sequence[str], cluster: str, walltime: str, network: str = ""
) -> str:
    """The text of the program; `words` are the arguments of `degan hosts`."""
    delay, _, rate = network.partition(",")
    return manifests.render(
        "grid5000.py",
        name=experiment.name,
        workers=experiment.places,
        cluster=cluster,
        walltime=walltime,
        early_s=EARLY_S,
        run=json.dumps(list(words)),
        delay=delay,
        rate=rate,
    )
