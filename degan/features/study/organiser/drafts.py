"""Builds submitted experiments from a study's file, overrides and a grid, and loads their settings again."""

import json
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

import degan.settings
from degan.assemble_outgoing import outgoing_of
from degan.errors import UsageError
from degan.features.study import invitation
from degan.features.study.kinds import TRAIN
from degan.features.study.organiser import study_folder
from degan.features.study.organiser.queue_folder import QueueFolder
from degan.features.study.site import allowed
from degan.features.study.site.policy import sites_at_start
from degan.features.study.study_code import StudyCode
from degan.features.study.submission import QueueIndex, Submission, sha256
from degan.settings import Experiment, yaml_text
from degan.settings.across_sites import check_model_given
from degan.settings.loading import FILE, dump_for_sites
from degan.settings.schema.models import Pretrained
from degan.settings.schema.project import Project
from degan.settings.script import START_TIMEOUT_S
from degan.storage.runs import contributors, initial_weights
from degan.storage.runs.provenance import seats_of
from degan.utils.logs import Log
from launch.sweep.grid import GridPoint

# A run's name has at most 64 characters, with the experiment's number.
MAX_NAME_LENGTH = 56
MANIFEST = "manifest.json"


class Draft(NamedTuple):
    """An experiment that has been checked, and has no number yet."""

    kind: str
    experiment: Experiment
    point: tuple[str, ...]
    overrides: tuple[str, ...]
    code: StudyCode | None
    weights: Path | None


def relay_of(experiment: Experiment) -> str:
    """The URL of a study's relay, without a seat."""
    assert isinstance(experiment.peers, list), "a study has a relay"
    return experiment.peers[0].partition("#")[0]


def make_drafts(
    file: str,
    study: Experiment,
    code: StudyCode | None,
    overrides: Sequence[str],
    points: Sequence[GridPoint],
    kind: str,
    log: Log,
) -> list[Draft]:
    """Create and validate one draft for each grid point.

    Args:
        study: the settings of the file without overrides.

    Raises:
        UsageError: a point's settings are invalid, or no site would accept them.
    """
    if code is not None and sum(map(len, code.files.values())) > invitation.MAX_BYTES:
        raise UsageError(
            f"{code.option}: expected at most 4 MB; keep data and weights out of the code, or set project.exclude"
        )
    study_site_settings = allowed.site_settings(replace(study, project=Project()))
    resets = _resets_for_script(study, [*overrides, *points[0].settings]) if code and code.is_script else []
    if resets:
        log.log(
            "the script replaces the study's networks, data, optimiser and evaluation; a round is one of its passes"
        )
    drafts = []
    for point in points:
        experiment = _with_defaults(study_folder.load(file, code, [*resets, *overrides, *point.settings]))
        _check(experiment, study, study_site_settings)
        check_model_given(experiment)
        weights = None
        # Settings with `run.evaluate_only` are invalid without their model.
        if experiment.init_from and (kind == TRAIN or experiment.run.evaluate_only):
            weights = initial_weights.locate(experiment.init_from)
            invitation.check_weights_complete(experiment.init_from)
        drafts.append(Draft(kind, experiment, point.settings, tuple(overrides), code, weights))

    if omitted := [key for key in study_site_settings if key not in ("data.root", "init_from", "script.defaulted")]:
        log.log(f"not submitted, because each site has its own: {', '.join(omitted)}")
    first = drafts[0].experiment
    if kind == TRAIN and _min_training_sites(first):
        log.log(
            f"training needs {_min_training_sites(first)} of the {first.workers} sites, and includes all that are ready"
        )
    return drafts


def _resets_for_script(study: Experiment, overrides: Sequence[str]) -> list[str]:
    """The overrides that reset the study's settings for the built-in training loop, which a script replaces."""
    if study.is_script:
        return []
    resets = ["data={name: own}", "optimiser={}", "device=auto"]
    resets += ["run.evaluate_every=0", "run.snapshot_every=0", "run.keep_best=false", "run.patience=null"]
    resets += ["run.target=null", "run.minutes=null", "run.epochs=null"]
    keeps_mode = not any(one.partition("=")[0].strip() in ("mode", "mode.name") for one in overrides)
    mode_resets = {"local_steps": "1", "local_time_s": "null"} if keeps_mode else {}
    return resets + [f"mode.{key}={value}" for key, value in mode_resets.items() if key in study.mode.__struct_fields__]


def _with_defaults(experiment: Experiment) -> Experiment:
    """Apply the queue's defaults: start with a majority, wait for lost peers, and allow time to read the data."""
    bus = experiment.bus
    if bus.on_isolation == "stop":
        bus = replace(bus, on_isolation="wait")
    needs_all = experiment.has_epsilon and (experiment.workers == 1 or not contributors.may_omit_seats(experiment))
    if bus.begin_with is None and not needs_all:
        min_sites = experiment.privacy.min_sites(experiment.workers) if experiment.privacy.has_secure_sum else 1
        bus = replace(bus, begin_with=max(min_sites, experiment.workers // 2 + 1))
    default_s = next(one.default for one in allowed.settings_in(experiment) if one.key == "connect_timeout_s")
    timeout_s = START_TIMEOUT_S if experiment.connect_timeout_s == default_s else experiment.connect_timeout_s
    # The attached code has the project's files.
    experiment = replace(experiment, project=Project())
    # A script's defaults have been applied, and the sites take them as chosen.
    return replace(experiment, bus=bus, connect_timeout_s=timeout_s, script=replace(experiment.script, defaulted=()))


def _check(experiment: Experiment, study: Experiment, study_site_settings: dict[str, Any]) -> None:
    if relay_of(experiment) != relay_of(study):
        raise UsageError("peers.relay: all experiments use the study's relay; leave it out")
    if unknown := [seat for seat in seats_of(experiment) if seat not in seats_of(study)]:
        raise UsageError(f"peers.seats: {unknown[0]} has no seat; add it to the study's file, and invite it")

    site_settings = allowed.site_settings(experiment)
    for key in allowed.forbidden_keys(experiment):
        if key not in site_settings:
            raise UsageError(f"{key}: an experiment cannot set file paths or other free text for a site; leave it out")
        if key != "init_from" and site_settings[key] != study_site_settings.get(key):
            raise UsageError(f"{key}: each site chooses this itself, so an experiment cannot; leave it out")


def _min_training_sites(experiment: Experiment) -> int:
    """The number of training sites needed to start; see `Submission.needed`."""
    outgoing = outgoing_of(experiment)
    if experiment.run.evaluate_only or not outgoing.kinds:
        return 0
    has_sum = outgoing.sends("sums") or outgoing.sends("masked_sums")
    # Whether custom code has such a sum shows only at the sites; see `SiteState.needs`.
    if has_sum and isinstance(experiment.classifier, Pretrained) and not contributors.may_omit_seats(experiment):
        return experiment.workers
    return sites_at_start(experiment)


def store(drafts: Sequence[Draft], queue: QueueFolder, index: QueueIndex, now: float, days: int) -> list[Submission]:
    """Number and sign the drafts; the caller commits the index. Raises as `QueueFolder`."""
    paths = {path for draft in drafts if draft.weights for path in (draft.weights, draft.weights.with_name(MANIFEST))}
    digests = {path: queue.attach(path.read_bytes()) for path in paths if path.is_file()}
    submissions = []
    for number, draft in enumerate(drafts, index.last + 1):
        experiment = draft.experiment
        name = run_name(experiment.name, number)
        values: dict[str, Any] = dump_for_sites(experiment) | {"name": name}
        for key in allowed.site_settings(experiment):
            block, _, last = key.rpartition(".")
            del (values[block] if block else values)[last]
        submission = Submission(
            study=index.study,
            number=number,
            name=name,
            kind=draft.kind,
            batch=index.last + 1,
            point=draft.point,
            overrides=draft.overrides,
            seats=tuple(seats_of(experiment)),
            trainers=experiment.workers,
            needed=_min_training_sites(experiment) if draft.kind == TRAIN else 0,
            settings=yaml_text.dump(values),
            submitted=now,
            expires=now + days * 86_400,
            version=invitation.VERSION,
            code=queue.attach(msgspec.json.encode(draft.code)) if draft.code else "",
            code_digest=code_digest(draft.code, experiment) if draft.code else "",
            weights=digests[draft.weights] if draft.weights else "",
            manifest=digests.get(draft.weights.with_name(MANIFEST), "") if draft.weights else "",
        )
        queue.add(submission)
        submissions.append(submission)
    return submissions


def run_name(study: str, number: int) -> str:
    return f"{study[:MAX_NAME_LENGTH]}-{number:04d}"


def renumbered(submission: Submission, number: int) -> Submission:
    name = run_name(submission.name.rpartition("-")[0], number)
    settings = yaml_text.dump(yaml_text.parse(submission.settings) | {"name": name})
    return replace(submission, number=number, batch=number, name=name, settings=settings)


def code_digest(code: StudyCode, experiment: Experiment) -> str:
    """The digest that a site approves. It covers the code and all free text that the experiment passes to it."""
    text = sorted(allowed.text_for_code(experiment).items())
    return sha256(json.dumps([list(code.digests.items()), code.names, text]).encode())


def fixed_overrides(submission: Submission, relay_url: str) -> list[str]:
    """The overrides with which everybody loads an experiment: the reader's own relay, and the submitted mode.

    Without the mode override, an algorithm in the experiment's code would replace the mode. Raises UsageError.
    """
    try:
        values = yaml_text.parse(submission.settings)
        mode = values["mode"]["name"]
        has_names = all("#" in url for url in values["peers"])
    except KeyError, TypeError:
        raise UsageError("the settings have no mode.name or no peers") from None
    peers = [f"{relay_url}#{seat}" if has_names else relay_url for seat in submission.seats]
    return [f"peers={json.dumps(peers)}", f"mode.name={json.dumps(mode)}"]


def study_overrides(submission: Submission, code: StudyCode | None) -> list[str]:
    """The overrides with which an experiment has the same digest as at its workers."""
    values = yaml_text.parse(submission.settings)
    digest = invitation.inputs_digest(code, submission.weights, values["data"]["batch_size"])
    overrides = [f"security.study={submission.study}", f"security.inputs={json.dumps(digest)}"]
    return overrides + (["run.baseline=true"] if values["run"].get("share_verdict") else [])


def load(submission: Submission, code: StudyCode | None, relay_url: str, overrides: Sequence[str] = ()) -> Experiment:
    """Load a submitted experiment's settings; its code is parsed, not run. Raises UsageError, OSError."""
    with tempfile.TemporaryDirectory(prefix="degan-") as temporary:
        file = Path(temporary) / FILE
        file.write_text(submission.settings, encoding="utf-8")
        code_value = code.unpack(Path(temporary), "code") if code else None
        experiment = degan.settings.load(file, [*fixed_overrides(submission, relay_url), *overrides], code=code_value)
    # The override of the mode's name drops the keys that this release does not know.
    for key in yaml_text.parse(submission.settings)["mode"].keys() - {
        "name",
        *experiment.mode.__struct_fields__,
    }:
        raise UsageError(f"mode.{key}: unknown key; upgrade degan")
    return experiment
