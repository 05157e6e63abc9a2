"""`degan approve`: a site's operator reads, approves or declines what the policy does not allow yet."""

import shlex
from collections.abc import Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from degan.errors import UsageError, os_errors
from degan.features.secure_sum.identities import fingerprint, read_pinned
from degan.features.study import invitation, study_code
from degan.features.study.relay.relay_queue import DROPPED_OUT
from degan.features.study.service.admission import DeclinedError, read_code
from degan.features.study.service.folder import Additions, ApprovalRequest, ExperimentRecord, ServiceFolder
from degan.features.study.site import policy
from degan.features.study.site.policy import Policy
from degan.utils.atomic import write_atomically
from degan.utils.logs import Log

MIN_DIGEST_LENGTH = 12


def approve(target: str, which: str | None, is_declined: bool, log: Log) -> int:
    """Show the open requests, or answer one; returns the exit code.

    Args:
        target: the service's folder, or its invitation if the service has no `--out`.
        which: an experiment's number, or the beginning of a code digest; None only shows the open requests.

    Raises:
        UsageError: there is no such service or request, or the policy cannot be read or written.
    """
    path = Path(target)
    folder = ServiceFolder.of(invitation.read(path), None) if path.is_file() else ServiceFolder(path)
    state = folder.read()
    records = state.records
    if state.lost:
        log.show(
            f"This service runs nothing, because {state.lost}. Stop it, and restore the newest folder or ledger. Or "
            f"else check {folder.policy}, decline what must not run, and approve any experiment."
        )
    if state.doubt.is_open:
        log.show(
            f"No private experiment runs, because {state.doubt}. Wait until their services are online and up to date. "
            "If you approve an experiment before that, the site may exceed its budget."
        )
    if which is None:
        if is_declined:
            raise UsageError("--decline: expected an experiment's number or a digest of code; add it")
        _show(folder, target, records, log)
        return 0

    number = _resolve_number(which, records)
    record = records[number]
    # A grid's experiments make the same request, so one answer applies to all of them.
    subject = record.request.subject if record.request else ApprovalRequest()
    same_request = [number] if subject == ApprovalRequest() or subject.is_lost else _asking(records, subject)
    current = policy.read(folder.policy)
    if is_declined:
        if record.is_final:
            raise UsageError(f"experiment {number} is over at this site ({record.state}); there is nothing to decline")
        policy.write(folder.policy, replace(current, declined=tuple(sorted({*current.declined, *same_request}))))
        log.log(f"declined: {_format_numbers(same_request)}")
    elif number in current.declined:
        policy.write(folder.policy, replace(current, declined=tuple(one for one in current.declined if one != number)))
        log.log(f"experiment {number} is no longer declined; repeat the command if it then waits for approval")
    elif (request := record.request) is not None and not request.is_lost:
        code = tuple(dict.fromkeys(filter(None, (*current.code, request.digest))))
        send = tuple(dict.fromkeys((*current.send, *request.kinds)))
        numbers = same_request if request.folds or not current.approve_each else [number]
        approved = tuple(sorted({*current.approved, *numbers})) if current.approve_each else current.approved
        extended = _with_additions(replace(current, code=code, send=send, approved=approved), request.additions)
        policy.write(folder.policy, extended)
        log.log(f"approved: {_format_numbers(numbers)}")
        added = [f"the {key} {_format_values(values)}" for key, values in request.additions.items()]
        for what in [*([f"the code {request.digest}"] if request.digest else []), *request.kinds, *added]:
            log.log(f"{folder.policy} now allows {what}, also in later experiments")
    else:
        _retry(folder, number, record, state.hold, log)
    return 0


def _asking(records: dict[int, ExperimentRecord], subject: ApprovalRequest) -> list[int]:
    return sorted(number for number, one in records.items() if one.request and one.request.subject == subject)


def _with_additions(current: Policy, additions: Additions) -> Policy:
    values = msgspec.structs.asdict(current)
    for key, added in additions.items():
        is_all = policy.ALL in (values[key], added)
        values[key] = policy.ALL if is_all else tuple(dict.fromkeys((*(values[key] or ()), *added)))
    return Policy(**values)


def _format_values(values: Sequence[str]) -> str:
    return "of any name" if values == policy.ALL else ", ".join(values)


def _resolve_number(which: str, records: dict[int, ExperimentRecord]) -> int:
    if which.isdecimal() and len(which) < MIN_DIGEST_LENGTH and int(which) in records:
        return int(which)
    waiting = {number: record.request for number, record in records.items() if record.request is not None}
    matches = [number for number, request in waiting.items() if request.digest.startswith(which.lower())]
    if matches and len(which) >= MIN_DIGEST_LENGTH:
        if any(waiting[number] != waiting[matches[0]] for number in matches):
            raise UsageError(
                f"{which}: {_format_numbers(matches)} have this code, and send different data; name one by number"
            )
        return matches[0]
    known = f"waiting: {_format_numbers(list(waiting))}" if waiting else "none is waiting"
    raise UsageError(
        f"{which}: expected an experiment's number, or {MIN_DIGEST_LENGTH} or more digits of its digest; {known}"
    )


def _retry(folder: ServiceFolder, number: int, record: ExperimentRecord, hold: str, log: Log) -> None:
    if record.state == "declined" and not record.is_final:
        raise UsageError(
            f"experiment {number} is declined, and no approval changes that ({record.reason}); remove the cause, or "
            f"change {folder.policy}"
        )
    if record.state not in DROPPED_OUT and not (record.is_lost or record.request):
        log.log(f"experiment {number} needs no approval: it is {record.state}")
        return
    with os_errors(f"cannot write {folder.retry(number)}", "make room there"):
        write_atomically(folder.retry(number), hold)
    log.log("approved: the service continues" if record.request else f"the service tries experiment {number} again")


def _show(folder: ServiceFolder, target: str, records: dict[int, ExperimentRecord], log: Log) -> None:
    waiting = [(number, record.request) for number, record in sorted(records.items()) if record.request is not None]
    if not waiting:
        log.show("no experiment is waiting for approval")
    for own in folder.keys.glob("*"):
        if identity := read_pinned(own).get(own.name):
            log.show(f"This site's own fingerprint is {fingerprint(identity)}.")
    while waiting:
        first, request = waiting[0]
        numbers = _asking(records, request.subject)
        waiting = [(number, other) for number, other in waiting if number not in numbers]
        log.show(f"Waiting: {_format_numbers(numbers)}. The settings are in {folder.settings(first)}.")
        for name, what in request.kinds.items():
            log.show(f"It would also send `{name}`: {what}.")
        for reason in request.reasons:
            log.show("".join(filter(str.isprintable, f"{reason[0].upper()}{reason[1:]}.")))
        if request.digest:
            _show_code(folder, request, log)
        command = f"degan approve {shlex.quote(target)} {first}"
        log.show(f"To approve: {command}\nTo decline: {command} --decline")


def _show_code(folder: ServiceFolder, request: ApprovalRequest, log: Log) -> None:
    try:
        code = read_code(folder.code(request.code))
        copy = Path(code.unpack(folder.files, "code")).parent
    except (OSError, DeclinedError) as error:
        raise UsageError(f"cannot read the code in {folder.files}: {error}; restart the service") from None
    study_code.show(code, log)
    if code.names and not code.is_script:
        log.show(f"degan uses these names from the code: {code.names[1:]}")
    for key, value in request.arguments.items():
        log.show(f"It gets {key}: {value}")
    log.show(f"Its digest for the policy is {request.digest}.")
    log.show(f"This code is saved in {copy}. It would run with your rights, and could read and send whatever you can.")


def _format_numbers(numbers: list[int]) -> str:
    return f"experiment{'s' if len(numbers) > 1 else ''} {', '.join(map(str, numbers))}"
