"""Applies the options of `degan new --from RUN` to the run's stored settings. All other settings stay."""

import os
from pathlib import Path

import msgspec

from degan.errors import UsageError
from degan.planning import template, warm_start
from degan.planning.inputs import Change, Options
from degan.settings import Experiment
from degan.settings.dotted import MISSING, Blocks, Values, with_defaults, with_values
from degan.settings.minimal import minimal_blocks
from degan.settings.schema.data import FILE_SETTINGS
from launch.hosts import places

# These belong to one run. A warm start by reconstruction would blur the trained generator.
_OF_ONE_RUN = (
    *("retired_settings", "run.extended_from", "regularisation.warm_start"),
    *("security.secret", "security.study", "security.inputs"),
)
_OF_THE_WORKERS = ("bus.begin_with", "bus.max_workers", "bus.min_peers", "bus.share", "run.test_sites")
# The settings of `data` that describe one set of images, and those of them that describe its labels.
_OF_THE_LABELS = ("classes", "label_map")
_OF_THE_IMAGES = (
    *("root", "download", "channels", "window", "plane", "per_site", "aspect", "extra_images", "earlier_runs"),
    *_OF_THE_LABELS,
    *FILE_SETTINGS,
)
# Built-in datasets have none of these.
_OF_A_FOLDER = ("fit", "size", "train_on_all")


def applied(options: Options, earlier: Experiment, run: Path) -> Options:
    """The options with the earlier run's file as their `base`. Raises UsageError.

    Args:
        options: their `data` has only what the user has given.
    """
    if earlier.mode.is_own and options.mode is None:
        raise UsageError(f"--from {run}: degan new cannot plan its algorithm; add --mode, or set init_from in its file")
    blocks = with_values(minimal_blocks(earlier), dict.fromkeys(_OF_ONE_RUN, MISSING))
    # As in any plan, the file shows its split.
    blocks = with_defaults(blocks, {"data.split": msgspec.to_builtins(earlier.data.split)})
    data, changes = _data(blocks["data"], options.data)
    # The plan may change the batch, unless the user gives it.
    batch = {"batch_size": data["batch_size"]} if "batch_size" in data else {}
    data = {key: value for key, value in data.items() if key != "batch_size" or key in options.data}
    blocks |= {"name": options.name, "data": batch | data}

    asked: dict[Change, object] = {
        "size": options.size not in (None, earlier.image_size),
        "time": options.minutes,
        "device": options.device,
        "hosts": options.hosts,
    }
    changes += [change for change, is_asked in asked.items() if is_asked]
    hosts = options.hosts or (() if options.workers else _hosts_by_hand(earlier, run))
    workers = len(hosts) or options.workers or earlier.places
    blocks = with_values(blocks, {"peers": list(hosts) or workers, "device": options.device or earlier.device})
    if workers != earlier.places:
        blocks = with_values(blocks, dict.fromkeys(_OF_THE_WORKERS, MISSING))
    if options.hosts:
        blocks = with_defaults(blocks, {"connect_timeout_s": template.BY_HAND_TIMEOUT_S})
    if options.mode is not None:
        blocks = _with_mode(blocks, options.mode, earlier)

    # Other links may need another exchange, whose steps take another time.
    minutes = options.minutes or (_planned_minutes(blocks) if options.hosts else None)
    return msgspec.structs.replace(
        options,
        base=warm_start.consistent(blocks),
        changes=tuple(changes),
        data=data,
        hosts=hosts,
        workers=workers,
        minutes=minutes,
        device=options.device or earlier.device,
    )


def _data(earlier: Values, given: Values) -> tuple[Values, list[Change]]:
    """The settings of `data`, without the earlier ones that the given ones outdate; and what these change."""
    changes: list[Change] = []
    outdated: list[str] = []
    if "name" in given and not _has_same_images(earlier, given):
        changes.append("images")
        outdated += _OF_THE_IMAGES if given["name"] == "folder" else (*_OF_THE_IMAGES, *_OF_A_FOLDER)
    elif any(given[key] != earlier.get(key) for key in given.keys() & {"label_column", "label_file", "archives"}):
        changes.append("labels")
        outdated += _OF_THE_LABELS
    elif "root" in given and given["name"] == "folder":
        # The folder may have other classes by now.
        changes += ["classes"]
        outdated += ["classes"]
    if not given.keys().isdisjoint({*_OF_THE_LABELS, "exclude"}):
        changes.append("classes")
    if "fit" in given and given["fit"] != earlier.get("fit", "crop"):
        changes.append("fit")
        outdated.append("aspect")
    if given.get("train_on_all"):
        outdated += ["validation", "folds", "fold"]
    return {key: value for key, value in earlier.items() if key not in outdated} | given, changes


def _has_same_images(earlier: Values, given: Values) -> bool:
    def place(root: object) -> object:
        return os.path.realpath(os.path.expanduser(root)) if isinstance(root, str) else root

    return bool(earlier["name"] == given["name"] and place(earlier.get("root")) == place(given.get("root")))


def _hosts_by_hand(earlier: Experiment, run: Path) -> tuple[str, ...]:
    """The nodes of workers that were started by hand. The nodes and secrets of a launcher end with its run."""
    secret = earlier.security.secret
    if isinstance(earlier.peers, int) or (run / places.FILE).exists() or not (secret and os.path.isfile(secret)):
        return ()
    return tuple(earlier.peers)


def _with_mode(blocks: Blocks, mode: str, earlier: Experiment) -> Blocks:
    """The blocks without what belongs to the earlier mode, unless it stays."""
    if mode == blocks["mode"]["name"] and blocks.get("recipe_exchange") != "none":
        return blocks
    blocks = with_values(blocks, {"recipe_exchange": MISSING, "keep_local": MISSING}) | {"mode": {"name": mode}}
    return with_values(blocks, template.exchange_of(mode, earlier.recipe)) if earlier.recipe else blocks


def _planned_minutes(blocks: Blocks) -> float | None:
    """The earlier plan's time, unless the user has replaced it."""
    has_own_length = not blocks.get("run", {}).keys().isdisjoint({"steps", "minutes", "epochs"})
    return None if has_own_length else blocks.get("recipe_minutes")
