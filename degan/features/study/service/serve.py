"""`degan serve`: a site stays online, and runs the study's experiments in turn. It opens no port and loads no torch."""

import contextlib
import secrets
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec

import degan.settings
from degan.assemble_outgoing import outgoing_of
from degan.errors import UsageError, os_errors
from degan.features.privacy import protection
from degan.features.study import invitation
from degan.features.study.disclosure import disclosure
from degan.features.study.options import override
from degan.features.study.organiser import drafts
from degan.features.study.relay import relay_queue
from degan.features.study.relay.relay_queue import RelayQueue
from degan.features.study.service import folder_sums, systemd
from degan.features.study.service.admission import ServiceSite
from degan.features.study.service.folder import ServiceFolder
from degan.features.study.service.loop import Service
from degan.features.study.service.memory import Memory
from degan.features.study.service.starter import WorkerStarter
from degan.features.study.site import allowed, join_check, policy, seat
from degan.migrations import services
from degan.settings.credentials import access_of
from degan.settings.loading import FILE, PRIVATE
from degan.settings.peers_wording import degan_wording
from degan.settings.security import USER
from degan.storage.runs import lock
from degan.utils import service_terms, text_files
from degan.utils.command_names import INVITED
from degan.utils.logs import LOG, Log
from degan.utils.sweeper import removed_if_killed
from launch import processes
from launch.hosts import nodes
from launch.interrupts import Interrupts

# The polling interval with work in the queue, and without.
ACTIVE_POLL_S = 0.2
IDLE_POLL_S = 1.0
# The private settings that the service or the study decides.
RESERVED = ("peers", "init_from", "bus.on_isolation", "privacy.budget", "run.record", "run.test_sites")


def serve(
    file: str,
    root: str | None,
    out: str | None,
    overrides: Sequence[str],
    labels: Sequence[str],
    is_check: bool,
    is_unit: bool,
    log: Log,
    command_line: Sequence[str],
) -> int:
    """Serve until a signal arrives; returns the exit code.

    Args:
        root: the folder with the site's data.
        out: the service's folder; None for runs/STUDY-SITE-service.
        overrides, labels: the site's own settings, as for `degan join`.
        is_check: only write the policy, and check the data and the connection.
        is_unit: only print a systemd unit for this command.

    Raises:
        UsageError: the invitation, a setting, the policy or the folder cannot be used, or the invitation has expired.
    """
    invited = invitation.read(Path(file))
    if not invited.organiser_key:
        raise UsageError(
            f"{file} was made by degan {invited.version}, before studies had a queue; ask the organiser for a new "
            "invitation, or use it with degan join"
        )
    folder = ServiceFolder.of(invited, out)
    with open_site(invited, file, folder, root, [*overrides, *seat.label_overrides(labels)]) as site:
        seat.check_options(root, overrides, labels)
        if is_unit:
            arguments = list(command_line[command_line.index("serve") :])
            arguments.remove("--systemd")
            systemd.show_unit(invited.study, invited.site, arguments, log)
            return 0

        with lock.held(folder.path, log.warn), degan_wording(is_site=True), log.named(invited.site):
            service_id = folder.open(invited, secrets.token_hex(8))
            log.log_to(folder.path / LOG)
            init_policy(site, is_check, log)
            if is_check:
                return _check(site, log)

            access, run_key = access_of(site.settings, invited.worker)
            assert run_key is not None, "an invitation has the run key"
            with contextlib.closing(RelayQueue(drafts.relay_of(site.settings), access, run_key)) as relay:
                _run(Service(site, service_id, relay, WorkerStarter(), log), site, log)
    invitation.check_not_expired(invited, Path(file))
    return 0


@contextlib.contextmanager
def open_site(
    invited: invitation.Invitation,
    file: str,
    folder: ServiceFolder,
    root: str | None,
    own: Sequence[str],
) -> Iterator[ServiceSite]:
    """Yield the site, with its credentials in a temporary folder. Raises UsageError: its settings are invalid."""
    with tempfile.TemporaryDirectory(prefix="degan-") as temporary:
        home = Path(temporary)
        nodes.write_secrets(home, _secret_files(invited))
        code = invited.code.unpack(home, "code") if invited.code else None
        study_overrides = seat.study_overrides(invited, home, root)
        try:
            settings = degan.settings.load(home / FILE, study_overrides, code=code)
            _check_site_overrides(own)
            site_settings = (
                degan.settings.load(home / FILE, [*study_overrides, *own], code=code) if not invited.code else settings
            )
        except UsageError as error:
            raise UsageError(str(error).replace(str(home / FILE), file)) from None
        if not root:
            seat.check_root(site_settings)
        elif not Path(root).expanduser().exists():
            raise UsageError(f"--root {root}: no such folder; name the folder with this site's data")

        inherited = [
            override(key, value)
            for key, value in allowed.site_settings(settings).items()
            if key.startswith("data.") or key in ("device", "privacy.identities")
        ]
        yield ServiceSite(invited, settings, folder, home, root, [*inherited, *own], own)


def _secret_files(invited: invitation.Invitation) -> dict[str, str]:
    return {**invited.files, USER: relay_queue.user_of(invited.site), FILE: invited.settings}


def _check_site_overrides(overrides: Sequence[str]) -> None:
    per_site = {*PRIVATE, "data.batch_size"}
    for key in (one.partition("=")[0].strip() for one in overrides):
        if key == "privacy.budget":
            raise UsageError("--set privacy.budget: a service takes it from its policy; set budget in policy.yaml")
        is_per_site = any(key == name or key.startswith(f"{name}.") for name in per_site)
        if not is_per_site or key in RESERVED or key.startswith("security."):
            raise UsageError(f"--set {key}: the organiser's experiments decide this for all sites; leave it out")


def init_policy(site: ServiceSite, is_check: bool, log: Log) -> None:
    """Write the initial policy if there is none, and log what the policy allows."""
    path = site.folder.policy
    with os_errors(f"cannot use {site.folder.path}", "repair it, or make room"):
        Memory(site).check_folder()
    if not path.exists():
        settings = site.settings.at_site(site.invited.worker)
        policy.write(path, policy.initial_policy(settings))
        for line in [
            *disclosure(outgoing_of(settings)),
            *protection.statement(outgoing_of(settings), is_group_by_own=seat.sets_group_by(site.own)),
        ]:
            log.log(line)
    _restore_all_in_policy(site, log)
    folder_sums.record_once(site, log)
    own = policy.read(path)
    stats = {"site": "for this site", "sum": "only as a sum over the sites", "none": "not at all"}[own.stats_shared]
    log.log(f"This site {'can serve' if is_check else 'serves'} the study {site.invited.study}.")
    log.log(
        f"Its policy is {path}. Without approval, an experiment may run no new code, and send only: "
        f"{', '.join(own.send) or 'control messages'}. Statistics of the data are shared {stats}. The organiser and "
        "the other sites also see that this service is online, and its state in each experiment."
    )


def _check(site: ServiceSite, log: Log) -> int:
    """Run the checks of `degan join --check` on the invitation's experiment."""
    invited = site.invited

    def dry_run() -> int:
        if invited.code is not None or invited.weights_sha256:
            log.log("The data was not read, because that needs the study's code or weights; `degan join --check` can.")
            return 0
        overrides = [*seat.study_overrides(invited, site.secrets, site.root), *site.overrides]
        args = seat.worker_arguments(
            invited.worker, site.secrets / FILE, site.secrets / "check", overrides, None, site.settings
        )
        command = [sys.executable, "-m", "degan.worker", *args, "--dry-run"]
        terms = {INVITED: "", service_terms.APPROVED: "\n".join(policy.read(site.folder.policy).differences)}
        terms |= seat.unit_environment(site.own)
        return processes.start(command, None, None, environment=processes.environment_for_degan() | terms).wait()

    return join_check.run(site.settings, invited.worker, [], "", dry_run, log)


def _run(service: Service, site: ServiceSite, log: Log) -> None:
    with Interrupts() as interrupts, removed_if_killed(site.secrets), contextlib.closing(service):
        while not interrupts.count and time.time() < site.invited.until:
            seat.restore_secrets(site.secrets, _secret_files(site.invited))
            service.poll_once()
            has_work = any(record.state in ("accepted", "running") for record in service.inbox.records.values())
            time.sleep(ACTIVE_POLL_S if has_work or service.run else IDLE_POLL_S)

        if service.run is not None:
            log.log("the worker saves after its present round; a second signal ends it at once")
        while service.run is not None and service.run.process.poll() is None:
            service.stop_worker(is_forced=interrupts.count > 1)
            time.sleep(processes.POLL_S)
    log.log("the service has stopped; the same command resumes")


def _restore_all_in_policy(site: ServiceSite, log: Log) -> None:
    """Write `secure_sum: all` where the file has the invitation's number of seats in its place."""
    path, invited = site.folder.policy, site.settings
    stored = policy.read(path)
    text = text_files.read(path, str(path), policy.MAX_BYTES)
    if invited.privacy.secure_sum == policy.ALL and services.stands_for_all(text, stored.secure_sum, invited.workers):
        min_sites = max(stored.min_sites, invited.workers)
        policy.write(path, msgspec.structs.replace(stored, secure_sum=policy.ALL, min_sites=min_sites))
        log.log(f"{path} now has secure_sum: all, as the invitation has, and min_sites: {min_sites}")
