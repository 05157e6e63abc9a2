"""The organiser's folder of a study: its secrets, and the relay's users that are derived from them.

| in the study's folder | content |
| --- | --- |
| relay/ | all that Redis needs; it can be copied to another machine |
| ca.crt, ca.key, run.key | for invitations; run.key decrypts what the sites send |
| passwords.json | the passwords of the sites and of the organiser's Redis user, which manages the other users |
| code.json, weights.sha256 | the code and the digest of the initial weights, as in the newest invitation |
| inputs.json | the same for each `name` under which sites were invited |
| organiser.key, queue/ | the submitted experiments; see `degan.features.study.organiser.queue_folder` |
| private.json | the private experiments to which each seat was invited |
| rules | the digest of the relay's ACL, which names it in a rule |
| identity | distinguishes this study from another of the same name |

The relay has no run key, so the owner of its machine sees only key names, sizes and times.
"""

import contextlib
import datetime
import errno
import hashlib
import json
import re
import secrets
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

import degan.settings
from degan.errors import UsageError, os_errors
from degan.features.study.invitation import MAX_BYTES, inputs_digest
from degan.features.study.organiser.queue_folder import QueueFolder
from degan.features.study.records.sites import INITIAL_WEIGHTS
from degan.features.study.relay import finish_marks, relay_queue
from degan.features.study.study_code import StudyCode
from degan.migrations import studies
from degan.project import packing
from degan.settings import Experiment, code_option, script
from degan.settings.redis_urls import parse
from degan.settings.security import CA, CERTIFICATE, KEY, PASSWORD, RUN_KEY, USER, user_of
from degan.storage.runs.provenance import digest_of, seats_of
from degan.utils import text_files
from degan.utils.atomic import PRIVATE, write_atomically
from degan.utils.logs import Log
from degan.utils.structs import read_json_or_none
from launch.hosts import nodes
from launch.hosts.certificates import LOCAL_NAMES, Authority, is_local, matches_host
from launch.hosts.nodes import CA_KEY, NodeAddress, new_password
from launch.local import servers
from peers.bus.redis.tls import Access
from peers.errors import SetupError

PASSWORDS, RELAY, IDENTITY, RULES = "passwords.json", "relay", "identity", "rules"
CODE, WEIGHTS, INPUTS = "code.json", "weights.sha256", "inputs.json"
ORGANISER_USER = "keeper"
# The keys in passwords.json for the organiser and for `degan.features.study.relay.finish_marks`. No seat can have these
# names.
ORGANISER_ENTRY, MARKS_ENTRY = "(keeper)", "(marks)"
# The validity of the CA and of the relay's certificate; invitations expire earlier.
VALIDITY_DAYS = 3650
# See `degan.features.privacy.lost_charges`.
CHARGES_RULE = "%R~degan:*:charges:finished"


def folder_of(file: str, out: str | None) -> Path:
    """The folder with a study's secrets."""
    return Path(out) if out else Path(file).with_suffix(".study")


class ExperimentInputs(msgspec.Struct, frozen=True):
    """An experiment's inputs besides its settings: its code, and the SHA-256 of its initial weights."""

    code: StudyCode | None = None
    weights: str = ""


def inputs_of(folder: Path, file: str) -> ExperimentInputs:
    """The inputs that earlier commands stored for this file's `name`; for a new name, the most recent ones.

    Raises:
        UsageError: a file of the folder is damaged.
    """
    name = None
    # `load` reports what is wrong with the file.
    with contextlib.suppress(UsageError, KeyError, TypeError):
        name = str(degan.settings.parse(text_files.read(Path(file), file, MAX_BYTES))["name"])
    return _inputs_by_name(folder).get(name or "") or _newest_inputs(folder)


def _newest_inputs(folder: Path) -> ExperimentInputs:
    with folder_errors(folder):
        code = msgspec.json.decode((folder / CODE).read_bytes(), type=StudyCode) if (folder / CODE).exists() else None
        return ExperimentInputs(code, (folder / WEIGHTS).read_text() if (folder / WEIGHTS).exists() else "")


def _inputs_by_name(folder: Path) -> dict[str, ExperimentInputs]:
    """The inputs of each name that the relay serves."""
    with folder_errors(folder):
        if (folder / INPUTS).exists():
            return msgspec.json.decode((folder / INPUTS).read_bytes(), type=dict[str, ExperimentInputs])
        names = studies.served_names(folder / RELAY / nodes.USERS)
    return dict.fromkeys(names, _newest_inputs(folder))


def invited_weights(folder: Path) -> list[str]:
    """The digests of the initial weights in the invitations. Raises UsageError."""
    return sorted({inputs.weights for inputs in _inputs_by_name(folder).values() if inputs.weights})


def store_inputs(folder: Path, name: str, code: StudyCode | None, weights: str | None, log: Log) -> None:
    """Store an experiment's inputs for later commands; `weights=None` keeps the stored digest. Raises UsageError."""
    by_name = _inputs_by_name(folder)
    before = by_name.get(name)
    known = before or _newest_inputs(folder)
    inputs = ExperimentInputs(code, known.weights if weights is None else weights)
    # The first invitation may add the arguments of a script that the relay was started with.
    is_completed = before and before.code and code and before.code.files == code.files and code.is_script
    if before is not None and before.code not in (None, code) and (not is_completed or (folder / WEIGHTS).exists()):
        log.log("the code has changed: sites with different code refuse each other, so invite all sites again")
    if before is not None and (folder / WEIGHTS).exists() and before.weights != inputs.weights:
        log.log("the initial weights have changed: sites with different ones refuse each other, so invite all again")

    with folder_errors(folder):
        write_atomically(folder / INPUTS, msgspec.json.encode(by_name | {name: inputs}), mode=PRIVATE)
        if code is not None:
            write_atomically(folder / CODE, msgspec.json.encode(code), mode=PRIVATE)
        if weights is not None:
            write_atomically(folder / WEIGHTS, weights)


def digests(inputs: ExperimentInputs) -> dict[str, str]:
    """The SHA-256 of each file of the code, and of the initial weights."""
    code_digests = inputs.code.digests if inputs.code else {}
    return code_digests | ({INITIAL_WEIGHTS: inputs.weights} if inputs.weights else {})


def organiser_settings(file: str) -> Experiment | None:
    """Load the experiment as the sites do; None if no study's folder is next to the file. Raises UsageError."""
    folder = folder_of(file, None) if Path(file).is_file() else None
    if folder is None or not (folder / PASSWORDS).is_file():
        return None
    inputs = inputs_of(folder, file)
    experiment = load(file, inputs.code)
    digest = inputs_digest(inputs.code, inputs.weights, experiment.data.batch_size)
    return degan.settings.changed(experiment, security={"study": identity_of(folder), "inputs": digest})


def identity_of(folder: Path) -> str:
    """The value of `security.study`. Raises UsageError."""
    with folder_errors(folder):
        if (folder / IDENTITY).exists():
            return (folder / IDENTITY).read_text().strip()
        return studies.derived_identity((folder / CA).read_text())


def attach(
    file: str, given: str, arguments: Sequence[str], log: Log | None, overrides: Sequence[str] = ()
) -> StudyCode:
    """Collect the files that are uploaded with a `--code` value, and list them in `log`. Raises UsageError.

    Args:
        arguments: a script's arguments after `--`.
        overrides: those of all experiments that will run this code.
    """
    main = code_option.parse_option(given)[0]
    own = [one for one in overrides if one.partition("=")[0].strip().partition(".")[0] in ("project", "script")]
    experiment = degan.settings.load(file, own, is_start=False, code=given)
    # Each point of a grid may have its own arguments.
    varied = [one.partition("=")[2] for one in own if one.startswith("script")]
    packed = packing.collect(given, experiment, [*(arguments or experiment.script.arguments), *varied])
    if log is not None:
        log.log("\n".join(packed.plan))
    return StudyCode(packed.files, given[len(main) :], tuple(arguments))


def load(file: str, code: StudyCode | None, overrides: Sequence[str] = ()) -> Experiment:
    """Load a study's experiment; its code is parsed, not run. Raises UsageError: it has no relay with TLS."""
    with tempfile.TemporaryDirectory(prefix="degan-") as temporary:
        overrides = [*([script.arguments_override(code.arguments)] if code and code.arguments else []), *overrides]
        experiment = degan.settings.load(file, overrides, code=code.unpack(Path(temporary), "code") if code else None)
    script.check_steps(experiment)
    if experiment.is_script and not (code and code.is_script):
        raise UsageError("classifier.name: script needs your own training script; give its file with --script FILE")
    fix = "write peers: {relay: rediss://host:6379, seats: 12}"
    if isinstance(experiment.peers, int) or len({node.place for node in nodes.nodes_of(experiment)}) > 1:
        raise UsageError(
            f"peers: invitations need one relay for all sites, and the file names none; {fix}. "
            f"For a Redis at each site, degan secure {file} makes each site's secrets"
        )
    if any(parse(url, "peers").scheme != "rediss" for url in experiment.peers):
        raise UsageError(f"peers: expected rediss://, because the relay requires TLS; {fix}")
    return experiment


def warn_if_one_dataset(experiment: Experiment, log: Log) -> None:
    """Warn if the split assumes that all sites have the same dataset (the default), which is rare for folders."""
    if experiment.data.name == "folder" and experiment.splits_one_dataset:
        log.warn(
            "warning: data.split divides one dataset, so all sites need the same images; if each has its own, set "
            "data.split: {kind: own} before you invite them"
        )


def create_folder(experiment: Experiment, folder: Path, now: datetime.datetime) -> None:
    node = nodes.nodes_of(experiment)[0]
    authority = Authority(f"degan {experiment.name}", VALIDITY_DAYS, now)
    certificate, key = authority.issue(RELAY, [node.host, *LOCAL_NAMES])
    passwords = {name: new_password() for name in (ORGANISER_ENTRY, *seats_of(experiment))}
    files: dict[str, str | bytes] = {
        CA: authority.certificate,
        CA_KEY: authority.key,
        RUN_KEY: secrets.token_hex(32),
        PASSWORDS: json.dumps(passwords),
        IDENTITY: f"study-{secrets.token_hex(8)}",
    }
    with os_errors(f"cannot write {folder}", "remove that folder, and repeat"):
        nodes.write_secrets(folder, files)
        # redis.conf comes last, because its presence marks the folder as complete.
        conf = nodes.conf(node, is_local(node.host))
        nodes.write_secrets(
            folder / RELAY, {CA: authority.certificate, CERTIFICATE: certificate, KEY: key, nodes.CONF: conf}
        )


def _update_address(node: NodeAddress, folder: Path, log: Log) -> None:
    """Update the relay's certificate and port to its address in the experiment. Raises OSError, ValueError."""
    relay_folder = folder / RELAY
    certificate = (relay_folder / CERTIFICATE).read_bytes()
    has_moved = not matches_host(certificate, node.host)
    if has_moved or not matches_host(certificate, servers.HOST):
        certificate, key = load_authority(folder, VALIDITY_DAYS).issue(RELAY, [node.host, *LOCAL_NAMES])
        write_atomically(relay_folder / KEY, key, mode=PRIVATE)
        write_atomically(relay_folder / CERTIFICATE, certificate, mode=0o644)

    # Keep the user's other changes to the file.
    before = conf = (relay_folder / nodes.CONF).read_text()
    for line in nodes.conf(node, is_local(node.host)).splitlines():
        name = line.partition(" ")[0]
        if name == "tls-port" or (name == "bind" and has_moved):
            conf = re.sub(rf"(?m)^{name} .*$", line, conf)
    if has_moved or conf != before:
        write_atomically(relay_folder / nodes.CONF, conf, mode=0o644)
        log.log(
            f"the relay's address is {node.url} from now on: start it again (on another machine, with a new copy of "
            f"{relay_folder}), and send new invitations to all sites, which keep their checkpoints"
        )


def load_authority(folder: Path, days: int) -> Authority:
    """The study's CA, which issues certificates that are valid for `days`. Raises OSError, ValueError."""
    now = datetime.datetime.now(datetime.UTC)
    return Authority.load((folder / CA).read_bytes(), (folder / CA_KEY).read_bytes(), days, now)


@contextlib.contextmanager
def folder_errors(folder: Path) -> Iterator[None]:
    """A context in which a missing or damaged file of the study raises UsageError."""
    try:
        yield
    except (OSError, ValueError, msgspec.DecodeError, SetupError) as error:
        is_full = isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT)
        fix = "make room on its disk" if is_full else "restore it from a backup"
        raise UsageError(f"cannot use the study's folder {folder}: {error}; {fix}") from None


def organiser_login(file: str, out: str | None = None) -> tuple[Access, bytes]:
    """The organiser's credentials, and the run key. Raises UsageError."""
    folder = folder_of(file, out)
    access = _access(folder, ORGANISER_USER, read_passwords(folder, file)[ORGANISER_ENTRY])
    with folder_errors(folder):
        return access, bytes.fromhex((folder / RUN_KEY).read_text())


def write_reader_secrets(file: str, target: Path) -> None:
    """Write a `security.folder` with which the organiser reads the relay as a worker. Raises UsageError."""
    folder = folder_of(file, None)
    password = read_passwords(folder, file)[ORGANISER_ENTRY]
    with folder_errors(folder):
        paths = folder / CA, folder / RUN_KEY, folder / RELAY / CERTIFICATE, folder / RELAY / KEY
        files = {path.name: path.read_bytes() for path in paths}
    nodes.write_secrets(target, {**files, USER: ORGANISER_USER, PASSWORD: password})


def _access(folder: Path, user: str, password: str) -> Access:
    """Credentials for a user of the relay, from the organiser's folder; they trust only the study's CA."""
    files = folder / CA, folder / RELAY / CERTIFICATE, folder / RELAY / KEY
    ca, certificate, key = map(str, files)
    return Access(user, password, ca, certificate, key, is_for_relay=True)


def save(
    experiment: Experiment, folder: Path, passwords: dict[str, str], log: Log, is_withdrawal: bool = False
) -> dict[str, list[str]]:
    """Bring the folder up to date with the experiment's address and seats; returns the rules of each user.

    Args:
        passwords: the passwords by site. Those that it lacks, and those of sites without a seat, are withdrawn.
        is_withdrawal: whether the user has asked to lock sites out.
    """
    address = nodes.nodes_of(experiment)[0]
    sites = seats_of(experiment)
    for site in sorted(passwords.keys() - {ORGANISER_ENTRY, MARKS_ENTRY, *sites}):
        del passwords[site]
        log.log(f"{site} has no seat any more; its invitation is void")
    passwords.setdefault(MARKS_ENTRY, new_password())
    before = read_passwords(folder, "")
    withdrawn = note_withdrawals(folder, {_invitation_id(*one) for one in before.items() - passwords.items()})
    witnesses = [f"%R~{relay_queue.WITHDRAWN}{one}" for one in sorted(withdrawn)]
    with folder_errors(folder):
        submissions = QueueFolder(folder).submissions()

    def user_with(entry: str, *rules: str) -> list[str]:
        return ["on", "resetpass", _password_rule(passwords[entry]), "resetkeys", "resetchannels", "-@all", *rules]

    commands = [f"+{command}" for command in (*nodes.COMMANDS, "select", "keys")]
    users = {
        "default": ["off", "resetpass", "resetkeys", "resetchannels", "-@all"],
        ORGANISER_USER: user_with(ORGANISER_ENTRY, "allkeys", *commands, "+acl", "+client"),
        finish_marks.USER: user_with(MARKS_ENTRY, *finish_marks.ACL_RULES, *witnesses),
    }
    others = sorted(_inputs_by_name(folder).keys() - {experiment.name})
    for worker, site in enumerate(sites):
        if site in passwords:
            joined = [rule for name in (experiment.name, *others) for rule in nodes.key_rules(name, worker)]
            served = relay_queue.site_rules(site, submissions)
            users[user_of(worker)] = user_with(site, *commands, *joined, CHARGES_RULE)
            users[relay_queue.user_of(site)] = user_with(site, *commands, *served, CHARGES_RULE, *witnesses)
    with folder_errors(folder):
        acl = (folder / RELAY / nodes.USERS).read_text().splitlines() if others and not is_withdrawal else []
    void = _void_logins(acl, users).values()
    if locked_out := ", ".join(site for site, password in before.items() if _password_rule(password) in void):
        log.warn(
            f"warning: {experiment.name} shares its relay with {', '.join(others)}, and has different seats; this "
            f"locks {locked_out} out of the other experiments; to run both, give each its own relay"
        )

    digest = digest_of(users)
    users[finish_marks.USER].append(f"%R~degan-rules:{digest}")
    text = "".join(f"user {user} {' '.join(rules)}\n" for user, rules in users.items())
    login = finish_marks.Login(NodeAddress(servers.HOST, address.port, address.database).url, passwords[MARKS_ENTRY])
    with folder_errors(folder):
        _update_address(address, folder, log)
        write_atomically(folder / PASSWORDS, json.dumps(passwords), mode=PRIVATE)
        write_atomically(folder / RULES, digest)
        write_atomically(folder / RELAY / nodes.USERS, text, mode=PRIVATE)
        write_atomically(folder / RELAY / finish_marks.LOGIN, msgspec.json.encode(login), mode=PRIVATE)
    return users


def _void_logins(acl: Sequence[str], users: Mapping[str, list[str]]) -> dict[str, str]:
    """By user, the password in an ACL that `users` lacks."""
    found = [(user, rule) for _, user, *rules in map(str.split, acl) for rule in rules if rule.startswith("#")]
    return {user: rule for user, rule in found if rule not in users.get(user, ())}


def _invitation_id(site: str, password: str) -> str:
    return f"{site}:{_password_rule(password)[1:17]}"


def note_withdrawals(folder: Path, withdrawn: set[str]) -> frozenset[str]:
    """Add to the index's `withdrawn`, and return that. Raises UsageError."""
    queue = QueueFolder(folder)
    with folder_errors(folder):
        index = queue.index(identity_of(folder))
        if not withdrawn <= index.withdrawn:
            # The folder may be a restored one, whose index must not outrank a later stop.
            queue.commit(msgspec.structs.replace(index, withdrawn=index.withdrawn | withdrawn), is_current=False)
    return index.withdrawn | withdrawn


def has_rules(folder: Path, acl: str) -> bool:
    """Whether an ACL is the one that `save` has made last. Raises UsageError."""
    with folder_errors(folder):
        digest = (folder / RULES).read_text() if (folder / RULES).exists() else ""
    return digest in acl and {*re.findall(r"#\w+", acl)} == {*map(_password_rule, read_passwords(folder, "").values())}


def _password_rule(password: str) -> str:
    """A password's hash, as an ACL rule."""
    return f"#{hashlib.sha256(password.encode()).hexdigest()}"


def update_relay_users(client: Any, users: dict[str, list[str]]) -> None:
    """Replace the running relay's users by these. Raises redis.RedisError."""
    # A new password leaves a user's connections open, with the new rights. Deleting the user closes them.
    for user in {*client.acl_users()} - users.keys() | _void_logins(client.acl_list(), users).keys():
        client.acl_deluser(user)
    for user, rules in users.items():
        client.execute_command("ACL", "SETUSER", user, *rules)
    # The relay may be on another machine, with its own ACL file.
    client.acl_save()


def read_passwords(folder: Path, file: str) -> dict[str, str]:
    """The passwords that are not withdrawn. Raises UsageError."""
    passwords = read_json_or_none(folder / PASSWORDS, dict[str, str]) or {}
    if ORGANISER_ENTRY not in passwords:
        raise UsageError(f"{folder} is not a study's folder; degan relay {file} creates one")
    with folder_errors(folder):
        withdrawn = QueueFolder(folder).index().withdrawn
    return {site: password for site, password in passwords.items() if _invitation_id(site, password) not in withdrawn}
