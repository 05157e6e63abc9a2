"""`degan kubernetes FILE --image I`: the manifests of a run, one pod for each worker, with a Redis sidecar.

`launch/cluster/templates/kubernetes.yaml.j2` has the objects.
"""

from __future__ import annotations

import base64
import re
import shlex
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import degan.settings
from degan.errors import UsageError
from degan.settings import project
from degan.settings.loading import FILE as SETTINGS
from degan.utils.atomic import PRIVATE
from degan.utils.ignored_options import warn_overridden
from launch.cluster import manifests
from launch.hosts.nodes import new_password
from launch.local.plan import needs_of

# A pod may have to wait for a node.
CONNECT_TIMEOUT_S = 3600.0
# A Secret holds 1 MiB, with the settings. `kubectl apply` also copies it into an annotation, which holds 256 KiB.
MAX_PROJECT_BYTES, MAX_APPLIED_BYTES = 1_000_000, 150_000


def run(
    file: str | None,
    image: str,
    out: str | None,
    workers: int | None,
    overrides: Sequence[str],
    mounts: Sequence[str],
    gpus: int,
    code: str | None,
    resume: bool = False,
) -> int:
    """Write the manifests into a new file; returns the exit code.

    Args:
        mounts: `CLAIM:/PATH`, a persistent volume claim and its mount path; one at /runs keeps the run folders.
        gpus: the number of GPUs per worker.

    Raises:
        UsageError: the name is invalid for a Kubernetes object, a value is invalid, or the file already exists.
    """
    manifests.check_gpus(gpus)
    stored = Path(file or ".") if resume else None
    experiment = manifests.load(file, workers, overrides, code, stored)
    warn_overridden(overrides, "peers", "--workers", workers)
    name = experiment.name
    if not re.fullmatch(r"[a-z]([a-z0-9-]{0,40}[a-z0-9])?", name):
        raise UsageError(f"name: {name} cannot name a Job; use lowercase letters, digits and dashes: --set name=my-run")

    claims: dict[str, str] = {}
    for mount in mounts:
        claim, _, path = mount.partition(":")
        if not claim or not path.startswith("/"):
            raise UsageError(f"--mount {mount}: expected CLAIM:/PATH")
        if claims.setdefault(path, claim) != claim:
            raise UsageError(f"--mount {mount}: {claims[path]} is at {path} already; give each claim a path of its own")

    target = Path(out or f"{name}.yaml")
    packed = project.pack(code, experiment, MAX_PROJECT_BYTES / 1e6)
    if (size_bytes := sum(map(len, packed.files.values()))) > MAX_PROJECT_BYTES:
        raise UsageError(
            f"the project has {size_bytes / 1e6:.3g} MB, and a Secret holds 1 MB; install its packages in the image, "
            "and add them to project.exclude"
        )
    if stored and "/runs" not in claims:
        raise UsageError("--resume: the pods read the run from a volume; add --mount CLAIM:/runs")
    if stored and not target.exists():
        experiment = manifests.prepare(stored, experiment)
        print(f"first copy {stored} to the volume {claims['/runs']}, as its folder `run`", file=sys.stderr)
    manifests.write_new(target, render_manifests(experiment, image, new_password(), claims, gpus, packed), PRIVATE)
    manifests.show_plan(packed)
    print(f"kubectl {'apply' if size_bytes <= MAX_APPLIED_BYTES else 'create'} -f {shlex.quote(str(target))}")
    return 0


def render_manifests(
    experiment: degan.settings.Experiment,
    image: str,
    password: str,
    claims: Mapping[str, str],
    gpus: int = 0,
    packed: project.PackedCode | None = None,
) -> str:
    """Render the manifests of a run; `claims` maps mount paths to claims."""
    name = experiment.name
    urls = [f"redis://:{password}@{name}-{number}.{name}:{manifests.PORT}" for number in range(experiment.places)]
    settings = degan.settings.changed(experiment, peers=urls, connect_timeout_s=CONNECT_TIMEOUT_S)
    packed = packed or project.PackedCode({})
    # A key of a Secret cannot be a path.
    paths = {f"file-{number}": path for number, path in enumerate(packed.files)}
    texts, binaries = {SETTINGS: degan.settings.dump(settings)}, {}
    for key, content in zip(paths, packed.files.values(), strict=True):
        try:
            texts[key] = content.decode()
        except UnicodeDecodeError:
            binaries[key] = base64.b64encode(content).decode()
    return manifests.render(
        "kubernetes.yaml",
        name=name,
        workers=experiment.places,
        image=image,
        port=manifests.PORT,
        password=password,
        files=texts,
        binaries=binaries,
        paths=paths,
        words=packed.words("/etc/degan/project"),
        runs_alone=needs_of(experiment).runs_alone,
        mounts=claims,
        claims=list(dict.fromkeys(claims.values())),
        gpus=gpus,
    )
