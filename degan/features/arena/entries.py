"""The entries of a comparison, from command-line arguments: a file, a name, or `LABEL=name:setting=value,...`."""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import degan.settings
from degan.errors import UsageError
from degan.parsing import hook_names
from degan.settings import Experiment, algorithms, code_option
from degan.settings.loading import EXPERIMENTS
from degan.settings.schema.modes.cellular import Cellular
from degan.settings.schema.modes.gossip import Gossip
from degan.settings.schema.modes.one_shot import OneShot

TASKS = EXPERIMENTS / "arena"
ENTRY_PATTERN = re.compile(r"(?:(?P<label>[^:=]+)=)?(?P<name>[^:=]+)(?::(?P<settings>.+))?")
SETTING_SEPARATOR = re.compile(r",\s*(?=[\w.]+=)")


class Contestant(NamedTuple):
    """One algorithm with its settings.

    Attributes:
        code: as given to `--code`; None without a file.
        given: the keys within `mode` that the command line sets; they are not tuned.
    """

    label: str
    settings: Experiment
    code: str | None
    given: tuple[str, ...] = ()


def task_file(task: str) -> Path:
    """The experiment file of a task. Raises UsageError."""
    tasks = {path.stem: path for path in sorted(TASKS.glob("*.yaml"))}
    try:
        return tasks.get(task) or degan.settings.find_experiment(task)
    except UsageError:
        raise UsageError(f"--task {task}: expected an experiment file, or one of {', '.join(tasks)}") from None


def parse_entries(words: Sequence[str], task: Path, overrides: Sequence[str]) -> list[Contestant]:
    """Collect the algorithms in the files and the named algorithms; add all baselines if none is named.

    Args:
        overrides: as given to `--set`. An override within `mode` applies to each algorithm that has the setting.

    Raises:
        UsageError: a file, a name or a setting cannot be used.
    """
    files = [arg for arg in words if arg.endswith(".py")]
    file_by_name = _files_by_algorithm(files)
    named = []
    for arg in dict.fromkeys(arg for arg in words if arg not in files):
        if (parts := ENTRY_PATTERN.fullmatch(arg)) is None:
            raise UsageError(f"{arg!r}: expected a file.py, a name, or name:setting=value,setting=value")
        settings = SETTING_SEPARATOR.split(parts["settings"]) if parts["settings"] else []
        named.append((parts["label"] or arg, parts["name"], settings))

    mentioned = {algorithms.plain(name) for _, name, _ in named}
    custom_files = {algorithms.plain(name): file for name, file in file_by_name.items()}
    requested = [(name, name, list[str]()) for name in file_by_name if algorithms.plain(name) not in mentioned] + named
    # The networks, data, loss, metrics and optimiser of a file apply to the baselines too.
    shared_code = next((file for file in files if _has_networks_or_data(file) or _has_task(file)), None)
    entries = []
    for label, name, settings in requested:
        code = custom_files.get(algorithms.plain(name), shared_code)
        entries.append(_build_entry(label, task, name, overrides, settings, code))
    for name in (*algorithms.library_names(), "local") if mentioned <= custom_files.keys() else ():
        needs_gan = name != "local" and algorithms.library_settings(name).mixes_generators
        if needs_gan and entries[0].settings.classifier is not None:
            continue
        baseline = _build_entry(
            f"{name} (library)" if name in file_by_name else name, task, name, overrides, [], shared_code
        )
        if not baseline.settings.mode.is_own:
            entries.append(baseline)
    _check_entries(entries, overrides)
    return entries


def _files_by_algorithm(files: Sequence[str]) -> dict[str, str]:
    file_by_name: dict[str, str] = {}
    for file in files:
        names = code_option.algorithms_in(file)
        if not names and not _has_networks_or_data(file):
            raise UsageError(f"{file} has no algorithm; degan new --algorithm writes one to begin with")
        if _has_networks_or_data(file) and len(files) > 1:
            raise UsageError(f"{file} has networks or data, which all must share; put all algorithms into this file")
        for name in names:
            if file_by_name.setdefault(name, file) != file:
                raise UsageError(f"{file_by_name[name]} and {file} both have {name}; give one another name")
    return file_by_name


def _has_networks_or_data(file: str) -> bool:
    return bool(code_option.overrides(file))


def _has_task(file: str) -> bool:
    return any(name in hook_names.TASK for name in code_option.hooks_in(file))


def _mode_key(override: str) -> str | None:
    """The first key under `mode`, such as `graph` for `mode.graph.kind=ring`; None for a setting outside `mode`."""
    block, _, rest = override.partition("=")[0].strip().partition(".")
    return rest.partition(".")[0] if block == "mode" else None


def _build_entry(
    label: str, task: Path, name: str, overrides: Sequence[str], entry_settings: Sequence[str], code: str | None
) -> Contestant:
    """Build one entry; the settings in `entry_settings` take precedence over `overrides`."""
    mode = type(degan.settings.load(task, [f"mode.name={name}"], is_start=False, code=code).mode)
    if issubclass(mode, Cellular | OneShot):
        raise UsageError(f"{name} makes its result from a run's files, and is not simulated; use degan sweep")
    known = set(mode.__struct_fields__) - algorithms.never_inherited(mode)
    paper_defaults = algorithms.overridden_defaults(mode)
    # Such an algorithm is defined by its graph.
    known -= paper_defaults & {"graph"}
    applied = [override for override in overrides if _mode_key(override) in (None, *known)]
    applied += [f"mode.{setting}" for setting in entry_settings]
    given = tuple(one.partition("=")[0].strip().removeprefix("mode.") for one in applied if _mode_key(one))
    is_builtin = not mode.is_own and mode.__struct_config__.tag in algorithms.library_names()
    starts_as_baselines = is_builtin or (mode.is_own and task.parent == TASKS)
    if starts_as_baselines and issubclass(mode, Gossip) and "local_steps" not in paper_defaults:
        # The papers on graphs exchange after every step. A built-in task must not handicap the user's algorithm.
        applied.insert(0, "mode.local_steps=1")
    if (
        "fraction" in known - paper_defaults
        and "fraction" not in degan.settings.load(task, is_start=False).mode.__struct_fields__
    ):
        # All workers train in each round, as they do on a graph.
        applied.insert(0, "mode.fraction=1")
    return Contestant(label, degan.settings.load(task, [f"mode.name={name}", *applied], code=code), code, given)


def _check_entries(entries: Sequence[Contestant], overrides: Sequence[str]) -> None:
    modes = [type(entry.settings.mode) for entry in entries]
    known = {key for mode in modes for key in {*mode.__struct_fields__} - algorithms.never_inherited(mode)}
    for key in map(_mode_key, overrides):
        if key is not None and key not in known | {"graph"}:
            raise UsageError(
                f"mode.{key}: none of these algorithms has this setting; there are {', '.join(sorted(known))}"
            )
    if any(getattr(entry.settings.mode, "parts", 0) == "auto" for entry in entries):
        raise UsageError("mode.parts: auto measures a real network, which the arena lacks; give a number")
    for entry in entries:
        if entry.settings.mode.traits.streams:
            raise UsageError(
                f"{entry.label}: the arena does not simulate parts in transit during whole passes; use degan sweep, "
                "or diloco with local_time_s and weighting: work"
            )
    labels = [entry.label for entry in entries]
    for label in labels:
        if labels.count(label) > 1:
            raise UsageError(f"two algorithms are called {label}; give each its own label")
