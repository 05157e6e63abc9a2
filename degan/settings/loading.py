"""Loads an `Experiment` from a YAML file and `--set` overrides, and dumps it again. Every error names its key."""

import contextlib
import functools
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Any

import msgspec

from degan.errors import SEE_UPGRADING, SettingsError, UsageError
from degan.migrations import removed_names, setting_names
from degan.migrations import settings as stored_settings
from degan.settings import (
    across_sites,
    algorithms,
    budget,
    classifier_defaults,
    code_option,
    extending,
    newcomers,
    pretrained_defaults,
    private_defaults,
    recipes,
    redis_urls,
    relative_paths,
    script,
    seats,
    secure_sum,
    yaml_text,
)
from degan.settings.dotted import MISSING, value_of, with_values
from degan.settings.forks import fork_name
from degan.settings.schema.base import AgreedIfSet, Private
from degan.settings.schema.bus import STREAM_LEASE_S, Bus
from degan.settings.schema.data import SITE_DATASETS, Data, Own
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import Optimiser
from degan.settings.schema.modes.one_shot import AtTheEnd
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.settings.schema.modes.streaming_diloco import StreamingDiLoCo
from degan.settings.schema.project import Project
from degan.settings.schema.script import Script
from degan.settings.validation import as_tagged_union, field_types, format_value, marked_settings, to_struct
from degan.settings.yaml_text import parse
from degan.utils import text_files

log = logging.getLogger(__name__)

# The name of the experiment file inside a folder, such as a run folder.
FILE = "experiment.yaml"
EXPERIMENTS = Path(__file__).parents[2] / "config" / "experiments"


NO_ALGORITHMS: algorithms.CustomSettings = MappingProxyType({})

# UTF-16 takes twice the bytes; `parse` checks the decoded length.
MAX_FILE_BYTES = 2 * yaml_text.MAX_BYTES

_PRIVATE_DEFAULTS = marked_settings(Private)
PRIVATE = tuple(_PRIVATE_DEFAULTS)
# `agreed` omits these settings at these values.
ONLY_WHEN_SET = marked_settings(AgreedIfSet)
# The private settings whose defaults depend on other settings, so that omitting one could change it; and the format.
ALWAYS_SENT = ("settings_format", "connect_timeout_s", "bus.on_isolation", "run.log_every", "run.baseline")
PLAN_SETTINGS = ("recipe_exchange", "recipe_frechet", "recipe_minutes", "recipe_steps")
RECIPE_SETTINGS = ("recipe", *PLAN_SETTINGS, "fitted")

# Settings that only classifiers, or only GANs, read. Workers that train the other kind need not agree on them.
CLASSIFIER_SETTINGS = ("classifier", "optimiser.lr")
GAN_RATES = ("optimiser.generator_lr", "optimiser.discriminator_lr", "optimiser.ema_decay")
GAN_SETTINGS = ("model", "loss", "discriminator_steps", "regularisation", "conditional", *GAN_RATES)


def current_experiments() -> list[str]:
    """The sorted names of the built-in experiments."""
    names = {path.relative_to(EXPERIMENTS).with_suffix("").as_posix() for path in EXPERIMENTS.rglob("*.yaml")}
    return sorted(names)


def find_experiment(name: str | Path) -> Path:
    """The file `name`, or the built-in experiment of that name.

    Raises:
        UsageError: there is neither; the message lists the built-in experiments.
    """
    path = Path(name)
    try:
        if path.is_file():
            return path
        if path.is_dir() and (path / FILE).is_file():
            return path / FILE
    except (OSError, ValueError) as error:
        raise UsageError(f"cannot read {path}: {getattr(error, 'strerror', None) or error}") from None
    wanted = path.as_posix().removeprefix("config/experiments/").removesuffix(".yaml")
    current = current_experiments()
    if wanted in current:
        return EXPERIMENTS / f"{wanted}.yaml"
    # The experiments of a subfolder are listed only if the name is in that subfolder.
    folder = wanted.rpartition("/")[0]
    in_folder = [one for one in current if one.rpartition("/")[0] == folder]
    known = ", ".join(in_folder or [one for one in current if "/" not in one])
    what = f" (a folder without {FILE})" if path.is_dir() else ""
    if wanted in removed_names.EXPERIMENTS:
        what += f", and the built-in experiment of that name is gone ({SEE_UPGRADING})"
    raise UsageError(f"no experiment file {path}{what}; built-in experiments: {known}")


def load(
    path: str | Path | None,
    overrides: Sequence[str] = (),
    is_start: bool = True,
    code: str | None = None,
    resumed: Callable[[str], Path] | None = None,
) -> Experiment:
    """Read an experiment file, apply `a.b=c` overrides and check everything.

    Args:
        path: a file, a run folder, or the name of a built-in experiment; None for a script
            without a file.
        overrides: as given to `--set`; values are YAML. A new `name` (or `kind`) drops the keys of its
            block that the new kind does not have, so `mode.name=local` works on any experiment. The name of an
            algorithm also drops the keys whose defaults it overrides.
        is_start: whether a run may begin with these settings; False for a stored run, which is only read, and
            whose data keeps the train/test split that it was trained with.
        code: as given to `--code`; the settings that this file changes come before the overrides.
        resumed: gives the folder of the run to resume from the experiment's name; None for a new run.

    Raises:
        SettingsError: an unknown key, a wrong type or range; the message names the path of the key.
        UsageError: the file is missing or cannot be read.
    """
    file = None if path is None else find_experiment(path)
    experiment = _load_file(file, overrides, is_start, code, resumed)
    if is_start:
        _warn_of_ignored_options(experiment, overrides)
    return experiment


def read_blocks(file: Path, is_start: bool = True) -> dict[str, Any]:
    """What a file sets, without defaults, and with paths for the working directory. Raises UsageError."""
    data = parse(text_files.read(file, str(file), MAX_FILE_BYTES), str(file))
    if not isinstance(data, dict):
        found = "nothing" if data is None else format_value(data)
        raise SettingsError(f"{file}: expected a block of settings, which begins with name: NAME, found {found}")
    if not is_start or (file.name == FILE and any(file.parent.glob("w[0-9]*"))):
        data = setting_names.migrate_blocks(data, is_resumed=is_start)
    setting_names.refuse_old_names(data)
    blocks = relative_paths.with_secret_in(file.parent, stored_settings.migrate(data, is_start))
    return relative_paths.rebased(blocks, file.parent, is_start) if file.name == FILE else blocks


def _load_file(
    path: Path | None,
    overrides: Sequence[str],
    is_start: bool,
    code: str | None,
    resumed: Callable[[str], Path] | None = None,
) -> Experiment:
    file = path or Path()
    data = {} if path is None else read_blocks(path, is_start)
    if is_start and overrides:
        data = unfitted(data)
    if code and code_option.is_script(code):
        data = script.with_initial_defaults(data, code_option.parse_option(code)[0])
    custom = code_option.algorithms_in(code) if code else algorithms.from_stored_mode(data.get("mode"))
    data = _with_canonical_mode(data, custom)
    if code and is_start and not any(item.partition("=")[0].strip() in ("mode", "mode.name") for item in overrides):
        overrides = [*code_option.algorithm_override(code, custom, _mode_name(data)), *overrides]
    if "data.name=own" in code_option.overrides(code) and isinstance(block := data.get("data"), dict):
        # The user's `dataset` function replaces a built-in dataset, and must not inherit its `data.root`.
        data["data"] = {
            key: value for key, value in block.items() if key != "root" or block.get("name", "own") in SITE_DATASETS
        }
    replaces_gan = not data.get("classifier") and {*code_option.RESET_GAN_OVERRIDES} <= {*code_option.overrides(code)}
    if replaces_gan and not code_option.is_script(code):
        data = classifier_defaults.without_gan_betas(data)
    if replaces_gan and isinstance(block := data.get("mode"), dict) and block.get("updates") == "alternating":
        # One network cannot alternate.
        data["mode"] = block | {"updates": "simultaneous"}
    if (
        data.get("recipe")
        and "model=null" in code_option.overrides(code)
        and isinstance(block := data.get("run"), dict)
    ):
        # A recipe's metrics are for a GAN's samples.
        data["run"] = block | {"metrics": []}
    assignments = [_parse_override(item) for item in [*code_option.overrides(code), *overrides]]
    overridden = {key for keys, value in assignments for key in _flatten(value, ".".join(keys))}
    had_recipe = bool(data.get("recipe"))
    for keys, value in sorted(assignments, key=_override_order):
        _apply_override(data, keys, value, custom)
    if had_recipe and not data.get("recipe"):
        # Without its recipe, a file keeps only the planned length.
        data = recipes.with_length(data, functools.partial(build, own=custom))
        data = with_values(data, {key: MISSING for key in PLAN_SETTINGS if key not in overridden})
    if code_option.is_script(code):
        script.complete(data, algorithms.settings_of(_mode_name(data), custom), overridden)
    experiment = build(resuming(data, resumed, custom), is_start, custom)
    if is_start:
        script.check(experiment)
        experiment = script.with_clock_of(experiment, experiment)
    is_stored = not is_start and file.name == FILE and any(file.parent.glob("w[0-9]*"))
    return experiment.of_run(file.parent) if is_stored else experiment


def _warn_of_ignored_options(experiment: Experiment, overrides: Sequence[str]) -> None:
    """Name the options for gradients in an exchange of weights."""
    mode = experiment.mode
    if type(mode) is not PartialExchange or mode.exchange == "gradients" or experiment.max_workers == 1:
        return

    overridden = {item.partition("=")[0].strip() for item in overrides}
    ignored: dict[str, str] = {}
    if mode.reduce == "sum":
        ignored["mode.reduce"] = mode.reduce
    if mode.own != "immediate" and "mode.own" not in (experiment.fitted or ()):
        ignored["mode.own"] = mode.own
    elif experiment.recipe and "mode.own" in overridden and "mode.exchange" not in overridden:
        # Every stored run lists the default. An override with it expects gradients.
        ignored["mode.own"] = mode.own

    for key, value in ignored.items():
        # Whoever overrides the exchange of a file for gradients expects its other options to lapse.
        if key in overridden or "mode.exchange" not in overridden:
            fix = "remove it, or set mode.exchange: gradients"
            log.warning("warning: %s: %s has no effect in an exchange of weights; %s", key, value, fix)


def unfitted(data: dict[str, Any]) -> dict[str, Any]:
    """The values of `dump` without those that `recipe` has fitted, so that `build` fits them again."""
    if not data.get("recipe") or data.get("fitted") is None:
        return data
    from degan.settings import fitting

    return fitting.unfitted(data, build)


def resuming(
    data: dict[str, Any], resumed: Callable[[str], Path] | None, own: algorithms.CustomSettings
) -> dict[str, Any]:
    """An experiment file's blocks, with the resumed run's fitted values, length, lease, betas, name and ancestor."""
    data = _with_canonical_mode(data, own)
    is_extended = False
    stored_blocks: dict[str, Any] = {}
    if resumed and isinstance(name := data.get("name"), str):
        with contextlib.suppress(UsageError):
            stored_blocks = read_blocks(resumed(name) / FILE, is_start=False)
            is_extended = bool(value_of(stored_blocks, extending.EXTENDED_FROM, None))
            has_trained = any(resumed(name).glob("w[0-9]*/checkpoints/[0-9]*"))
            if has_trained and stored_blocks.get("init_from") and not data.get("init_from"):
                data = data | {"init_from": stored_blocks["init_from"]}
            if retired := stored_blocks.get("retired_settings"):
                data = data | {"retired_settings": retired}
            stored_name = str(stored_blocks.get("name"))
            if stored_name == fork_name(name, stored_name) and resumed(stored_name) == resumed(name):
                data = data | {"name": stored_name}
    data = classifier_defaults.with_betas(data, stored_blocks)
    needs_fit = data.get("recipe") and data.get("fitted") is None
    is_stream = _mode_name(data) == StreamingDiLoCo.__struct_config__.tag
    needs_stored = data.get("recipe") or is_stream or is_extended
    if not (resumed and needs_stored and (file := resumed(str(data.get("name"))) / FILE).is_file()):
        return data
    from degan.settings import fitting

    stored = load(file, is_start=False)
    if is_stream and isinstance(bus := data.get("bus", {}), dict):
        data = data | {"bus": {"lease_s": stored.bus.lease_s} | bus}
    build_own = functools.partial(build, own=own)
    data, stored = extending.follow_edit(data, stored, file, build_own)
    if needs_fit:
        data, plan = extending.follow_plan(data, stored, build_own)
        data = fitting.as_stored(data, stored, build_own) | plan
    return extending.keep_extension(data, stored, build_own)


def _parse_override(item: str) -> tuple[list[str], Any]:
    """Parse one `--set` into its key path and value. Raises SettingsError."""
    key, equals, value = item.partition("=")
    if not equals or not key.strip():
        # The item may be a URL with a password.
        raise SettingsError("--set ...: expected a.b=value")
    return key.strip().split("."), parse(value, f"--set {key}")


def _override_order(override: tuple[list[str], Any]) -> tuple[bool, int]:
    """Sort key: tags and whole blocks first, outer before inner, because they decide which other keys exist."""
    keys, value = override
    decides = keys[-1] in ("name", "kind") or isinstance(value, dict)
    return not decides, len(keys) if decides else 0


def build(data: dict[str, Any], is_start: bool = True, own: algorithms.CustomSettings = NO_ALGORITHMS) -> Experiment:
    """Build an `Experiment` from plain values; see `load`.

    Args:
        own: the settings of custom algorithms, by name.

    Raises:
        SettingsError: as `load`.
    """
    if not is_start:
        data = setting_names.migrate_blocks(data)
    setting_names.refuse_old_names(data)
    own = own or algorithms.from_stored_mode(data.get("mode"))
    data = _with_canonical_mode(stored_settings.migrate(data, is_start), own)
    if data.get("recipe") and data.get("fitted") is None:
        # Imported only here, so that other workers start sooner.
        from degan.settings import fitting

        data = fitting.fit(data, functools.partial(build, own=own), is_start)
    data = budget.with_defaults(data)
    data = private_defaults.with_defaults(pretrained_defaults.with_defaults(data))
    data |= {"peers": seats.expand_relay(data["peers"])} if "peers" in data else {}
    experiment = Experiment(**msgspec.structs.asdict(to_struct(data, algorithms.experiment(_mode_name(data), own))))
    if experiment.data.site_roots and "baseline" not in data.get("run", {}):
        # Several sites on one machine simulate a study, and the verdict is the result of interest.
        experiment = msgspec.structs.replace(experiment, run=msgspec.structs.replace(experiment.run, baseline=True))
    if isinstance(experiment.peers, list):
        peers = [redis_urls.normalise_url(url, f"peers[{index}]") for index, url in enumerate(experiment.peers)]
        experiment = msgspec.structs.replace(experiment, peers=peers)
    experiment = across_sites.with_defaults(experiment)
    if is_start:
        budget.check(experiment)
        across_sites.check(experiment)
        newcomers.check(experiment)
        experiment = newcomers.with_defaults(experiment)
        if "lease_s" not in data.get("bus", {}):
            bus = msgspec.structs.replace(experiment.bus, lease_s=default_lease_s(experiment))
            experiment = msgspec.structs.replace(experiment, bus=bus)
        experiment = secure_sum.with_defaults(experiment, data)
        secure_sum.check(experiment)
        script.check_algorithm(experiment)
        private_defaults.check(experiment)
        experiment.check()
    else:
        experiment.check_networks()
    return experiment


def default_lease_s(experiment: Experiment) -> float:
    mode = experiment.mode
    may_have_clock = isinstance(mode, StreamingDiLoCo) and (mode.local_time_s or experiment.is_script)
    return STREAM_LEASE_S if may_have_clock and not experiment.seats else Bus().lease_s


def dump(experiment: Experiment) -> str:
    """The resolved settings as YAML; `load` of that file gives the same `Experiment`."""
    absent = "model" if experiment.model is None else "classifier"
    data = {key: value for key, value in _to_dict(experiment).items() if key != absent}
    if experiment.recipe is None:
        data = {key: value for key, value in data.items() if key not in RECIPE_SETTINGS}
    if not experiment.retired_settings:
        del data["retired_settings"]
    if experiment.run.extended_from is None:
        del data["run"]["extended_from"]
    if experiment.security.secret is None:
        del data["security"]["secret"]
    if experiment.script == Script():
        del data["script"]
    elif not experiment.script.defaulted:
        del data["script"]["defaulted"]
    if experiment.project == Project():
        del data["project"]
    if experiment.is_script:
        # A script trains by itself, so these blocks have no effect.
        data = {
            key: value for key, value in data.items() if key not in (*GAN_SETTINGS, "optimiser", "class_statistics")
        }
    return yaml_text.dump(data)


def dump_for_sites(experiment: Experiment) -> dict[str, Any]:
    """The values of `dump`, without `AgreedIfSet` and `Private` settings at their defaults.

    Every new setting has one of these markers, so a site that does not know it meets it only if it has been set.
    """
    values: dict[str, Any] = yaml_text.parse(dump(experiment))
    for key, default in (_added_defaults(type(experiment.mode)) | _PRIVATE_DEFAULTS).items():
        *path, last = key.split(".")
        block = functools.reduce(lambda outer, name: outer.get(name) or {}, path, values)
        if last in block and block[last] == default and key not in ALWAYS_SENT:
            del block[last]
    return {key: value for key, value in values.items() if value != {}}


@functools.cache
def _added_defaults(mode: type) -> dict[str, Any]:
    # Modes may have different defaults for one name.
    defaults = {key: default for key, default in ONLY_WHEN_SET.items() if not key.startswith("mode.")}
    return defaults | marked_settings(AgreedIfSet, mode, "mode.")


def changed(experiment: Experiment, **values: Any) -> Experiment:
    """Return a copy with whole blocks or top-level settings, such as `peers`, replaced. Raises like `build`."""
    settings_dict = yaml_text.parse(dump(experiment), "the settings")
    peers = seats.expand_relay(values.get("peers", experiment.peers))
    if (len(peers) if isinstance(peers, list) else peers) != experiment.places:
        settings_dict = unfitted(settings_dict)
    settings_dict |= values
    if experiment.run.test_sites and "#" not in str(seats.expand_relay(settings_dict["peers"])):
        # The new peers have no names.
        settings_dict["run"] = settings_dict["run"] | {"test_sites": experiment.test_workers}
    return build(settings_dict, own=_custom_mode_of(experiment))


def with_settings(experiment: Experiment, values: Mapping[str, Any]) -> Experiment:
    """Return a copy with these settings, by dotted name; `MISSING` stands for the default. Raises like `build`."""
    blocks = with_values(yaml_text.parse(dump(experiment), "the settings"), values)
    return build(blocks, own=_custom_mode_of(experiment))


def _custom_mode_of(experiment: Experiment) -> algorithms.CustomSettings:
    mode = experiment.mode
    return {str(mode.__struct_config__.tag): type(mode)} if mode.is_own else {}


def for_sites(experiment: Experiment) -> Experiment:
    """Return a copy to send to the sites, without the settings that describe the organiser's local files."""
    # Each site sets its own privacy budget.
    experiment = msgspec.structs.replace(experiment, privacy=msgspec.structs.replace(experiment.privacy, budget=None))
    experiment = msgspec.structs.replace(experiment, data=msgspec.structs.replace(experiment.data, earlier_runs=()))
    experiment = msgspec.structs.replace(experiment, script=msgspec.structs.replace(experiment.script, defaulted=()))
    # The sites get the fitted values themselves.
    no_recipe = {key: _PRIVATE_DEFAULTS[key] for key in RECIPE_SETTINGS}
    experiment = msgspec.structs.replace(experiment, project=Project(), **no_recipe)
    if not isinstance(experiment.data.split, Own):
        return experiment
    data = msgspec.structs.replace(experiment.data, masks=None, part_folders=None, file_column=None, part_column=None)
    data = msgspec.structs.replace(data, archives=None, zip_encoding=None, skip_unreadable=False)
    return msgspec.structs.replace(experiment, data=data)


def agreed(experiment: Experiment) -> dict[str, Any]:
    """The settings on which all workers must agree, by dotted key: `{"mode.slack": 2, ...}`."""
    flat = _flatten(_to_dict(experiment))
    unused = set(CLASSIFIER_SETTINGS if experiment.classifier is None else GAN_SETTINGS)
    if experiment.is_paired:
        unused = {"model", "optimiser.ema_decay"}
    elif isinstance(experiment.mode, AtTheEnd) and experiment.mode.has_generators:
        # Each worker trains a GAN beside its classifier. Like `AgreedIfSet` settings, its rates count only when set.
        defaults = _flatten(msgspec.to_builtins(Optimiser()), "optimiser")
        unused -= {key for key in GAN_RATES if flat[key] != defaults[key]}

    omitted = unused.union(PRIVATE)
    shared = {key: value for key, value in flat.items() if omitted.isdisjoint((key, key.partition(".")[0]))}
    unset = _added_defaults(type(experiment.mode))
    shared = {key: value for key, value in shared.items() if (key, value) not in unset.items()}
    shared["peers (how many)"] = experiment.workers
    return shared


def between_workers(experiment: Experiment) -> dict[str, Any]:
    """The settings that workers compare on connecting: `agreed`, without the batch size if each site chooses it."""
    shared = agreed(experiment)
    if experiment.has_own_batch_size:
        del shared["data.batch_size"]
    return shared


def _to_dict(experiment: Experiment) -> dict[str, Any]:
    """The settings as plain values, without what `Experiment.of_run` adds."""
    settings_dict: dict[str, Any] = msgspec.to_builtins(experiment)
    data = {key: settings_dict["data"][key] for key in Data.__struct_fields__}
    return settings_dict | {"data": data | {"root": experiment.data.site_roots or experiment.data.root}}


def _flatten(data: Any, path: str = "") -> dict[str, Any]:
    if not isinstance(data, dict) or path in PRIVATE:
        return {path: list(data) if isinstance(data, tuple) else data}
    flat = {}
    for key, value in data.items():
        flat.update(_flatten(value, f"{path}.{key}" if path else key))
    return flat


def _mode_name(data: dict[str, Any]) -> Any:
    """The name of the mode in an experiment file's blocks; partial exchange by default."""
    mode = data.get("mode", {"name": "partial_exchange"})
    return mode.get("name") if isinstance(mode, dict) else None


def _with_canonical_mode(data: dict[str, Any], own: algorithms.CustomSettings) -> dict[str, Any]:
    """An experiment file's blocks, with the canonical name of the mode, and a paper's values where it gives none."""
    mode = data.get("mode")
    if not isinstance(mode, dict) or "name" not in mode:
        return data
    values = algorithms.mode_values(mode["name"], own)
    return {**data, "mode": values | mode | {"name": values["name"]}}


def _apply_override(data: dict[str, Any], keys: list[str], value: Any, own: algorithms.CustomSettings) -> None:
    is_mode = keys == ["mode", "name"]
    implied = algorithms.mode_values(value, own) if is_mode else {}
    value = implied.get("name", value)
    if keys == ["mode"]:
        value = _with_canonical_mode({"mode": value}, own)["mode"]
    # A top-level override does not look up the mode, so that it can replace the block of an unknown mode.
    kind: Any = Experiment if len(keys) == 1 else algorithms.experiment(value if is_mode else _mode_name(data), own)
    block: dict[str, Any] = data
    for depth, key in enumerate(keys[:-1]):
        union = as_tagged_union(kind)
        chosen = union[1].get(str(block.get(union[0])), kind) if union else kind
        inner = block.setdefault(key, algorithms.default_block(chosen, key) if block is data.get("mode") else {})
        if not isinstance(inner, dict):
            raise SettingsError(f"{'.'.join(keys)}: {'.'.join(keys[: depth + 1])} is a plain value, not a block")
        kind = field_types(chosen).get(key)
        block = inner
    last = keys[-1]
    union = as_tagged_union(kind)
    if union and last == union[0] and isinstance(value, str) and value in union[1]:
        chosen = union[1][value]
        allowed = set(field_types(chosen))
        if is_mode and block.get(last) != value:
            # Some defaults define the algorithm, such as the graph of Epidemic Learning.
            allowed -= algorithms.overridden_defaults(chosen) | algorithms.never_inherited(chosen)
        before = algorithms.settings_of(block.get(last), own) if is_mode else union[1].get(str(block.get(last)))
        if before is not None and block[last] != value:
            allowed -= set(_invalid_defaults(block, before, chosen))
        for key in [key for key in block if key not in allowed]:
            del block[key]
    block.update(implied, **{last: value})


def _invalid_defaults(block: dict[str, Any], before: type[msgspec.Struct], chosen: Any) -> Iterator[str]:
    """The keys whose value is the old kind's default, and invalid for the new kind. A stored run has all defaults."""
    types = field_types(chosen)
    for field in msgspec.structs.fields(before):
        if field.name in types and field.name in block and block[field.name] == field.default:
            try:
                msgspec.convert(field.default, types[field.name])
            except msgspec.ValidationError:
                yield field.name
