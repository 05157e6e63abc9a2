"""Whether a site may run an experiment, and with which command. Nothing here imports or runs the experiment's code.

The checks come in this order: the version and the kind, the allow-list on the organiser's settings, the policy on those
settings merged with the site's overrides, the code's packages, and last the operator's approval. So the operator is
never asked about an experiment that could not run.
"""

import ast
import hashlib
import importlib.util
import json
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

import degan.settings
from degan.errors import UsageError
from degan.features.study.invitation import VERSION, Invitation
from degan.features.study.kinds import KINDS, TRAIN
from degan.features.study.options import override
from degan.features.study.organiser import drafts
from degan.features.study.service import consent
from degan.features.study.service.folder import ApprovalRequest, ServiceFolder
from degan.features.study.site import allowed, seat
from degan.features.study.site.policy import Policy, data_sent, min_summands, policy_violations
from degan.features.study.study_code import StudyCode
from degan.features.study.submission import Submission
from degan.settings import Experiment
from degan.settings.schema.models import AnyOwn
from degan.storage.runs.absence import sites_in_a_round
from degan.storage.runs.environment import version_of
from degan.storage.runs.provenance import seats_of
from degan.utils import service_terms
from degan.utils.atomic import write_atomically
from degan.utils.command_names import INVITED

# The values of `data.group_by` that divide the patients whom the data names.
BELOW_PATIENT = ("none", "StudyInstanceUID", "SeriesInstanceUID")

# Returns the chunks of the attached file with this SHA-256.
Fetch = Callable[[str], Iterable[bytes]]


class DeclinedError(Exception):
    """The site does not run an experiment.

    Args:
        reason: the explanation sent to the organiser; it must not depend on the site's files.
        cause: details for the site's log only.
        may_pass: whether the cause is transient, so that a retry may succeed without a policy change.
    """

    def __init__(self, reason: str, cause: str = "", may_pass: bool = False):
        super().__init__(reason)
        self.reason = reason
        self.cause = cause
        self.may_pass = may_pass


class ServiceSite(NamedTuple):
    """A site's configuration, which is the same for all experiments.

    Attributes:
        settings: the settings in its invitation.
        overrides: its per-site settings: first the values inherited from the invitation, then its command-line options.
        secrets: the folder with its credentials.
        own: the overrides of its command line alone.
    """

    invited: Invitation
    settings: Experiment
    folder: ServiceFolder
    secrets: Path
    root: str | None
    overrides: Sequence[str]
    own: Sequence[str] = ()


class WorkerCommand(NamedTuple):
    """The process that runs an experiment: `python -m MODULE ARGUMENTS`, with more variables in its environment.

    Attributes:
        min_sites: how many training sites a round needs, once training has begun.
        has_epsilon: whether the run is private, so that every round needs the sites of the first.
    """

    module: str
    arguments: list[str]
    environment: dict[str, str]
    is_script: bool
    min_sites: int
    has_epsilon: bool


class Admission(NamedTuple):
    """A site's decision on an experiment that it does not decline.

    Attributes:
        command: the worker's; None until the operator has approved the request.
        request: what the operator is asked. With a command, it has only identities that the sums can do without.
        exposed: the seats of the experiment that its sum would expose, whether or not this site has approved that.
    """

    command: WorkerCommand | None
    request: ApprovalRequest | None
    exposed: tuple[str, ...]


def admit(site: ServiceSite, policy: Policy, submission: Submission, fetch: Fetch, is_exposed: bool) -> Admission:
    """Check an experiment against the policy and the record of the site's exact sums.

    Args:
        is_exposed: whether another site has found that the experiment's sum would expose this one.

    Raises:
        DeclinedError: the policy forbids the experiment, or this site cannot run it.
        OSError: the site's folder cannot be written.
    """
    _check_version(submission)
    is_training = submission.kind == TRAIN
    if submission.number in policy.declined:
        raise DeclinedError("its operator has declined it")
    if not is_training and policy.stats_shared == "none":
        raise DeclinedError("its policy: stats is none")

    code = (
        read_code(_fetch_attachment(site.folder.code(submission.code), submission.code, fetch))
        if submission.code
        else None
    )
    submitted = _submitted_settings(site, submission, code)
    if submitted.data.name not in (*policy.data, "own"):
        raise DeclinedError(f"its policy: data does not list {submitted.data.name}")

    worker = submission.seats.index(site.invited.site)
    file = site.folder.settings(submission.number)
    write_atomically(file, submission.settings)
    overrides = _overrides(site, policy, submission, submitted, code)
    try:
        code_value = code.unpack(site.folder.files, "code") if code else None
        experiment = degan.settings.load(file, overrides, code=code_value).at_site(worker)
    except UsageError as error:
        raise DeclinedError(
            "it does not fit the site's own settings; the site's log has the cause", str(error)
        ) from None

    if is_training and (violations := list(policy_violations(policy, experiment))):
        raise DeclinedError(f"its policy: {'; '.join(violations)}")
    if code is not None and (missing := missing_packages(code)):
        raise DeclinedError(f"the site lacks the package {', '.join(missing)}", "install it", may_pass=True)

    new_kinds = {name: what for name, what in data_sent(experiment).items() if is_training and name not in policy.send}
    try:
        review = consent.Review(site.folder, site.settings, policy, submission, experiment, worker)
        request, exposed = review.needed(is_exposed, service_terms.untrusted(site.secrets))
    except UsageError as error:
        raise DeclinedError("the site cannot read its records; its log has the cause", str(error), True) from None
    request = replace(request, kinds=new_kinds)
    if code is not None and (digest := drafts.code_digest(code, submitted)) not in policy.code:
        texts = {key: json.dumps(value) for key, value in allowed.text_for_code(submitted).items()}
        request = replace(request, digest=digest, code=submission.code, arguments=texts)
    is_unapproved = policy.approve_each and submission.number not in policy.approved
    if is_unapproved and experiment.data.folds:
        others = [one for one in submission.point if one.partition("=")[0].strip() != "data.fold"]
        request = replace(request, folds=json.dumps([submission.batch, *others]))
    if request.digest or new_kinds or is_unapproved or not review.can_do_without(request.additions):
        return Admission(None, request, exposed)

    if submission.weights:
        _fetch_attachment(site.folder.weights(submission), submission.weights, fetch)
    if submission.manifest:
        _fetch_attachment(site.folder.weights(submission).with_name(drafts.MANIFEST), submission.manifest, fetch)
    arguments = seat.worker_arguments(
        worker, file, site.folder.run(submission.number), overrides, code_value, experiment
    )
    # Only this service uses the seat, so any existing lease belongs to its own dead worker.
    arguments += (
        ["--resume", "latest", "--takeover", "--quiet"] if is_training else _for_stats(site, policy, experiment)
    )
    environment = {INVITED: "", service_terms.MIN_PATIENTS: str(policy.min_patients)}
    if experiment.privacy.has_secure_sum or not is_training:
        environment[service_terms.IDENTITIES] = "\n".join(policy.identities)
    if experiment.has_epsilon:
        environment |= seat.unit_environment(site.own) | {service_terms.POLICY: str(site.folder.policy.absolute())}
    if code or not allowed.pretrained_weights(experiment) <= allowed.pretrained_weights(site.settings):
        environment["HF_HUB_OFFLINE"] = "1"
    module = KINDS[submission.kind]
    command = WorkerCommand(
        module, arguments, environment, experiment.is_script, sites_in_a_round(experiment), experiment.has_epsilon
    )
    return Admission(command, request if request.additions else None, exposed)


def _for_stats(site: ServiceSite, policy: Policy, experiment: Experiment) -> list[str]:
    min_sites = max(policy.min_sites, min_summands(policy, experiment))
    limits = ["--min-count", str(policy.min_count), "--min-sites", str(min_sites)]
    # A masked sum of statistics checks identities too, also in a study without a secure sum.
    for key, _, value in (one.partition("=") for one in site.overrides):
        limits += ["--identities", value] if key.strip() == "privacy.identities" else []
    return ["--share", policy.stats_shared, *limits, "--site-folder", str(site.folder.path)]


def _check_version(submission: Submission) -> None:
    installed = version_of("degan")
    if _major_minor(submission.version) > _major_minor(installed) > ():
        raise DeclinedError(f"it needs degan {submission.version}, and the site has {installed}", "upgrade and restart")
    if submission.kind not in KINDS:
        raise DeclinedError(f"it needs degan {submission.version}: {installed} lacks its kind", "upgrade and restart")


def _major_minor(version: str | None) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", version or "")[:2]))


def _submitted_settings(site: ServiceSite, submission: Submission, code: StudyCode | None) -> Experiment:
    """Load the organiser's settings, and check them against the allow-list."""
    weights = _weights_override(site, submission)
    try:
        experiment = drafts.load(submission, code, drafts.relay_of(site.settings), weights)
    except UsageError as error:
        fix = "the site's log has the cause"
        if submission.version != VERSION:
            fix = f"it was submitted with degan {submission.version}, and the site has {VERSION}"
        raise DeclinedError(f"the site cannot read its settings or code; {fix}", str(error)) from None

    if keys := [key for key in allowed.forbidden_keys(experiment) if not (key == "init_from" and weights)]:
        raise DeclinedError(f"no experiment may set {', '.join(keys)}")
    if (experiment.name, tuple(seats_of(experiment))) != (submission.name, submission.seats):
        raise DeclinedError("its settings have another name or other seats")
    has_custom_networks = isinstance(experiment.model or experiment.classifier, AnyOwn) or experiment.is_script
    if code is None and (has_custom_networks or experiment.mode.is_own or experiment.data.name == "own"):
        raise DeclinedError("its settings need code, and none is attached")
    return experiment


def _overrides(
    site: ServiceSite, policy: Policy, submission: Submission, submitted: Experiment, code: StudyCode | None
) -> list[str]:
    """All of the site's overrides. The experiment is treated like an invitation in `degan join`."""
    invited = replace(site.invited, settings=submission.settings, code=code, weights_sha256=submission.weights)
    overrides = drafts.fixed_overrides(submission, drafts.relay_of(site.settings))
    overrides += seat.study_overrides(invited, site.secrets, site.root)
    overrides += [
        one for one in site.overrides if _override_applies(one.partition("=")[0].strip(), submitted, site.settings)
    ]
    is_divided = site.settings.data.group_by in BELOW_PATIENT and not seat.sets_group_by(site.own)
    if submission.kind != TRAIN and is_divided:
        # The policy's `min_count` counts patients, whatever the invitation groups by.
        overrides.append(override("data.group_by", None))
    if submitted.has_epsilon and policy.budget is not None:
        overrides.append(override("privacy.budget", policy.budget))
    overrides += _weights_override(site, submission)
    if submitted.run.evaluate_only and not any(one.startswith("data.earlier_runs") for one in site.overrides):
        # On a graph a site's final weights differ from the organiser's, so they do not identify the model's run.
        earlier = (site.folder.run(number).absolute() for number in range(1, submission.number))
        overrides.append(override("data.earlier_runs", [str(run) for run in earlier if run.is_dir()]))
    return overrides


def _weights_override(site: ServiceSite, submission: Submission) -> list[str]:
    return [override("init_from", str(site.folder.weights(submission)))] if submission.weights else []


def _override_applies(key: str, experiment: Experiment, invited: Experiment) -> bool:
    """Whether the site's override of `key` applies to this experiment."""
    block = key.partition(".")[0]
    if key == "data.root":
        return True
    if key == "data.batch_size" and not experiment.has_own_batch_size:
        return False
    if key == "privacy.identities":
        return experiment.privacy.has_secure_sum
    if key == "privacy.tick_s":
        return experiment.has_epsilon
    if experiment.is_script:
        return block not in ("data", "device")
    return block != "script" and (block != "data" or experiment.data.name in ("folder", invited.data.name))


# --- attached files -------------------------------------------------------------------------------------


def _fetch_attachment(path: Path, digest: str, fetch: Fetch) -> Path:
    """The site's copy of an attached file, which is fetched once."""

    def download(target: Path) -> None:
        hasher = hashlib.sha256()
        with open(target, "wb") as file:
            for chunk in fetch(digest):
                hasher.update(chunk)
                file.write(chunk)
        if hasher.hexdigest() != digest:
            raise DeclinedError("an attached file is missing or altered at the relay", may_pass=True)

    if not path.exists():
        path.parent.mkdir(exist_ok=True)
        write_atomically(path, download)
    return path


def read_code(path: Path) -> StudyCode:
    """Read attached code. Raises DeclinedError: it is malformed, or a file name is invalid."""
    try:
        code = msgspec.json.decode(path.read_bytes(), type=StudyCode)
    except msgspec.DecodeError:
        raise DeclinedError("its attached code cannot be decoded; submit it again") from None
    if not code.is_valid:
        raise DeclinedError("its code has no files, or an invalid file or function name")
    return code


def missing_packages(code: StudyCode) -> list[str]:
    """The packages that the code imports unconditionally, and that are not installed. Raises DeclinedError.

    Only the main file and its neighbours count: a package is uploaded whole, with modules that may never be imported.
    """
    local_modules = {part.removesuffix(".py") for name in code.files for part in name.split("/")}
    main = Path(next(iter(code.files)))
    imported: set[str] = set()
    for name, content in code.files.items():
        if Path(name) != main and (Path(name).parent != main.parent or not name.endswith(".py")):
            continue
        try:
            imported.update(_imports(ast.parse(content)))
        except (SyntaxError, ValueError) as error:
            raise DeclinedError(f"its file {name} is not valid in the site's version of Python", str(error)) from None
    importlib.invalidate_caches()
    # For a top-level name, find_spec imports nothing.
    return sorted(
        name for name in imported - local_modules - sys.modules.keys() if importlib.util.find_spec(name) is None
    )


def _imports(module: ast.Module) -> Iterator[str]:
    for node in module.body:
        if isinstance(node, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            yield node.module.partition(".")[0]
