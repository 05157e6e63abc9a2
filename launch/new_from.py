"""`degan new --from RUN`: the options of a plan that starts from an earlier GAN, and keeps or grows its networks."""

import json
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from safetensors import SafetensorError, safe_open

import degan.settings
from degan.errors import UsageError, without_passwords
from degan.planning import template
from degan.planning.inputs import Options
from degan.settings import Experiment, recipes
from degan.settings.dotted import MISSING, Values, with_values
from degan.settings.loading import FILE
from degan.settings.minimal import differences
from degan.settings.schema.base import kind_of
from degan.settings.schema.experiment import Kind
from degan.settings.schema.models import Dcgan, Projected
from degan.storage.runs import choice, ranking
from degan.storage.runs.class_gain import DESCRIPTION
from degan.storage.runs.initial_weights import has_checkpoint, locate
from degan.storage.runs.lines import read_object
from degan.storage.runs.model_steps import homes_of, steps_in
from degan.storage.runs.snapshots import FOLDER as SNAPSHOTS
from degan.storage.runs.snapshots import snapshots_of
from launch import new_changes
from launch.new_text import to_flow_yaml

# These can grow, or change only how the networks train.
_FREE = ("image_size", "width", "class_gain", "class_gain_fades_after")
_LISTED_STEPS = 20


class EarlierRun(NamedTuple):
    """The source of the weights. An export has no `folder`, and only the settings of its networks."""

    path: str
    settings: Experiment
    channels: int | None
    folder: Path | None


def read(path: str, step: int | None = None, is_best: bool = False) -> EarlierRun:
    """Read a run folder, one of its checkpoints or snapshots, or an export. Raises UsageError."""
    if not Path(path).expanduser().exists():
        raise UsageError(f"--from {path}: there is no such folder or file; name a run folder, or an export")
    if is_best or step is not None:
        path = str(_chosen_model(Path(path).expanduser(), step))
    file = locate(path)
    if file.parent.name == SNAPSHOTS and has_checkpoint(file.parent.parent):
        file = locate(file.parent.parent)
    try:
        with safe_open(file, "numpy") as weights:
            description = json.loads((weights.metadata() or {}).get(DESCRIPTION, "null"))
    except OSError, SafetensorError, ValueError:
        raise UsageError(f"--from {path}: not a .safetensors file; name a run folder") from None
    if description is not None:
        settings = degan.settings.build({"name": "model", **description["settings"]}, is_start=False)
        return EarlierRun(path, settings, next(iter(description["sample_shape"]), None), None)

    # The file is RUN/wN/checkpoints/STEP/model.safetensors.
    run = Path(*file.absolute().parts[:-4])
    if not (run / FILE).is_file():
        raise UsageError(f"--from {path}: these weights do not state their settings; name their run folder")
    settings = degan.settings.load(run / FILE, is_start=False)
    shape = read_object(file.parent / "manifest.json").get("values", {}).get("sample_shape", ())
    return EarlierRun(path, settings, next(iter(shape), None), run)


def _chosen_model(run: Path, step: int | None) -> Path:
    """The checkpoint or else the snapshot of a step; for None, of the best round. Raises UsageError."""
    option = "--best" if step is None else f"--step {step}"
    homes = [home for _, home in homes_of(run)] if run.is_dir() else []
    if not homes:
        raise UsageError(f"{option}: {run} is not a run folder; name one by --from, or leave the option out")
    if step is None:
        step = _best_step(homes)
    if step is None:
        raise UsageError(f"--best: {run} has not evaluated a model; leave it out")

    checkpoints = [ranking.checkpoints_in(home / ranking.CHECKPOINTS) for home in homes]
    for models in (*checkpoints, *map(snapshots_of, homes)):
        if step in models:
            return models[step]
    nearest = sorted(sorted(steps_in(run), key=lambda other: abs(other - step))[:_LISTED_STEPS])
    listed = ", ".join(map(str, nearest))
    raise UsageError(f"{option}: {run} has no model of step {step}; the nearest for --step are {listed or 'none'}")


def _best_step(homes: list[Path]) -> int | None:
    """As `degan generate --best`: that of a worker which has kept its checkpoint."""
    saved = [ranking.values_in(home / ranking.CHECKPOINTS) for home in homes]
    chosen = [(step, values) for values in saved if (step := ranking.best_round(values)) is not None]
    # The evaluator may have changed, so the workers may name different rounds.
    chosen.sort(key=lambda one: (one[0] not in one[1], choice.from_checkpoint(one[1].get(one[0], {})).loss))
    return chosen[0][0] if chosen else None


def with_networks(options: Options, earlier: EarlierRun) -> Options:
    """The options with the earlier run's kind and networks, which the plan may widen. Raises UsageError."""
    where = f"--from {earlier.path}"
    model = earlier.settings.model
    kinds = {name: kind for kind, name in recipes.MODELS.items()}
    if options.classify or options.epsilon is not None:
        raise UsageError(f"{where}: continues a GAN, without --classify or --epsilon; leave them out")
    if not isinstance(model, Dcgan | Projected):
        raise UsageError(
            f"{where}: degan new plans only the GANs {' and '.join(kinds)}; set init_from in a copy of that run's "
            f"{FILE} instead"
        )

    kind = kinds[kind_of(model)]
    if options.kind not in (None, kind):
        raise UsageError(f"--kind {options.kind}: the networks of {earlier.path} need {kind}; leave it out")
    size = options.size or model.image_size
    if size < model.image_size:
        raise UsageError(
            f"--size {size}: {earlier.path} has {model.image_size} pixels, and cannot shrink; leave it out"
        )

    if size > model.image_size or earlier.folder is None:
        template.check_size(size, kind)

    if earlier.folder is None:
        options = _with_geometry(options, earlier.settings)
    else:
        options = new_changes.applied(options, earlier.settings, earlier.folder)
    data = options.data
    if options.is_folder and earlier.channels == 3 and (earlier.folder is None or "images" in options.changes):
        # Else grey images would get another last layer.
        data = {"channels": 3} | data
    options = msgspec.structs.replace(options, kind=kind, size=size, width=model.width, data=data)

    fixed: Values = {"init_from": earlier.path}
    if options.base is not None:
        base = with_values(options.base, {"model.image_size": size, "model.width": model.width})
        options = msgspec.structs.replace(options, base=base)
    fixed |= _kept_networks(options, kind, earlier.settings, model)
    if size > model.image_size:
        fixed |= _larger_networks(model, size)
    return msgspec.structs.replace(options, fixed=fixed)


def _with_geometry(options: Options, earlier: Experiment) -> Options:
    """An export's networks have learnt these flips and this shape."""
    data: Values = {"flip": True} if earlier.data.flip else {}
    if options.is_folder and earlier.data.fit != "crop":
        data["fit"] = earlier.data.fit
    return msgspec.structs.replace(options, data=data | options.data)


def _kept_networks(options: Options, kind: Kind, earlier: Experiment, model: Dcgan | Projected) -> Values:
    """The settings in which the earlier networks differ from the recipe's."""
    planned = degan.settings.build(template.blocks_for(options, 1, kind), is_start=False)
    values: Values = {}
    for key, value in msgspec.structs.asdict(model).items():
        # At the large sizes the plan would choose the stages, and the recipe other values with them.
        follows_stages = options.size in recipes.ONE_STAGE and key in ("two_stages", "scales", "min_width")
        if key not in _FREE and (follows_stages or value != getattr(planned.model, key)):
            values[f"model.{key}"] = msgspec.to_builtins(value)
    if planned.regularisation.spectral_norm != earlier.regularisation.spectral_norm:
        values["regularisation.spectral_norm"] = earlier.regularisation.spectral_norm
    if earlier.conditional and not earlier.regularisation.reconstruction:
        # That loss gives a conditional generator other layers.
        values["regularisation.reconstruction"] = 0
    return values


def _larger_networks(model: Dcgan | Projected, size: int) -> Values:
    """A generator keeps its number of stages, because two have another normalisation."""
    if isinstance(model, Projected) and model.two_stages:
        return {}
    values: Values = {"model.grown_from": [*model.grown_from, model.image_size]}
    if isinstance(model, Projected):
        earlier = {"model.scales": model.scales, "model.min_width": model.min_width}
        for key, value in recipes.ONE_STAGE.get(size, {}).items():
            values[key] = max(value, earlier.get(key, 0))
    return values


def changed_lines(earlier: EarlierRun, settings: Experiment) -> list[str]:
    """Every setting that differs from the earlier run's; of an export, from those of its networks."""
    changed = differences(earlier.settings, settings)
    if settings.peers == earlier.settings.places:
        # A launcher stores the addresses of its own nodes in place of their number.
        changed.pop("peers", None)
    if earlier.folder is None:
        changed = {key: pair for key, pair in changed.items() if key.partition(".")[0] in ("model", "conditional")}

    def shown(value: Any) -> str:
        return "(none)" if value is MISSING else without_passwords(to_flow_yaml(value))

    lines = [f"  {key}: {shown(old)} -> {shown(new)}" for key, (old, new) in changed.items()]
    return [f"changes from {earlier.path}:", *lines] if lines else []
