"""`degan join`: a site lists what it will send, and trains the experiment of its invitation with the other sites."""

import contextlib
import shlex
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import msgspec

import degan.settings
from degan.assemble_outgoing import outgoing_of
from degan.errors import UsageError, os_errors
from degan.features.privacy import privacy_record, protection
from degan.features.privacy.run_units import RunUnits
from degan.features.secure_sum.identities import Identities, carry_over
from degan.features.study import invitation, study_code
from degan.features.study.disclosure import approver_page, disclosure
from degan.features.study.options import override
from degan.features.study.service.queue_reader import WithdrawalWatch
from degan.features.study.site import join_check, relay_weights, seat
from degan.migrations import studies
from degan.settings import Experiment, code_option, script
from degan.settings.loading import FILE
from degan.settings.schema.bus import Bus
from degan.settings.schema.data import POINT_DATASETS
from degan.storage.runs import events, next_command
from degan.storage.runs.provenance import seats_of
from degan.utils.atomic import write_atomically
from degan.utils.command_names import INVITED
from degan.utils.logs import Log
from degan.utils.option_checks import check_not_overridden
from degan.utils.paths import run_folder
from degan.utils.pid_files import holder
from degan.utils.service_terms import APPROVED, UNITS_FOLDER
from degan.utils.sweeper import removed_if_killed
from launch import processes
from launch.hosts import nodes
from launch.interrupts import handle_signals
from launch.local import pages

# Signals within this time count as one request that was delivered by several routes.
SAME_REQUEST_S = 1.0
# The values of `bus.on_isolation`, ordered by how long they let a site train alone.
ISOLATION_ORDER = ("wait", "stop", "go_on")


def run(
    file: str,
    root: str | None,
    out: str | None,
    overrides: Sequence[str],
    code: str | None,
    log: Log,
    *,
    is_check: bool = False,
    init_from: str | None = None,
    labels: Sequence[str] = (),
    script_words: Sequence[str] = (),
    page: str | None = None,
    approvals: Sequence[str] = (),
) -> int:
    """Join the study as the invited site; returns the exit code of the worker.

    Args:
        root: the folder with the site's own data; None if the experiment needs none.
        out: the run folder; None for runs/STUDY-SITE.
        overrides: more settings of this site, as `a.b=c`.
        code: the file with the networks or the data, if the experiment needs one.
        is_check: only check that the site could take part.
        init_from: the study's initial weights, if it has any; `relay` fetches them.
        labels: the site's names of classes, as `SPELLING=CLASS`.
        script_words: this site's arguments of the study's script, appended to the study's arguments.
        page: a file in which to describe what the study sends, for the person who approves it at the site.
        approvals: the differences from this site's earlier sums that its operator allows.

    Raises:
        UsageError: the invitation or a setting cannot be used, or the site has not accepted the study's code by passing
            it.
    """
    invited = invitation.read(Path(file))
    folder = run_folder(out, f"{invited.study}-{invited.site}")
    with tempfile.TemporaryDirectory(prefix="degan-") as secrets:
        files = {**invited.files, FILE: invited.settings}
        nodes.write_secrets(Path(secrets), files)
        settings = Path(secrets) / FILE
        code, review_hint = _resolve_code(invited, code, log)
        study_overrides = seat.study_overrides(invited, Path(secrets), root)
        weights = init_from
        if init_from == relay_weights.FROM_RELAY and invited.weights_sha256:
            as_invited = degan.settings.load(settings, study_overrides, code=code)
            weights = str(relay_weights.fetch(invited, as_invited, folder.parent, log))
        site_overrides = [*overrides, *seat.label_overrides(labels), *_weights_override(invited, weights, overrides)]
        all_overrides = [*study_overrides, *site_overrides]
        try:
            experiment = degan.settings.load(settings, all_overrides, code=code)
        except UsageError as error:
            cause = str(error).replace(str(settings), file)
            if invited.version != invitation.VERSION:
                cause += f"; the study has degan {invited.version}, and this is {invitation.VERSION}: install the same"
            raise UsageError(cause) from None
        shared = {
            "share_verdict": ("verdicts", experiment.run.share_verdict),
            "share_curves": ("curves", experiment.run.share_curves),
            "share_classes": ("results by class", experiment.run.share_classes),
        }
        for key, (what, is_shared) in shared.items():
            if is_shared and not invited.collects(key):
                raise UsageError(f"run.{key}: this study does not collect {what}; leave it out")
        if isolation_overrides := _isolation_override(experiment, invited, log):
            all_overrides += isolation_overrides
            experiment = degan.settings.load(settings, all_overrides, code=code)
        changed = _changed_keys(experiment, settings, study_overrides, code) if site_overrides else []
        _check_site_settings(experiment, invited)
        _check_folder(folder, invited)
        _check_inputs(folder, invited, experiment, log)
        if not (root or review_hint):
            seat.check_root(experiment)
        seat.check_options(root, overrides, labels)
        check_not_overridden(overrides, "init_from", "--init-from", init_from)
        if root and experiment.data.name in ("digits", *POINT_DATASETS):
            log.warn(f"warning: this experiment does not use --root; its dataset, {experiment.data.name}, is built in")

        verb = "is invited to" if is_check or review_hint else "takes part in"
        log.log(f"{invited.site} {verb} the study {invited.study}.")
        site = experiment.at_site(invited.worker)
        is_own = seat.sets_group_by(overrides)
        outgoing = outgoing_of(site)
        statement = protection.statement(outgoing_of(experiment), is_group_by_own=is_own)
        for line in [*disclosure(outgoing), *statement]:
            log.log(line)
        if page is not None:
            _write_page(Path(page), approver_page(outgoing, is_group_by_own=is_own))
            log.log(f"{page} has this summary, for whoever approves the study.")

        def complete_page(home: Path) -> None:
            """State on the page the units that the worker has found."""
            if page is not None and experiment.has_epsilon and (record := privacy_record.read(home)) and record.units:
                name = experiment.name_of(invited.worker)
                _write_page(Path(page), approver_page(outgoing, RunUnits({name: record.kind}, {name: record})))

        def keep_identities() -> None:
            if experiment.privacy.has_secure_sum:
                carry_over(folder, invited.identity, seats_of(experiment)[invited.worker])

        keep_identities()
        if is_check and experiment.privacy.has_secure_sum:
            identity = Identities(experiment, invited.worker, folder).own_fingerprint
            keep_identities()
            log.log(f"This site's identity is {identity}; the others can require it by privacy.identities.")
        if experiment.is_script and invited.code is not None:
            _describe_script(invited.code, experiment, script_words, log)
        args = seat.worker_arguments(invited.worker, settings, folder, all_overrides, code, experiment)
        command = [sys.executable, "-m", "degan.worker", *args]
        script_args = ["--", *script_words] if script_words else []
        terms = seat.unit_environment(site_overrides) | {APPROVED: "\n".join(approvals)}
        if is_check:

            def dry_run() -> int:
                variables = terms | {UNITS_FOLDER: secrets}
                exit_code = _run_worker([*command, "--dry-run", *script_args], invited.until, Path(secrets), variables)
                complete_page(Path(secrets))
                return exit_code

            return join_check.run(experiment, invited.worker, changed, review_hint, dry_run, log)
        if review_hint:
            raise UsageError(review_hint)

        if changed:
            log.warn(f"warning: --set changes {', '.join(changed)}, so this site's result will not count for the study")
        _rename_worker_folder(folder, invited, code)
        command += ["--resume", "latest", *script_args]
        terms[INVITED] = " ".join(changed)
        with contextlib.closing(WithdrawalWatch(invited, experiment, folder.parent, log)) as watch:

            def must_leave() -> bool:
                seat.restore_secrets(Path(secrets), files)
                # The call after the worker's end reports an error.
                with contextlib.suppress(UsageError):
                    keep_identities()
                return watch.poll()

            while True:
                while must_leave() and time.time() < invited.until:
                    time.sleep(processes.POLL_S)
                exit_code = _run_worker(command, invited.until, Path(secrets), terms, must_leave)
                if not watch.is_undone or time.time() >= invited.until:
                    break
        keep_identities()
        complete_page(folder / f"w{invited.worker}")
        if exit_code == 0 and (folder / FILE).exists():
            pages.report(folder, log)
            end = events.worker_end_event(folder / f"w{invited.worker}")
            if end is not None and end.name == "stopped":
                log.log("to resume, run the same command again")
            elif line := next_command.after_finish(folder, experiment, code):
                log.log(line)
        invitation.check_not_expired(invited, Path(file))
        return exit_code


def _write_page(path: Path, text: str) -> None:
    """Write the page for the study's approver. Raises UsageError."""
    with os_errors(f"--page: cannot write {path}", "name a file in a folder"):
        write_atomically(path, text)


def _resolve_code(invited: invitation.Invitation, code_value: str | None, log: Log) -> tuple[str | None, str]:
    """The value of `--code`, and what the site must do before the study's code may run ("" if nothing).

    Raises:
        UsageError: the code that the site passed differs from the study's.
    """
    if code_option.is_script(code_value) and not (invited.code and invited.code.is_script):
        raise UsageError("--script: this study has no script; leave it out")
    if invited.code is None:
        return code_value, ""
    prefix = f"{invited.study}-code"
    if code_value is not None:
        code = study_code.verify_copy(invited.code, code_value, prefix)
        log.log(f"The code is the study's: {invited.code.described()}.")
        return code, ""
    code = invited.code.unpack(Path(), prefix)
    study_code.show(invited.code, log)
    return code, (
        "the study has custom code, which would run with your rights and has not run; read it above, and if you "
        f"agree, add {invited.code.option} {shlex.quote(code_option.parse_option(code)[0])}"
    )


def _describe_script(code: study_code.StudyCode, experiment: Experiment, script_args: Sequence[str], log: Log) -> None:
    command = study_code.command_of(code, [*experiment.script.arguments, *script_args])
    log.log(f"This site runs {command}, for {experiment.run.steps:,} passes. The list covers only what degan sends.")
    for line in script.verdict_notice(experiment):
        log.log(line)


def _weights_override(invited: invitation.Invitation, init_from: str | None, overrides: Sequence[str]) -> list[str]:
    """The override for the study's initial weights. Raises UsageError: they are missing, or have another digest."""
    for key, _, value in (one.partition("=") for one in overrides):
        if key.strip() == "init_from" and init_from is None:
            init_from = str(degan.settings.parse(value))
    expected = invited.weights_sha256
    if init_from is None:
        if expected:
            raise UsageError(
                f"the study starts from initial weights (sha256 {expected}); if you agree, add --init-from relay to "
                "fetch them, or name your copy by --init-from FILE"
            )
        return []
    if not expected:
        raise UsageError(f"--init-from {init_from}: this study has no initial weights; leave it out")
    if (found := invitation.weights_sha256(init_from)) != expected:
        raise UsageError(
            f"--init-from {init_from}: its sha256 is {found}, but the study's initial weights have {expected}; ask the "
            "organiser for the file"
        )
    return [override("init_from", str(Path(init_from).expanduser().absolute()))]


def _changed_keys(experiment: Experiment, settings: Path, overrides: Sequence[str], code: str | None) -> list[str]:
    """The settings on which all sites must agree, and in which this site differs from its invitation."""
    try:
        invited = degan.settings.between_workers(degan.settings.load(settings, overrides, code=code))
    except UsageError:  # It is incomplete without the site's own settings.
        return []
    ours = degan.settings.between_workers(experiment)
    return [key for key in ours | invited if ours.get(key) != invited.get(key)]


def _check_site_settings(experiment: Experiment, invited: invitation.Invitation) -> None:
    """Refuse settings with which one site could use up the study's steps, or claim another study's identity.

    Raises:
        UsageError: names the setting.
    """
    if (experiment.security.study, experiment.security.inputs) != (invited.identity, invited.inputs):
        raise UsageError("security: the invitation decides security.study and security.inputs; leave them out")

    if experiment.seats and experiment.seats[invited.worker] != invited.site:
        raise UsageError("run.test_sites: the organiser decides which sites train; leave it out")

    if experiment.has_epsilon and experiment.bus.begin_with:
        # Only a service tells the organiser which sites the sums are over.
        raise UsageError("bus.begin_with: with privacy.epsilon it needs `degan serve`; use that, or leave it out")

    if experiment.bus.begin_with == 1 and (needed := _bus_of(invited).begin_with or experiment.workers) > 1:
        raise UsageError(
            f"bus.begin_with: the study has {needed}, so that no site trains its model alone; leave it out, or ask the "
            "organiser to change it for all sites"
        )


def _isolation_override(experiment: Experiment, invited: invitation.Invitation, log: Log) -> list[str]:
    """The override that restores the study's `bus.on_isolation`, if the site's would let it train alone longer.

    This is not an error, because a site that never loses its peers trains the same with either value.
    """
    theirs = _bus_of(invited)
    mine = experiment.bus.on_isolation
    if (theirs.begin_with or experiment.workers) == 1 or ISOLATION_ORDER.index(mine) <= ISOLATION_ORDER.index(
        theirs.on_isolation
    ):
        return []
    log.warn(
        f"warning: bus.on_isolation stays {theirs.on_isolation}, as in the study: with {mine} this site could use up "
        "the study's steps alone; only the organiser can change it"
    )
    return [f"bus.on_isolation={theirs.on_isolation}"]


def _bus_of(invited: invitation.Invitation) -> Bus:
    """The study's block `bus`, which is valid even if other blocks need the site's settings."""
    return msgspec.convert(degan.settings.parse(invited.settings).get("bus", {}), Bus)


def _check_inputs(folder: Path, invited: invitation.Invitation, experiment: Experiment, log: Log) -> None:
    """Check that the folder's checkpoints come from this invitation's code, initial weights and batch size.

    A checkpoint records neither code nor initial weights, so the stored `security.inputs` is compared.

    Raises:
        UsageError: the folder holds a finished run with different inputs. An unfinished run only gets a warning.
    """
    steps = [int(path.name) for path in folder.glob("w[0-9]*/checkpoints/*") if path.name.isdecimal()]
    if not steps or invitation.stored_setting(folder / FILE, "security", "inputs") in (None, invited.inputs):
        return
    other = "code, initial weights or a batch size that differ from this invitation's"
    if max(steps) >= experiment.run.steps:
        raise UsageError(f"{folder} holds the result of {other}; choose another --out")
    log.warn(f"warning: the first {max(steps)} steps in {folder} had {other}; use another --out to start over")


def _check_folder(folder: Path, invited: invitation.Invitation) -> None:
    """Refuse the run folder of another study. Raises UsageError."""
    identity = studies.study_of_run(invitation.study_of(folder / FILE), invited.identity)
    if (folder / FILE).exists() and identity != invited.identity:
        raise UsageError(f"{folder} holds a run of a different study; choose another --out")


def _rename_worker_folder(folder: Path, invited: invitation.Invitation, code: str | None) -> None:
    """Rename a site's worker folder if its number has changed, as it does when an earlier seat is removed."""
    new_folder = folder / f"w{invited.worker}"
    if new_folder.exists() or not (folder / FILE).exists():
        return
    seats = degan.settings.load(folder / FILE, code=code).seats
    old_folder = folder / f"w{seats.index(invited.site)}" if invited.site in seats else new_folder
    if old_folder.exists() and holder(old_folder / "pid") is None:
        old_folder.rename(new_folder)


def _run_worker(
    command: list[str],
    until: float,
    secrets: Path,
    variables: Mapping[str, str] | None = None,
    tend: Callable[[], bool] = lambda: False,
) -> int:
    """Run a worker in the foreground; signals to this process are forwarded to it.

    Args:
        until: when the worker has to leave (seconds since 1970). The relay checks the date for new connections only.
        secrets: the folder with the keys. If this process is killed, the folder goes when the worker has ended too.
        variables: more variables for the worker's environment.
        tend: called repeatedly while the worker runs; returns whether it has to leave.
    """
    environment = {**processes.environment_for_degan(), INVITED: "", **(variables or {})}
    signalled_s: list[float] = []

    def forward(number: int) -> None:
        # A terminal, `timeout` and systemd signal the worker too, and a second signal would end it without saving.
        # SIGUSR2 asks a site to leave, and never counts as a second signal.
        signalled_s.append(time.monotonic())
        is_repeated = signalled_s[-1] - signalled_s[0] > SAME_REQUEST_S
        child.send_signal(number if is_repeated else signal.SIGUSR2)

    stop_signals = [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2]
    # Under nohup SIGHUP is ignored, and stays so.
    forwarded = [one for one in stop_signals if one == signal.SIGINT or signal.getsignal(one) != signal.SIG_IGN]
    with removed_if_killed(secrets) as held:
        bond = processes.Lifetime.IN_OUR_GROUP
        child = processes.start(command, None, None, bond=bond, environment=environment, stdin=None, passed=[held])
        with handle_signals(forwarded, forward):
            while child.poll() is None and time.time() < until and not tend():
                time.sleep(processes.POLL_S)
            child.terminate()
            code = child.wait()
    # A worker that is still starting has no handler, and nothing to save.
    return 0 if -code in stop_signals and signalled_s and signalled_s[-1] - signalled_s[0] <= SAME_REQUEST_S else code
