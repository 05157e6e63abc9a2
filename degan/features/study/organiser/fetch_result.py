"""A program that saves a study's final model for its organiser, who has no data.

`degan.features.study.organiser.report` starts it, because the networks need torch. It only reads from the relay.
"""

import contextlib
import functools
import json
import sys
from pathlib import Path
from typing import Any

import torch

import degan.settings
from degan import user_code
from degan.assemble_outgoing import outgoing_of
from degan.core.runtime import connect
from degan.errors import UsageError
from degan.features.script.learner import SharedWeights
from degan.features.script.tensors import Layout
from degan.features.study import published_models
from degan.features.study.organiser.mixture import rebuild_mixture
from degan.features.study.records import sites
from degan.settings import Experiment
from degan.storage.artifacts.checkpoints import FROZEN_DIGEST_KEY, Checkpoint, Checkpoints
from degan.storage.runs import choice, provenance
from degan.storage.runs.folder import SETTINGS, SHARDS
from degan.storage.runs.named_classes import CLASS_NAMES
from degan.storage.runs.provenance import Vote
from degan.training import build
from degan.training.learner.protocol import Learner
from degan.utils import console
from degan.utils.atomic import write_atomically
from peers.bus.interface import Bus
from peers.errors import PeersError

# A key in the values of a mixture's checkpoint: the sites whose generators it contains.
MEMBERS = "members"
OFFER_AGAIN_HINT = (
    "a site that has finished offers its result again when it repeats `degan join`, or, under `degan serve`, after "
    "`degan report --experiment N`"
)


def fetch(bus: Bus, settings: Experiment, run: Path, board: str = provenance.RESULT) -> None:
    """Save the model on which the sites agree in the organiser's folder, as worker 0's checkpoint.

    The votes come from the folder's `sites.json`, so the model matches the table of results. If the relay has no model,
    the folder keeps its current model.

    Raises:
        UsageError: neither the relay nor the folder has the model.
        PeersError: the relay does not answer, or its models are damaged.
    """
    learner_for = functools.partial(_learner_for, settings)
    study = sites.read(run) or sites.Study([])
    votes = sites.vote(study.sites, board)
    step = sites.final_step(study.sites, settings, board)
    checkpoints = Checkpoints(run / "w0" / "checkpoints", keep=1)
    best_vote = sites.vote(study.sites, provenance.BEST)
    chosen = {choice.CHECKPOINT_KEY: {"step": step, "best": best_vote.step}} if best_vote.step else {}
    saved_values = checkpoints.values(step) if step in checkpoints.steps() else None

    if sites.is_mixed_by_organiser(settings):
        mixture = rebuild_mixture(bus, settings, learner_for, _warn)
        members = mixture[2] if mixture else []
        earlier = (saved_values or {}).get(MEMBERS, [])
        seats = provenance.seats_of(settings)
        if lost := [site for site in earlier if site not in members and (site in seats or not mixture)]:
            if set(members) - set(earlier):
                _warn(
                    f"the earlier mixture stays, because the relay no longer has {', '.join(lost)}; {OFFER_AGAIN_HINT}"
                )
            print(f"the mixture has the generators of {', '.join(earlier)}")
        elif mixture:
            _save(checkpoints, settings, step, mixture[0], mixture[1], {MEMBERS: members})
            print(f"the mixture has the generators of {', '.join(members)}")
        else:
            raise _missing_model_error(settings, votes)
    elif final := published_models.rebuild(bus, settings, learner_for, votes, board):
        _save(checkpoints, settings, step, final.learner, final.form, {provenance.WEIGHTS_KEY: final.weights, **chosen})
        if final.alone_steps:
            _warn(f"one site has trained {final.alone_steps} of this model's {step} {settings.unit}s alone")
    elif saved_values is None:
        raise _missing_model_error(settings, votes)

    if best_vote.step and best_vote.step < step:
        if best := published_models.rebuild(bus, settings, learner_for, best_vote, provenance.BEST):
            _save(
                checkpoints, settings, best_vote.step, best.learner, best.form, {provenance.WEIGHTS_KEY: best.weights}
            )
        elif best_vote.step not in checkpoints.steps():
            _warn(
                f"the relay has no model of the best round, {best_vote.step}, on which the sites agree; "
                f"{OFFER_AGAIN_HINT}"
            )


def fetch_stopped(bus: Bus, settings: Experiment, run: Path, step: int, worker: int, incarnation: str) -> None:
    """Save the model that one site offers of a stopped training, in a run folder of its own. Raises PeersError."""
    published = published_models.fetch_published(bus, worker, incarnation, f"{provenance.STOPPED}.{step}")
    if published is not None:
        learner = _learner_for(settings, published.form)
        vectors, values = published_models.decode_vectors(published, published.fingerprint, learner)
        learner.load(vectors, values["counters"])
        folder = run / provenance.STOPPED
        _save(Checkpoints(folder / "w0" / "checkpoints", keep=1), settings, step, learner, published.form, {})
        write_atomically(folder / SETTINGS, (run / SETTINGS).read_bytes())


def _learner_for(settings: Experiment, shape: published_models.NetworkShape) -> Learner:
    if settings.is_script:
        return SharedWeights(Layout.unpacked(shape.blueprint), is_personal=bool(settings.keep_local))
    return build.untrained(settings, shape.sample_shape, shape.classes, 0, torch.device("cpu"))


def _missing_model_error(settings: Experiment, votes: Vote) -> UsageError:
    retention = f"it keeps one for {settings.bus.keep_result_h:g} hours and until it restarts"
    if votes.agreed is None or len(votes.seats) == 1:
        return UsageError(
            f"the relay has no final model of {settings.name} with these settings; {retention}; {OFFER_AGAIN_HINT}"
        )
    holders = " or ".join(votes.seats[votes.agreed])
    return UsageError(f"the relay lacks the model on which most sites agree; ask {holders} to repeat its command")


def _save(
    checkpoints: Checkpoints,
    settings: Experiment,
    step: int,
    learner: Learner,
    shape: published_models.NetworkShape,
    extra_values: dict[str, Any],
) -> None:
    values = {"sample_shape": list(shape.sample_shape), "classes": shape.classes, "is_taken": True, **extra_values}
    if settings.classifier or settings.conditional:
        values[CLASS_NAMES] = list(settings.data.classes)
    values["experiment"] = provenance.experiment_digest(settings)
    if shape.blueprint:
        values[FROZEN_DIGEST_KEY] = Layout.unpacked(shape.blueprint).frozen
    checkpoints.save(Checkpoint(step, learner.model_tensors(), {}, values, degan.settings.agreed(settings)))
    # Class names that the study does not declare stay at the sites.
    write_atomically(
        checkpoints.folder.parents[1] / SHARDS, json.dumps({"classes": settings.data.classes, "counts": []})
    )
    if learner.is_personal:
        _warn(f"{', '.join(settings.keep_local)} stayed at the sites (keep_local), and is untrained here")


def _warn(line: str) -> None:
    print(f"warning: {line}", file=sys.stderr)


def _run(argv: list[str]) -> int:
    parser = console.Parser(prog="python -m degan.features.study.organiser.fetch_result")
    parser.add_argument("run", type=Path)
    parser.add_argument("--set", action="append", default=[])
    parser.add_argument("--code")
    parser.add_argument("--stopped", nargs=3, metavar=("STEP", "WORKER", "INCARNATION"))
    args = parser.parse_args(argv)
    user_code.use(args.code)
    settings = degan.settings.load(args.run, args.set, code=args.code)
    try:
        with contextlib.closing(connect.open_briefly(settings, 0, outgoing=outgoing_of(settings))) as bus:
            if args.stopped:
                step, worker, incarnation = args.stopped
                fetch_stopped(bus, settings, args.run, int(step), int(worker), incarnation)
            else:
                fetch(bus, settings, args.run)
    except PeersError as error:
        raise UsageError(str(error)) from None
    return 0


if __name__ == "__main__":
    sys.exit(console.run("no final model", lambda: _run(sys.argv[1:])))
