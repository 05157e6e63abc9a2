"""`degan compose FILE`: a folder from which Docker Compose runs the workers, each with its own Redis.

    compose.yaml      the services
    Dockerfile        an image with degan; its packages are in degan.tar.gz
    experiment.yaml   the settings
    experiment.secret        the run's secret
    redis.conf        with node.pem, the servers' files that follow from it
    project/          the user's code, if any
    initial-model/    the model of `init_from`, if any
    runs/             the run folder

Only its owner can read the folder, because two of the files are secrets.
"""

import os
import re
import shlex
import shutil
from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import replace

import degan.settings
from degan.errors import UsageError
from degan.outgoing import initial_model
from degan.project import packing, remote_copy
from degan.settings.security import new_secret
from degan.utils.option_checks import check_not_overridden
from launch import package
from launch.cluster import manifests
from launch.local.plan import needs_of

# The image's own user, used if root writes the folder.
USER = "1000:1000"
# What the built-in datasets and modes need.
EXTRAS = ("medical", "demo", "gossip")


def run(
    file: str | None,
    out: str | None,
    workers: int | None,
    overrides: Sequence[str],
    mounts: Sequence[str],
    gpus: int,
    code: str | None,
    resume: bool = False,
) -> int:
    """Write the folder; returns the exit code.

    Args:
        mounts: `/HOST/PATH:/PATH`, folders of the host for the workers to read.
        gpus: the number of GPUs per worker.
        code: a file with custom networks and data.

    Raises:
        UsageError: a value is invalid, or the folder already exists.
    """
    manifests.check_gpus(gpus)
    stored = Path(file or ".") if resume else None
    experiment = manifests.load(file, workers, overrides, code, stored)
    check_not_overridden(overrides, "peers", "--workers", workers)
    if invalid := [mount for mount in mounts if [part[:1] for part in mount.split(":")] != ["/", "/"]]:
        raise UsageError(f"--mount {invalid[0]}: expected /HOST/PATH:/PATH")
    target = Path(out or f"{experiment.name}-compose")
    user = f"{os.getuid()}:{os.getgid()}" if os.getuid() else USER
    packed = packing.pack(code, experiment)
    if stored and not target.exists():
        experiment = manifests.prepare(stored, experiment)
    model = initial_model.pack(experiment, stored, range(experiment.places))
    if model is not None:
        experiment = replace(experiment, init_from=model.path_in(f"/{initial_model.FOLDER}"))
        mounts = [*mounts, f"./{initial_model.FOLDER}:/{initial_model.FOLDER}"]
    texts = files(experiment, new_secret(), mounts, gpus, user, packed.words(f"/{remote_copy.FOLDER}"))
    try:
        target.mkdir(mode=0o700, parents=True)
        for name, text in texts.items():
            (target / name).write_text(text, encoding="utf-8")
        (target / "degan.tar.gz").write_bytes(package.archive())
        if packed.files:
            remote_copy.write(target / remote_copy.FOLDER, packed.files)
        if model is not None:
            model.write(target / initial_model.FOLDER)
        # The containers may run as a different user than the folder's owner.
        (runs := target / "runs").mkdir()
        if stored:
            shutil.copytree(stored, runs, symlinks=True, ignore=shutil.ignore_patterns(target.name), dirs_exist_ok=True)
        for path in (path for path in (runs, *runs.rglob("*")) if not path.is_symlink()):
            path.chmod(0o777 if path.is_dir() else 0o666)
    except FileExistsError:
        raise UsageError(f"{target} exists already; choose another --out") from None
    except OSError as error:
        shutil.rmtree(target, ignore_errors=True)
        raise UsageError(f"cannot write to {target}: {error.strerror}; choose another --out") from None
    manifests.show_plan(packed)
    print(f"docker compose --project-directory {shlex.quote(str(target))} up --build")
    return 0


def files(
    experiment: degan.settings.Experiment,
    secret: str,
    mounts: Sequence[str] = (),
    gpus: int = 0,
    user: str = USER,
    words: Sequence[str] = (),
) -> dict[str, str]:
    """The content of the folder's files by name, without the project; `words` are the arguments that run it."""
    hosts = [f"redis-{number}" for number in range(experiment.places)]
    worker_files, server_files = manifests.secured(experiment, hosts, secret, "/run/secrets")
    services = manifests.render(
        "compose.yaml",
        # Compose project names allow fewer characters than experiment names.
        name=re.sub(r"[^a-z0-9_-]", "-", experiment.name.lower()),
        workers=experiment.places,
        user=user,
        files=worker_files,
        server_files=server_files,
        words=words,
        runs_alone=needs_of(experiment).runs_alone,
        mounts=mounts,
        gpus=gpus,
    )
    return {
        "compose.yaml": services,
        "Dockerfile": manifests.render("Dockerfile", needed=package.dependencies(*EXTRAS), user=user),
        **server_files,
        **worker_files,
    }
