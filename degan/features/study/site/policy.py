"""A site's policy: what its service may run without asking, and the protection that no experiment may weaken."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any, Final, Literal

import msgspec

from degan.assemble_outgoing import message_kinds, outgoing_of
from degan.errors import UsageError, os_errors
from degan.features.secure_sum.differences import approval_of
from degan.outgoing.policy import WithNoise
from degan.settings import Experiment, parse
from degan.settings.schema.base import Natural, Positive, Settings, Weight
from degan.settings.schema.privacy import MIN_SITES, Epsilon
from degan.settings.validation import to_struct
from degan.storage.runs.provenance import training_seats
from degan.utils import text_files
from degan.utils.atomic import PRIVATE, write_atomically

MAX_BYTES = 2**18
ALL: Final = "all"
# Contents that a message may carry besides a classifier. A site must accept each separately.
CONTENTS = {
    "generator": "a generator, which can reproduce training images",
    "class_shares": "the share of each class in its batches",
    "class_means": "the mean colour of each class",
}

Approval = Annotated[
    str,
    msgspec.Meta(
        pattern=r"^([0-9a-f]{16}|[\w.-]+(\+[\w.-]+)+)\Z",
        description="the seats of a sum, as in a+b+c, or the 16 digits that `degan approve` writes",
    ),
]


class Policy(Settings, frozen=True):
    """The content of policy.yaml; `COMMENTS` explains each key."""

    data: tuple[str, ...] = ("folder",)
    send: tuple[str, ...] = ()
    code: tuple[str, ...] = ()
    classes: tuple[str | int, ...] | Literal["all"] | None = None
    partners: tuple[str | int, ...] | None = None
    differences: tuple[Approval, ...] = ()
    identities: tuple[str, ...] = ()
    approve_each: bool = False
    approved: tuple[Positive, ...] = ()
    declined: tuple[Positive, ...] = ()
    stats: Literal["site", "sum", "none"] | None = None
    min_count: Annotated[int, msgspec.Meta(ge=3)] = 10
    min_patients: Natural = 0
    min_sites: Positive = 2
    secure_sum: Annotated[int, msgspec.Meta(ge=MIN_SITES)] | Literal["all"] | None = None
    epsilon: Epsilon | None = None
    delta: Annotated[float, msgspec.Meta(gt=0, le=0.01)] = 1e-5
    colluders: Positive | None = None
    budget: Epsilon | None = None
    keep_result_h: Weight = 72.0
    require: dict[str, Any] = {}

    @property
    def stats_shared(self) -> str:
        """The effective `stats` level. The default reveals no more than the site's protection in training allows."""
        if self.epsilon is not None or self.budget is not None or "mode.noise" in self.require:
            return self.stats or "none"
        return self.stats or ("site" if self.secure_sum is None else "sum")


COMMENTS = {
    "data": "the values of data.name that an experiment may read without approved code",
    "send": "the kinds of data that may leave; any other needs approval",
    "code": "the digests of approved code",
    "classes": "the classes that an experiment may read, or all; any other needs approval; null means the invitation's",
    "partners": "the seats with which this site hides in a sum; any other needs approval; null means those known",
    "differences": "the approved sums that differ from earlier ones: in their sites, as a+b+c, or in their samples",
    "identities": "the changed identities of partners that the operator has approved, as SEAT:FINGERPRINT",
    "approve_each": "whether every experiment needs approval",
    "approved": "the experiments approved under approve_each",
    "declined": "the experiments that the operator has declined",
    "stats": "for degan stats: site, sum or none; null means none with noise, sum with secure_sum, else site",
    "min_count": "degan stats suppresses smaller counts",
    "min_patients": "the least number of patients, or else of images, with which this site takes part",
    "min_sites": "the least number of sites with which training begins",
    "secure_sum": "the least number of sites in a secure sum, or all for every seat of an experiment; null needs none",
    "epsilon": "the largest epsilon of one experiment; null allows training without noise",
    "delta": "the largest delta",
    "colluders": "the least privacy.colluders; null means that this site adds the full noise itself",
    "budget": "the epsilon of all experiments together; null means that of one experiment",
    "keep_result_h": "the most hours for which the relay may keep a model",
    "require": "settings that must have these values",
}


def initial_policy(experiment: Experiment) -> Policy:
    """The policy that allows what `degan join` would do with these settings, except running code."""
    privacy = experiment.privacy
    # The privacy ledger does not track gossip noise across experiments.
    has_gossip_noise = experiment.has_noise and not experiment.has_epsilon
    # Another split would let the organiser select samples, and the privacy guarantee would not cover one site's
    # messages.
    required = ["data.split.kind"] if not experiment.splits_one_dataset else []
    required += (["keep_local"] if experiment.keep_local else []) + (["mode.noise"] if has_gossip_noise else [])
    return Policy(
        data=(experiment.data.name,) if experiment.data.name != "own" else (),
        send=tuple(data_sent(experiment)),
        classes=classes_of(experiment),
        partners=tuple(training_seats(experiment)),
        approve_each=has_gossip_noise,
        # A sum over all of fewer seats would hide the site less well.
        min_sites=experiment.workers if privacy.secure_sum == ALL else min(2, sites_at_start(experiment)),
        secure_sum=privacy.secure_sum,
        epsilon=privacy.epsilon,
        delta=privacy.delta,
        colluders=privacy.colluders,
        budget=privacy.epsilon,
        keep_result_h=experiment.bus.keep_result_h,
        require={key: _value_of(experiment, key) for key in required},
    )


def classes_of(experiment: Experiment) -> tuple[str, ...] | Literal["all"]:
    """The classes that an experiment reads at a site."""
    return experiment.data.class_names or ALL


def min_summands(policy: Policy, experiment: Experiment) -> int:
    """The least number of sites in a masked sum that the policy's `secure_sum` allows."""
    return max(MIN_SITES, experiment.workers) if policy.secure_sum == ALL else policy.secure_sum or 0


def data_sent(experiment: Experiment) -> dict[str, str]:
    """By name, a description of each kind of data that a site of this experiment sends, without control messages."""
    outgoing = outgoing_of(experiment)
    kinds = [kind for kind in outgoing.kinds if kind.with_noise is not WithNoise.PUBLIC]
    carried = {
        "generator": experiment.model is not None,
        "class_shares": experiment.tracks_classes,
        "class_means": experiment.tracks_means,
    }
    contents = {name: CONTENTS[name] for name, is_carried in carried.items() if is_carried and kinds}
    return {kind.name: outgoing.words(kind) for kind in kinds} | contents


def sites_at_start(experiment: Experiment) -> int:
    """The minimum number of training sites with which an experiment begins."""
    return experiment.bus.begin_with or experiment.workers


def policy_violations(policy: Policy, experiment: Experiment) -> Iterator[str]:
    """Yield each way in which a training experiment would weaken the site's protection."""
    privacy = experiment.privacy
    summands = privacy.min_sites(experiment.workers) if privacy.has_secure_sum else 0
    if (sites := summands or sites_at_start(experiment)) < policy.min_sites:
        yield f"min_sites is {policy.min_sites}, and the experiment may begin with {sites}"
    if summands < min_summands(policy, experiment):
        found = f"{summands} of {experiment.workers} sites" if summands else "none"
        yield f"secure_sum is {policy.secure_sum}, and the experiment has {found}"

    for key, limit in (("epsilon", policy.epsilon), ("budget", policy.budget)):
        # Training without noise would exceed any budget.
        if limit is not None and (privacy.epsilon is None or privacy.epsilon > limit):
            yield f"{key} is {limit:g}, and the experiment has privacy.epsilon {privacy.epsilon or 'null'}"
    if experiment.has_epsilon and privacy.delta > policy.delta:
        yield f"delta is {policy.delta:g}, and the experiment has {privacy.delta:g}"
    needs_noise = policy.epsilon is not None or policy.budget is not None
    if needs_noise and privacy.colluders is not None and not 0 < (policy.colluders or 0) <= privacy.colluders:
        yield f"colluders is {policy.colluders or 'null'}, and the experiment has {privacy.colluders}"

    if experiment.bus.keep_result_h > policy.keep_result_h:
        yield f"keep_result_h is {policy.keep_result_h:g}, and the experiment has {experiment.bus.keep_result_h:g}"
    for key, required in policy.require.items():
        if (actual := _value_of(experiment, key)) != required:
            yield f"it requires {key}: {json.dumps(required)}, and the experiment has {json.dumps(actual)}"


def _value_of(experiment: Experiment, key: str) -> Any:
    """A setting or a block as plain values; None if the experiment has none of this name."""
    value = json.loads(msgspec.json.encode(experiment))
    for part in key.split("."):
        value = value.get(part) if isinstance(value, dict) else None
    return value


def read(path: Path) -> Policy:
    """Read a policy file. Raises UsageError: it is missing or invalid."""
    data = parse(text_files.read(path, str(path), MAX_BYTES), str(path))
    if not isinstance(data, dict):
        raise UsageError(f"{path}: expected lines such as min_sites: 2; correct it, or delete it and restart")
    try:
        policy = to_struct(data, Policy)
    except UsageError as error:
        raise UsageError(f"{path}: {error}") from None
    if unknown := [name for name in policy.send if name not in message_kinds() | CONTENTS]:
        raise UsageError(f"{path}: send: {unknown[0]!r} is not a kind of outgoing data; correct or remove it")
    return _with_names_as_text(policy)


def _with_names_as_text(policy: Policy) -> Policy:
    """YAML reads a class or a seat such as `1` as a number; and a cohort may list its seats in any order."""
    return msgspec.structs.replace(
        policy,
        classes=tuple(map(str, policy.classes)) if isinstance(policy.classes, tuple) else policy.classes,
        partners=None if policy.partners is None else tuple(map(str, policy.partners)),
        differences=tuple(approval_of(one.split("+")) for one in policy.differences),
    )


def as_text(policy: Policy) -> str:
    lines = ["# This site's policy. The service reads changes at once; `degan approve` rewrites this file."]
    for key, value in msgspec.to_builtins(policy).items():
        lines += [f"# {COMMENTS[key]}", f"{key}: {json.dumps(value, ensure_ascii=False)}"]
    return "\n".join(lines) + "\n"


def forget(path: Path, number: int) -> None:
    """Remove the operator's answer to one experiment. Raises UsageError."""
    policy = read(path)
    approved, declined = (
        tuple(one for one in listed if one != number) for listed in (policy.approved, policy.declined)
    )
    if (approved, declined) != (policy.approved, policy.declined):
        write(path, msgspec.structs.replace(policy, approved=approved, declined=declined))


def write(path: Path, policy: Policy) -> None:
    """Write a policy file atomically. Raises UsageError."""
    with os_errors(f"cannot write {path}", "make room, or make it writable"):
        write_atomically(path, as_text(policy), mode=PRIVATE)
