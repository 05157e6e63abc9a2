"""The settings of an algorithm, parsed from the source of its class without running it or loading torch.

    class DiLoCo(OnRounds):
        outer_lr: Rate = 0.7          a new setting: mode: {name: di_lo_co, outer_lr: 0.7}
        local_steps = 100             overrides the default of a setting inherited from OnRounds

| derives from | has the settings of |
| --- | --- |
| `Algorithm` | `local` |
| `OnAll` | `partial_exchange` |
| `OnGraph` | `gossip` |
| `OnRounds` | `federated` |
| `OnEnd` | `one_shot`, without the student settings |
| a class of `degan/modes` | that mode |
| another algorithm | that algorithm |

An algorithm of `degan/library` is named after its file, and a custom one after its class: `MyAlgorithm` is
`my_algorithm`.

Invariants:

* The settings of an algorithm are a struct that derives from the struct of its base class, so the same code checks
  both.
* The settings of a custom algorithm can be read again without its file, because `derives_from` names the base.
"""

import functools
import operator
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Literal, get_args

import msgspec

from degan.errors import SettingsError, UsageError
from degan.parsing import algorithm_checks, syntax_trees
from degan.parsing.syntax_trees import BASE_CLASSES_FILE, ClassSource
from degan.settings.algorithm_fields import added_settings, declarations_of, fields_of
from degan.settings.papers import PAPERS
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes import Mode
from degan.settings.schema.modes.base import ModeSettings
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.gossip import Gossip
from degan.settings.schema.modes.local import Local
from degan.settings.schema.modes.one_shot import AtTheEnd
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.settings.validation import choices_hint, field_types

LIBRARY_DIR = syntax_trees.HOME / "degan" / "library"
MODES_DIR = syntax_trees.HOME / "degan" / "modes"
# The settings struct for each base class of `degan.algorithms`, and for each built-in mode.
SETTINGS_BY_BASE_CLASS: dict[str, type[ModeSettings]] = {
    "Algorithm": Local,
    "OnAll": PartialExchange,
    "OnGraph": Gossip,
    "OnRounds": Federated,
    "OnEnd": AtTheEnd,
}
SETTINGS_BY_MODE: dict[str, type[ModeSettings]] = {struct.__name__: struct for struct in get_args(Mode)}
BY_TAG = {str(struct.__struct_config__.tag): struct for struct in SETTINGS_BY_MODE.values()}
# The base structs of custom algorithms.
BASES = {
    str(struct.__struct_config__.tag): struct
    for struct in (*SETTINGS_BY_MODE.values(), *SETTINGS_BY_BASE_CLASS.values())
}
DERIVES_FROM = "derives_from"
# Modes added after the release; an existing custom algorithm may have such a name, and then shadows the mode.
ADDED_MODES = {"streaming_diloco"}

# The settings structs of custom algorithms, keyed by `mode.name`.
CustomSettings = Mapping[str, type[ModeSettings]]


def tag_of(name: str) -> str:
    """The name of a custom class in the settings: `MyAlgorithm` is `my_algorithm`, and `DPSGD` is `dpsgd`."""
    return re.sub(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", "_", name).lower()


def plain(name: str) -> str:
    """Lower-case a name and remove its underscores, so that all its spellings compare equal."""
    return name.replace("_", "").lower()


def settings_in_file(file: str | Path) -> dict[str, type[ModeSettings]]:
    """The settings of the algorithms at the top level of a user's file, keyed by `mode.name`.

    Raises:
        UsageError: the file is not valid Python, or an algorithm has an invalid setting; the message names the line.
    """
    path = Path(file)
    sources = {
        name: source
        for name in syntax_trees.names(path)
        if (source := syntax_trees.find(path, name)) and not source.is_built_in
    }
    bases = {base for source in sources.values() for base in source.bases()}
    settings: dict[str, type[ModeSettings]] = {}
    for name, source in sources.items():
        # A class that is imported only as a base class is not a candidate for training.
        struct = _checked_settings(source, name, settings) if source.file == path or source not in bases else None
        if struct is not None:
            settings[tag_of(name)] = struct
        elif source not in bases:
            algorithm_checks.check_base(source)
    return settings


def class_settings(cls: type) -> CustomSettings:
    """Like `settings_in_file`, but for a loaded class, which may be defined in a function or a notebook cell."""
    if not isinstance(cls, type):
        raise UsageError(f"algorithm: expected a class of your own, not an object of {type(cls).__name__}")
    package, _, tag = cls.__module__.rpartition(".")
    if package in ("degan.modes", "degan.library"):
        return {tag: BY_TAG.get(tag) or library_settings(tag)}
    source = syntax_trees.source_of(cls)
    if source is None:
        # A notebook records the source cell of a method, but not that of a class.
        raise UsageError(
            f"algorithm: the source of {cls.__name__} cannot be found; add a method to it, or define it in a file"
        )
    struct = _checked_settings(source, cls.__name__, ())
    if struct is None:
        raise source.error_at(source.node, "must derive from a class of degan.algorithms, such as OnRounds")
    return {tag_of(cls.__name__): struct}


def _checked_settings(source: ClassSource, name: str, others: Iterable[str]) -> type[ModeSettings] | None:
    """Run the static checks on a class and return its settings struct; None if it is not an algorithm."""
    struct = _build_settings(source, name, tag_of(name), is_own=True)
    if struct is not None:
        _check_name(source, name, others)
        added = added_settings(struct)
        algorithm_checks.check(source, field_types(struct).keys() - added, field_types(struct.__base__).keys() - added)
    return struct


def _check_name(source: ClassSource, name: str, others: Iterable[str]) -> None:
    """Refuse a class with the name of a mode or of another algorithm of its file. Raises UsageError."""
    if taken := {plain(tag): tag for tag in (*(BY_TAG.keys() - ADDED_MODES), *others)}.get(plain(name)):
        raise source.error_at(source.node, f"the name {taken} is taken; choose another one")
    algorithm_checks.check_defined_once(source)


def library_names() -> list[str]:
    return sorted(file.stem for file in LIBRARY_DIR.glob(f"[!_]*{syntax_trees.SUFFIX}"))


@functools.cache
def library_settings(tag: str) -> type[ModeSettings]:
    file = LIBRARY_DIR / f"{tag}{syntax_trees.SUFFIX}"
    name = next(name for name in syntax_trees.names(file) if plain(name) == plain(tag))
    source = syntax_trees.find(file, name)
    struct = _build_settings(source, name, tag) if source else None
    assert struct is not None, f"{file} has an algorithm with the name of the file"
    return struct


def from_stored_mode(mode: Any) -> CustomSettings:
    """The settings of a custom algorithm, from a stored `mode` block. Without the source, any value is accepted."""
    base = BASES.get(str(mode.get(DERIVES_FROM))) if isinstance(mode, dict) else None
    if base is None:
        return {}
    tag = str(mode.get("name"))
    # Skip the base's attributes: they are inherited settings, or names that a setting must not shadow.
    fields = [(key, Any) for key in mode if str(key).isidentifier() and not hasattr(base, key) and key != "name"]
    return {tag: _define_struct(tag, tag, fields, base, is_own=True)}


def canonical_name(name: Any, own: CustomSettings) -> Any:
    """The canonical name of a mode or an algorithm, for `DiLoCo`, `diloco` and `di_lo_co` alike."""
    tags = {plain(tag): tag for tag in (*library_names(), *BY_TAG, *own)}
    return tags.get(plain(name), name) if isinstance(name, str) else name


def mode_values(name: Any, own: CustomSettings) -> dict[str, Any]:
    """The settings for which a `mode.name` stands: its canonical name, or a paper's mode and values."""
    name = canonical_name(name, own)
    is_free = isinstance(name, str) and name not in own
    return dict(PAPERS.get(plain(name).replace("-", ""), {"name": name})) if is_free else {"name": name}


def experiment(name: Any, own: CustomSettings) -> type[Experiment]:
    """The type of an experiment whose `mode` has this name.

    Args:
        own: the custom algorithms. They shadow library algorithms of the same name.

    Raises:
        SettingsError: there is no such mode and no such algorithm.
    """
    if not isinstance(name, str) or name in BY_TAG.keys() - own.keys():
        return Experiment
    known = [*BY_TAG, *library_names(), *own]
    if name not in known:
        hint = "" if own else " (an algorithm of your own needs --code FILE)"
        raise SettingsError(f"mode.name: unknown mode {name!r}{hint}{choices_hint(name, [*known, *PAPERS])}")
    kind = functools.reduce(operator.or_, (BY_TAG | {name: own.get(name) or library_settings(name)}).values())
    options: Any = {"bases": (Experiment,), "module": __name__, "frozen": True, "kw_only": True}
    return msgspec.defstruct("Experiment", [("mode", kind, PartialExchange())], **options)  # type: ignore[return-value]


def settings_of(name: Any, own: CustomSettings) -> type[ModeSettings] | None:
    """The settings of the mode or the algorithm of this name; None if the name is unknown."""
    name = str(name)
    return own.get(name) or BY_TAG.get(name) or (library_settings(name) if name in library_names() else None)


def overridden_defaults(struct: type) -> set[str]:
    """The settings whose default an algorithm, or one of its base algorithms, overrides."""
    overridden: set[str] = set()
    for cls in struct.__mro__:
        if cls.__base__ is not None and issubclass(cls.__base__, ModeSettings):
            overridden.update(name for name in cls.__base__.__struct_fields__ if name in cls.__annotations__)
    return overridden


def never_inherited(struct: Any) -> set[str]:
    """The settings that a mode does not take over from another one, as it had none of that name when released."""
    return added_settings(struct) & {"local_time_s"}


def default_block(struct: Any, name: str) -> dict[str, Any]:
    """An algorithm's overriding default for a block of settings, as plain values; empty without one."""
    # For an unknown mode this is the union of all modes, not a struct.
    if not isinstance(struct, type) or name not in overridden_defaults(struct):
        return {}
    (default,) = [field.default for field in msgspec.structs.fields(struct) if field.name == name]
    return dict(msgspec.to_builtins(default)) if isinstance(default, msgspec.Struct) else {}


# --- source of a class ------------------------------------------------------------------------------


def _build_settings(source: ClassSource, name: str, tag: str, is_own: bool = False) -> type[ModeSettings] | None:
    """Build a class's settings struct from its inherited and declared settings; None if it is not an algorithm."""
    if source.file == BASE_CLASSES_FILE:
        return SETTINGS_BY_BASE_CLASS.get(name)
    if source.file.parent == MODES_DIR and name in SETTINGS_BY_MODE:
        return SETTINGS_BY_MODE[name]
    bases = (_build_settings(each, each.node.name, tag_of(each.node.name), is_own) for each in source.bases() if each)
    parent = next(filter(None, bases), None)
    if parent is None:
        return None
    fields: list[Any] = list(fields_of(source, parent))
    if is_own and parent in BASES.values():
        base_tag = str(parent.__struct_config__.tag)
        fields.append((DERIVES_FROM, Literal[base_tag], base_tag))
    return _define_struct(name, tag, fields, parent, is_own, **declarations_of(source))


def _define_struct(
    name: str, tag: str, fields: list[Any], base: type[ModeSettings], is_own: bool, **declared: Any
) -> type[ModeSettings]:
    namespace = {"is_own": is_own, **declared}
    options: Any = {"module": __name__, "namespace": namespace, "tag": tag, "frozen": True, "kw_only": True}
    return msgspec.defstruct(name, fields, bases=(base,), **options)  # type: ignore[return-value]
