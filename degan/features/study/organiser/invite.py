"""`degan invite`: the organiser of a study writes a site's invitation, or withdraws it."""

import contextlib
import secrets
from collections.abc import Sequence
from pathlib import Path

import degan.settings
from degan.assemble_outgoing import outgoing_of
from degan.errors import UsageError, os_errors
from degan.features.study import study_code
from degan.features.study.invitation import MAX_BYTES, Invitation, check_weights_complete, inputs_digest, weights_sha256
from degan.features.study.organiser import study_folder
from degan.features.study.organiser.commands import Organiser
from degan.features.study.organiser.private_runs import PrivateRuns
from degan.features.study.organiser.study_folder import MARKS_ENTRY, ORGANISER_ENTRY, VALIDITY_DAYS
from degan.features.study.relay import server as relay
from degan.settings import Experiment, code_option, yaml_text
from degan.settings.across_sites import check_model_given
from degan.settings.loading import dump_for_sites, for_sites
from degan.settings.schema.data import Iid
from degan.settings.security import CA, CERTIFICATE, KEY, RUN_KEY, user_of
from degan.storage.runs import absence, initial_weights
from degan.storage.runs.provenance import seats_of
from degan.utils import text_files
from degan.utils.atomic import PRIVATE, write_atomically
from degan.utils.logs import Log
from degan.utils.option_checks import DefaultInt, no_effect
from launch.hosts.nodes import new_password


def invite(
    file: str,
    site: str,
    out: str | None,
    study: str | None,
    days: int,
    is_withdrawn: bool,
    log: Log,
    has_new_key: bool = False,
    code: str | None = None,
    script_words: Sequence[str] = (),
) -> int:
    """Write the invitation of a site.

    Args:
        site: the name of its seat, or the number if the seats have no names.
        out: the invitation file; None for SITE.invite.
        study: the folder of the study; None for EXPERIMENT.study.
        is_withdrawn: withdraw the invitation instead, which locks the site out.
        has_new_key: renew the run key as well, which voids all earlier invitations.
        code: the study's custom code; None for the code of the earlier invitations, if any.
        script_words: the arguments of a script that `code` names.

    Raises:
        UsageError: there is no such seat, or the study has no secrets yet.
    """
    if is_withdrawn and code is not None:
        raise UsageError(f"{code_option.to_args(code)[0]}: --withdraw writes no invitation; leave it out")
    if not is_withdrawn and not 1 <= days <= VALIDITY_DAYS:
        raise UsageError(f"--days {days}: expected 1 to {VALIDITY_DAYS}")
    if is_withdrawn and out is not None:
        raise no_effect("--out", "--withdraw writes no invitation")
    if is_withdrawn and not isinstance(days, DefaultInt):
        raise no_effect("--days", "--withdraw locks the site out at once")
    if not is_withdrawn:
        relay.wait_for_start(file, study_folder.folder_of(file, study), log)
    organiser = Organiser(file, study, study_folder.attach(file, code, script_words, log) if code else None)
    if not is_withdrawn:
        _seat_number(organiser.settings, site)
    with organiser.locked():
        # A restored folder may still have a withdrawn password. `_send` reports a relay that does not answer.
        with contextlib.suppress(UsageError), organiser.connected() as queue:
            organiser.catch_up(queue, log)
        if is_withdrawn:
            _withdraw(organiser, site, log, has_new_key)
        else:
            _write_invitation(organiser, site, Path(out or f"{site}.invite"), days, log, has_new_key)
    return 0


def _write_invitation(organiser: Organiser, site: str, path: Path, days: int, log: Log, has_new_key: bool) -> None:
    experiment, custom, folder = organiser.settings, organiser.code, organiser.folder
    check_model_given(experiment)
    _check_split(organiser)
    if experiment.init_from:
        check_weights_complete(experiment.init_from)
    weights = weights_sha256(experiment.init_from) if experiment.init_from else ""
    worker = _seat_number(experiment, site)
    passwords = _without_sites(organiser.passwords()) if has_new_key else organiser.passwords()
    seat = seats_of(experiment)[worker]
    password = passwords.setdefault(seat, new_password())

    with study_folder.folder_errors(folder):
        run_key = secrets.token_hex(32) if has_new_key else (folder / RUN_KEY).read_text()
        authority = study_folder.load_authority(folder, days)
        organiser_key = organiser.queue.public_key()
    inputs = inputs_digest(custom, weights, experiment.data.batch_size)
    identity = study_folder.identity_of(folder)
    security = {"study": identity, "inputs": inputs}
    private_runs = PrivateRuns(organiser, degan.settings.changed(experiment, security=security), seat)
    certificate, key = authority.issue(user_of(worker), hosts=[])
    invitation = Invitation(
        study=experiment.name,
        site=site,
        worker=worker,
        until=authority.until.timestamp(),
        settings=_settings_for_sites(experiment),
        files={
            CA: authority.certificate.decode(),
            CERTIFICATE: certificate.decode(),
            KEY: key.decode(),
            "password": password,
            RUN_KEY: run_key,
            **private_runs.files(),
        },
        identity=identity,
        code=custom,
        weights_sha256=weights,
        organiser_key=organiser_key,
    )
    if len(invitation.text()) > MAX_BYTES // 2:
        option = custom.option if custom else "--code"
        raise UsageError(
            f"{option}: too large for an invitation; keep data and weights out of the code, or set project.exclude"
        )
    with os_errors(f"{path}", "choose another --out"):
        write_atomically(path, invitation.text(), mode=PRIVATE, may_replace=False)
    private_runs.save()

    study_folder.warn_if_one_dataset(experiment, log)
    study_folder.store_inputs(folder, experiment.name, custom, weights, log)
    if experiment.init_from:
        with study_folder.folder_errors(folder):
            organiser.queue.attach(initial_weights.locate(experiment.init_from).read_bytes())
    study_folder.save(experiment, folder, passwords, log, is_withdrawal=has_new_key)
    if has_new_key:
        _save_key(folder, run_key, log)
    try:
        _send(organiser, log)
    except UsageError as error:
        log.log(str(error))
    log.log(f"{path} lets {site} in until {authority.until:%Y-%m-%d}. It is a secret: send it over a secure channel.")
    if custom is not None:
        log.log(f"it holds the code {custom.described()}, which the site sees before it runs")
    if custom is not None and custom.is_script:
        log.log(f"every site runs: {study_code.command_of(custom, experiment.script.arguments)}")
    if experiment.init_from:
        file = initial_weights.locate(experiment.init_from)
        log.log(f"the sites can take the initial weights from the relay: {file} (sha256 {weights})")
    log.log(f"there: degan join {path.name} --root THEIR-DATA{' --init-from relay' if weights else ''}")
    log.log(f"or, for all experiments that you submit: degan serve {path.name} --root THEIR-DATA")


def _settings_for_sites(experiment: Experiment) -> str:
    shared = degan.settings.changed(for_sites(experiment), security={}, init_from=None)
    return yaml_text.dump(dump_for_sites(shared))


def _check_split(organiser: Organiser) -> None:
    """Refuse the default split where the sites could not notice that their data differs. Raises UsageError."""
    experiment = organiser.settings
    if experiment.data.name != "folder" or not isinstance(experiment.data.split, Iid):
        return
    written = degan.settings.parse(text_files.read(Path(organiser.file), organiser.file, MAX_BYTES))
    if "split" not in written.get("data", {}) and not outgoing_of(experiment).sends("digest"):
        raise UsageError(
            "data.split: the default divides one dataset, and these sites cannot check that they have the same; write "
            "data.split: {kind: own} if each has its own images, or else {kind: iid}"
        )


def _withdraw(organiser: Organiser, site: str, log: Log, has_new_key: bool) -> None:
    """Lock a site out: its connections close at once, and it counts as absent once its lease has expired.

    Raises:
        UsageError: there is no such site, or the relay does not answer.
    """
    experiment, folder, passwords = organiser.settings, organiser.folder, organiser.passwords()
    # A site that has been removed from the seats is still known by its password.
    is_known = site in passwords and site not in (ORGANISER_ENTRY, MARKS_ENTRY)
    passwords.pop(site if is_known else seats_of(experiment)[_seat_number(experiment, site)], None)
    if has_new_key:
        passwords = _without_sites(passwords)

    study_folder.save(experiment, folder, passwords, log, is_withdrawal=True)
    if has_new_key:
        _save_key(folder, secrets.token_hex(32), log)
    _send(organiser, log)
    if has_new_key:
        log.log(f"{site} is locked out, and its key decrypts nothing that is sent from now on")
    else:
        seats = seats_of(experiment)
        others = f"; {absence.others_without(experiment, seats.index(site))}" if site in seats else ""
        log.log(f"{site} is locked out{others}")
        if site in seats and experiment.bus.begin_with is None:
            log.log(f"without bus.begin_with a restart needs every seat: remove {site}'s, and invite the others again")
        log.log(
            "it keeps the run key, which decrypts any traffic that the relay's owner gives it; --new-key renews that"
        )


def _send(organiser: Organiser, log: Log) -> None:
    try:
        with organiser.connected() as queue:
            organiser.publish(queue, log)
    except UsageError as error:
        raise UsageError(f"{error}; the change applies once the relay runs, and you run degan status") from None


def _without_sites(passwords: dict[str, str]) -> dict[str, str]:
    return {name: password for name, password in passwords.items() if name in (ORGANISER_ENTRY, MARKS_ENTRY)}


def _save_key(folder: Path, run_key: str, log: Log) -> None:
    with study_folder.folder_errors(folder):
        write_atomically(folder / RUN_KEY, run_key, mode=PRIVATE)
    log.log("the run key is new, and all earlier invitations are void: invite the sites again, which keep their work")


def _seat_number(experiment: Experiment, site: str) -> int:
    """The number of a seat. Raises UsageError: there is no such seat."""
    if site in experiment.seats:
        return experiment.seats.index(site)
    if not experiment.seats and site.isdecimal() and int(site) < experiment.places:
        return int(site)
    known = ", ".join(experiment.seats) or f"0 to {experiment.places - 1}"
    raise UsageError(f"--site {site}: no such seat in peers.seats; expected one of {known}")
