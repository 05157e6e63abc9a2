"""The settings that the source of an algorithm's class declares, with their types and defaults.

beta: Fraction = 0.9          a setting; without a default it must be given
local_steps = 100             overrides the default of an inherited setting
"""

import copy
from collections.abc import Iterator
from typing import Any, Literal

import msgspec

from degan.errors import SettingsError, UsageError
from degan.parsing.class_body import Assignment, assignments_of, attributes_used
from degan.parsing.syntax_trees import ClassSource
from degan.settings.schema import base
from degan.settings.schema.modes.base import ModeSettings
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.settings.validation import field_types, marked_settings, to_struct

# The types that a custom setting may have.
RANGES = ("Fraction", "Natural", "Positive", "Rate", "Seconds", "Weight")
TYPES: dict[str, Any] = {name: getattr(base, name) for name in RANGES}
TYPES |= {"int": int, "float": float, "bool": bool, "str": str, "list": list, "tuple": tuple}

# What an `OnAll` algorithm exchanges, by the method that it calls.
EXCHANGE_BY_METHOD = {"combine": "gradients", "agree": "parameters"}
# Attributes added to `Algorithm` after its release; existing algorithms may have settings with these names.
ADDED_ATTRIBUTES = {"layers", "samples", "lr", "in_degree", "out_degree"}
# Settings added to a mode after its release, for the runtime alone; existing algorithms may use these names otherwise.
ADDED_SETTINGS = {"route", "local_time_s"}
# Class attributes that are not settings, even if they are annotated.
DECLARATIONS = "search_space", "keep_local", "mixes_generators"


def fields_of(one: ClassSource, parent: type[ModeSettings]) -> Iterator[tuple[str, Any] | tuple[str, Any, Any]]:
    """The settings that a class declares: name, type, and the default if there is one."""
    inherited = dict(field_types(parent))
    if issubclass(parent, PartialExchange) and (exchanged := _infer_exchange(one)):
        inherited["exchange"] = Literal[exchanged]
        yield "exchange", Literal[exchanged], exchanged
    for assignment in assignments_of(one):
        name = assignment.name
        if assignment.annotation is not None:
            if name.startswith("_") or name in DECLARATIONS or assignment.is_class_variable:
                continue
            _check_name(assignment, parent)
            kind = assignment.declared_type(TYPES)
        elif name not in inherited:
            continue
        elif not assignment.is_alone:
            if name in ADDED_SETTINGS:
                continue
            raise assignment.error("is a setting; give each setting a line of its own")
        elif _is_own_attribute(assignment, parent):
            continue
        else:
            kind = inherited[name]
        yield (name, kind) if assignment.value is None else (name, kind, _parse_default(assignment, kind))


def added_settings(struct: type[ModeSettings]) -> set[str]:
    """Those of `ADDED_SETTINGS` that a class has from its mode, and has not declared as a setting of its own."""
    return ADDED_SETTINGS & marked_settings(base.AgreedIfSet, struct).keys()


def _is_own_attribute(assignment: Assignment, parent: type[ModeSettings]) -> bool:
    """Whether an assignment in a class uses the name of an added setting for something else."""
    if assignment.name not in added_settings(parent):
        return False
    try:
        _parse_default(assignment, field_types(parent)[assignment.name])
    except UsageError:
        return True
    return False


def declarations_of(one: ClassSource) -> dict[str, Any]:
    """The class attributes that override attributes of `ModeSettings`. Raises UsageError."""
    types = {"keep_local": tuple[str, ...], "mixes_generators": bool}
    return {
        assignment.name: _parse_default(assignment, types[assignment.name])
        for assignment in assignments_of(one)
        if assignment.name in types and assignment.is_alone and assignment.value is not None
    }


def _infer_exchange(source: ClassSource) -> str:
    """What an `OnAll` algorithm exchanges; "" if its source calls neither method, or both."""
    attributes = attributes_used(source)
    exchanged = [value for method, value in EXCHANGE_BY_METHOD.items() if method in attributes]
    return exchanged[0] if len(exchanged) == 1 else ""


def _check_name(assignment: Assignment, parent: type[ModeSettings]) -> None:
    """Refuse a setting whose name is already in use. Raises UsageError."""
    name = assignment.name
    if name in added_settings(parent):
        return
    if name in field_types(parent):
        fix = f"{name} is a setting already; give it another default without a type: {name} = ..."
        raise assignment.error(fix)
    if name in assignment.source.contract() - ADDED_ATTRIBUTES or name == "name" or hasattr(parent, name):
        raise assignment.error("the base class already uses this name; choose another one")


def _parse_default(assignment: Assignment, kind: Any) -> Any:
    """The default of a setting, validated like a value from a file. Raises UsageError."""
    name = assignment.name
    literal = assignment.literal()
    single_field_struct = msgspec.defstruct("Alone", [(name, kind)])
    try:
        default = getattr(to_struct({name: literal}, single_field_struct), name)
    except SettingsError as error:
        place, _, problem = str(error).partition(": ")
        raise assignment.source.error_at(assignment.statement, problem, place) from None
    return msgspec.field(default_factory=lambda: copy.copy(default)) if isinstance(default, list) else default
