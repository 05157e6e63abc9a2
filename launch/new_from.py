"""`degan new --from RUN`: the options of a plan that fine-tunes an earlier GAN, and so must keep its networks."""

import json
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from safetensors import SafetensorError, safe_open

import degan.settings
from degan.errors import UsageError
from degan.planning import template
from degan.planning.inputs import Options
from degan.settings import Experiment, recipes
from degan.settings.dotted import Values
from degan.settings.loading import FILE
from degan.settings.schema.base import kind_of
from degan.settings.schema.data import FILE_SETTINGS, Data
from degan.storage.runs.class_gain import DESCRIPTION
from degan.storage.runs.initial_weights import locate
from degan.storage.runs.lines import read_object

# These change how the networks train, and not which weights fit.
_FREE = ("class_gain", "class_gain_fades_after")
# What says which images a run reads.
_DATA_KEYS = (
    *("root", "download", "classes", "channels", "window", "plane", "extra_images", "label_map", "train_on_all"),
    *("per_site", "fit", "aspect"),
    *FILE_SETTINGS,
)


class EarlierRun(NamedTuple):
    """The source of the weights. `data` is None for an export."""

    path: str
    settings: Experiment
    channels: int | None
    data: dict[str, Any] | None


def read(path: str) -> EarlierRun:
    """Read a run folder, one of its checkpoints, or an export. Raises UsageError."""
    if not Path(path).expanduser().exists():
        raise UsageError(f"--from {path}: there is no such folder or file; name a run folder, or an export")
    file = locate(path)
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
    default = Data(settings.data.name)
    keys = [key for key in _DATA_KEYS if getattr(settings.data, key) != getattr(default, key)]
    data = {key: msgspec.to_builtins(getattr(settings.data, key)) for key in ("name", *keys)}
    return EarlierRun(path, settings, next(iter(shape), None), data)


def with_networks(options: Options, earlier: EarlierRun) -> Options:
    """The options with the earlier run's kind, size and networks. Raises UsageError: an option contradicts them."""
    where = f"--from {earlier.path}"
    model = earlier.settings.model
    kinds = {name: kind for kind, name in recipes.MODELS.items()}
    if options.classify or options.epsilon is not None:
        raise UsageError(f"{where}: continues a GAN, without --classify or --epsilon; leave them out")
    if model is None or kind_of(model) not in kinds:
        raise UsageError(
            f"{where}: degan new plans only the GANs {' and '.join(kinds)}; set init_from in a copy of that run's "
            f"{FILE} instead"
        )

    kind = kinds[kind_of(model)]
    for option, given, needed in (("--kind", options.kind, kind), ("--size", options.size, model.image_size)):
        if given not in (None, needed):
            raise UsageError(f"{option} {given}: the networks of {earlier.path} need {needed}; leave it out")
    data = options.data
    if options.is_folder and earlier.channels == 3:
        # Else grey images would get another last layer.
        data = {"channels": 3} | data
    options = msgspec.structs.replace(options, kind=kind, size=model.image_size, data=data)

    planned = degan.settings.build(template.blocks_for(options, 1, kind), is_start=False)
    fixed: Values = {"init_from": earlier.path}
    for key, value in msgspec.structs.asdict(model).items():
        # At the large sizes the plan would choose the stages, and the recipe other values with them.
        follows_stages = model.image_size in recipes.ONE_STAGE and key in ("two_stages", "scales", "min_width")
        if key not in _FREE and (key == "width" or follows_stages or value != getattr(planned.model, key)):
            fixed[f"model.{key}"] = value
    if planned.regularisation.spectral_norm != earlier.settings.regularisation.spectral_norm:
        fixed["regularisation.spectral_norm"] = earlier.settings.regularisation.spectral_norm
    return msgspec.structs.replace(options, fixed=fixed)
