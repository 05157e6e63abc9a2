"""The plan of a run on hosts: every check that needs no connection."""

import base64
import dataclasses
import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from msgspec.structs import replace

import degan.settings
from degan.errors import UsageError
from degan.project import packing
from degan.settings import code_option, extending, script
from degan.settings.loading import FILE as SETTINGS
from degan.storage.runs import extension
from degan.storage.runs.provenance import digest_of
from degan.utils.command_names import program
from degan.utils.paths import run_folder
from launch import package
from launch.hosts.ssh import Host
from launch.local.plan import (
    Limits,
    PlannedWorker,
    check_folder,
    check_no_run,
    load_experiment,
)
from launch.placement import MACHINE, Placement, place


@dataclass(frozen=True)
class HostsPlan:
    """A validated run. Worker N runs on `hosts[N]`; a host may appear several times."""

    experiment: degan.settings.Experiment
    out: Path
    hosts: list[Host]
    resume: bool = False
    code: str | None = None
    options: tuple[str, ...] = ()
    encryption: str = "auto"
    limits: Limits = field(default_factory=Limits)
    packed: packing.PackedCode = packing.PackedCode({})
    minutes: float | None = None

    @property
    def tasks(self) -> list[PlannedWorker]:
        """Each worker's host, Redis and command."""
        remote_folder = f"~/.degan/{self.experiment.name}-..."
        args = f"--config {remote_folder}/{SETTINGS} --out {remote_folder}/run"
        return [
            PlannedWorker(
                number,
                host.target,
                f"{host.address}, {f'port {host.port}' if host.port else 'a free port'}"
                if host.has_redis
                else f"that of {host.redis_host}",
                f"{host.python} -m degan.worker {number} {args}",
            )
            for number, host in enumerate(self.hosts)
        ]

    @property
    def notes(self) -> list[str]:
        share_of = self.experiment.bus.share_of
        guests = [f"w{number}" for number, host in enumerate(self.hosts) if not host.has_redis and share_of(number)]
        if not guests or not self.experiment.mode.traits.all_reduces:
            return []
        shares = ", ".join(f"{share_of(number) if host.has_redis else 0:g}" for number, host in enumerate(self.hosts))
        return [f"{', '.join(guests)}: on another host's Redis; rounds may be faster with bus.share: [{shares}]"]

    @property
    def unique_hosts(self) -> list[Host]:
        return list({host.target: host for host in self.hosts}.values())

    @cached_property
    def code_files(self) -> dict[str, str]:
        """The project's files in Base64."""
        return {name: base64.b64encode(content).decode() for name, content in self.packed.files.items()}

    @property
    def code_digest(self) -> str:
        """Of all but the settings that only a new start of the workers can change."""
        own_degan = hashlib.sha256(package.archive()).hexdigest() if self.hosts[0].brings_code else package.version()
        # The list of hosts may be a file of the project.
        listed = [Path(one).name for one in self.options[1:2]]
        files = {name: content for name, content in self.code_files.items() if Path(name).name not in listed}
        return digest_of([files, self.packed.words(""), self.encryption, own_degan])

    @property
    def resume_words(self) -> list[str]:
        return [*program(), "hosts", str(self.out), *self.options, "--resume"]

    def extended(self, log: Callable[[str], None]) -> HostsPlan:
        """The plan with `minutes` in its settings, once the folder has the newest checkpoints. Raises UsageError."""
        return dataclasses.replace(self, experiment=extension.extend(self.out, self.experiment, self.minutes, log))

    def placed(self) -> tuple[HostsPlan, Placement]:
        """For a resume: the plan with each host at its worker's number. Raises UsageError."""
        placement = place(self.out, self.experiment, [host.target for host in self.hosts])
        by_target = {host.target: host for host in self.hosts}
        return dataclasses.replace(self, hosts=[by_target[one] for one in placement.machines]), placement


def make(
    file: str | None,
    hosts: list[Host],
    out: str | None,
    overrides: Sequence[str] = (),
    resume: bool = False,
    code: str | None = None,
    options: Sequence[str] = (),
    encryption: str = "auto",
    minutes: float | None = None,
) -> HostsPlan:
    """Validate a run without contacting any host. Raises UsageError."""
    experiment = load_experiment(file, len(hosts), overrides, code, resume, out)
    if encryption == "off" and experiment.security.folder is not None:
        raise UsageError("--encryption off: the experiment has security.folder; remove one of them")
    folder = run_folder(out, experiment.name)
    extending.check_option(experiment, minutes, resume)
    if resume:
        check_folder(folder, experiment, resume, minutes)
        if not any(folder.glob(f"w*/{MACHINE}")):
            experiment = replace(script.for_other_machines(experiment), script=experiment.script)
    else:
        script.check_steps(experiment)
        check_no_run(folder, "--resume")
    options = (*options, *code_option.to_args(code))
    return HostsPlan(
        experiment,
        folder,
        hosts,
        resume,
        code,
        options,
        encryption,
        packed=packing.pack(code, script.for_other_machines(experiment)),
        minutes=minutes,
    )
