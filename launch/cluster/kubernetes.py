"""`degan kubernetes FILE --image I`: the manifests of a run, one pod for each worker, with a Redis sidecar.

`launch/cluster/templates/kubernetes.yaml.j2` has the objects.
"""

import base64
import hashlib
import re
import secrets
import shlex
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

import degan.settings
from degan.errors import UsageError, os_errors
from degan.outgoing import initial_model
from degan.project import packing, remote_copy
from degan.settings.security import new_secret
from degan.utils.atomic import PRIVATE, write_atomically
from degan.utils.option_checks import check_not_overridden
from launch.cluster import manifests
from launch.local.plan import needs_of

# A pod may have to wait for a node.
CONNECT_TIMEOUT_S = 3600.0
# A Secret holds 1 MiB, with the settings. `kubectl apply` also copies it into an annotation, which holds 256 KiB.
MAX_PROJECT_BYTES, MAX_APPLIED_BYTES = 1_000_000, 150_000
# In a run folder: the name of the Job that resumes it. The pods find the folder by that.
JOB_FILE = "kubernetes-job.txt"
MEMORY_UNITS = {"M": 10**6, "G": 10**9, "T": 10**12, "Mi": 2**20, "Gi": 2**30, "Ti": 2**40}
MIN_MEMORY_MIB = 256


class Resources(NamedTuple):
    """What a worker requests. Only a value that the user has chosen is also a limit, which could end the worker."""

    millicpus: int = 1000
    memory_mib: int = 2048
    limited: tuple[str, ...] = ()

    @classmethod
    def of(cls, cpus: str | None, memory: str | None) -> Resources:
        """Raises UsageError."""
        millicpus, memory_mib, limited = cls()
        if cpus is not None:
            match = re.fullmatch(r"(\d{1,6}(?:\.\d+)?)(m?)", cpus)
            if not match or not (millicpus := round(float(match[1]) * (1 if match[2] else 1000))):
                raise UsageError(f"--cpus {cpus}: expected a positive number, such as 4 or 500m")
            limited += ("cpu",)
        if memory is not None:
            match = re.fullmatch(r"(\d{1,9}(?:\.\d+)?)([MGT]i?)", memory)
            if not match or (memory_mib := round(float(match[1]) * MEMORY_UNITS[match[2]] / 2**20)) < MIN_MEMORY_MIB:
                raise UsageError(f"--memory {memory}: expected a size of at least {MIN_MEMORY_MIB}Mi, such as 16Gi")
            limited += ("memory",)
        return cls(millicpus, memory_mib, limited)

    def of_worker(self, gpus: int) -> dict[str, dict[str, str]]:
        requests = {"cpu": f"{self.millicpus}m", "memory": f"{self.memory_mib}Mi"}
        limits = {name: requests[name] for name in self.limited} | ({"nvidia.com/gpu": str(gpus)} if gpus else {})
        return {"requests": requests, "limits": limits}

    def of_redis(self) -> dict[str, dict[str, str]]:
        """It has one thread, and holds a few copies of the model."""
        limits = {"cpu": "1", "memory": f"{self.memory_mib}Mi"}
        requests = {"cpu": "100m", "memory": f"{self.memory_mib // 4}Mi"}
        return {"requests": requests, "limits": {name: limits[name] for name in self.limited}}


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
    cpus: str | None = None,
    memory: str | None = None,
) -> int:
    """Write the manifests into a new file; returns the exit code.

    Args:
        mounts: `CLAIM:/PATH`, a persistent volume claim and its mount path; one at /runs keeps the run folders.
        gpus: the number of GPUs per worker.
        code: a file with custom networks and data.
        cpus, memory: those of a worker, in Kubernetes' notation.

    Raises:
        UsageError: the name is invalid for a Kubernetes object, a value is invalid, or the file already exists.
    """
    manifests.check_gpus(gpus)
    resources = Resources.of(cpus, memory)
    stored = Path(file or ".") if resume else None
    experiment = manifests.load(file, workers, overrides, code, stored)
    check_not_overridden(overrides, "peers", "--workers", workers)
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

    # A Job runs once, and its name stays taken.
    resumed_as = f"{name}-{secrets.token_hex(3)}" if stored else ""
    target = Path(out or f"{resumed_as if stored and Path(f'{name}.yaml').exists() else name}.yaml")
    packed = packing.pack(
        code, experiment, MAX_PROJECT_BYTES / 1e6, needs_copy=experiment.is_script and "/runs" in claims
    )
    if (size_bytes := sum(map(len, packed.files.values()))) > MAX_PROJECT_BYTES:
        raise UsageError(
            f"the project has {size_bytes / 1e6:.3g} MB, and a Secret holds 1 MB; install its packages in the image, "
            "and add them to project.exclude"
        )
    if stored and "/runs" not in claims:
        raise UsageError("--resume: the pods read the run from a volume; add --mount CLAIM:/runs")
    if stored and not target.exists():
        experiment = manifests.prepare(stored, experiment)
        write_atomically(stored / JOB_FILE, f"{resumed_as}\n")
    model = _model_to_copy(experiment, stored, claims)
    if model is not None:
        # Another model makes another run; see `folder_of`.
        digest = hashlib.sha256(b"".join(model.files.values())).hexdigest()[:8]
        model_folder = target.with_name(f"{initial_model.FOLDER}-{digest}")
        with os_errors(f"cannot write to {model_folder}", "choose another --out"):
            model.write(model_folder)
        experiment = replace(experiment, init_from=model.path_in(f"/runs/{model_folder.name}"))
        print(f"first copy {model_folder} into the top folder of the volume {claims['/runs']}", file=sys.stderr)
    text = render_manifests(experiment, image, new_secret(), claims, gpus, packed, resources, resumed_as)
    manifests.write_new(target, text, PRIVATE)
    if stored:
        print(
            f"first copy {stored} into the top folder of the volume {claims['/runs']}, unless it is there",
            file=sys.stderr,
        )
    elif "/runs" in claims:
        folder = folder_of(experiment, image, claims, packed)
        print(f"the run folder will be {folder} on the volume {claims['/runs']}", file=sys.stderr)
    manifests.show_plan(packed)
    print(f"kubectl {'apply' if size_bytes <= MAX_APPLIED_BYTES else 'create'} -f {shlex.quote(str(target))}")
    return 0


def _model_to_copy(
    experiment: degan.settings.Experiment, stored: Path | None, claims: Mapping[str, str]
) -> initial_model.InitialModel | None:
    """The initial model, if only this machine has it. A Secret is too small for it. Raises UsageError."""
    path = Path(experiment.init_from or "")
    # A run that resumes has its own copy.
    if stored or any(map(path.is_relative_to, claims)) or (path.is_absolute() and "/runs" not in claims):
        return None
    model = initial_model.pack(experiment, None, range(experiment.places))
    if model is not None and "/runs" not in claims:
        raise UsageError("init_from: the pods read the initial model from a volume; add --mount CLAIM:/runs")
    return model


def folder_of(
    experiment: degan.settings.Experiment, image: str, claims: Mapping[str, str], packed: packing.PackedCode
) -> str:
    """The name of a new run's folder. Only the same run has the same one, and so continues if it is applied again."""
    identity = repr((degan.settings.dump(experiment), image, sorted(claims.items()), packed.given, packed.files))
    return f"{experiment.name}-{hashlib.sha256(identity.encode()).hexdigest()[:8]}"


def render_manifests(
    experiment: degan.settings.Experiment,
    image: str,
    secret: str,
    claims: Mapping[str, str],
    gpus: int = 0,
    packed: packing.PackedCode | None = None,
    resources: Resources | None = None,
    resumed_as: str = "",
) -> str:
    """Render the manifests of a run; `claims` maps mount paths to claims. `resumed_as` names the Job of a resume."""
    name, resources = resumed_as or experiment.name, resources or Resources()
    hosts = [f"{name}-{number}.{name}" for number in range(experiment.places)]
    worker_files, server_files = manifests.secured(
        experiment, hosts, secret, "/etc/degan", connect_timeout_s=CONNECT_TIMEOUT_S
    )
    packed = packed or packing.PackedCode({})
    # A key of a Secret cannot be a path.
    paths = {f"file-{number}": path for number, path in enumerate(packed.files)}
    texts, binaries = worker_files | server_files, {}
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
        own_files=[*worker_files, *server_files],
        files=texts,
        binaries=binaries,
        paths=paths,
        words=packed.words("/etc/degan/project"),
        runs_alone=needs_of(experiment).runs_alone,
        mounts=claims,
        claims=list(dict.fromkeys(claims.values())),
        worker_resources=resources.of_worker(gpus),
        redis_resources=resources.of_redis(),
        threads=max(1, resources.millicpus // 1000),
        executable=remote_copy.executable_in(packed.files),
        folder=folder_of(experiment, image, claims, packed),
        job_file=JOB_FILE if resumed_as else "",
    )
