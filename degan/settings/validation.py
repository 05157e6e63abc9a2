"""Errors for invalid settings: the key's path, the expected and the found value, and a spelling suggestion.

The checks run before msgspec's own for keys, tags and choices, because the messages list the valid alternatives. The
rest of msgspec's messages is reworded in YAML terms.
"""

import functools
import math
import re
import types
import typing
from collections.abc import Iterable, Iterator
from typing import Annotated, Any, Literal, NamedTuple, get_args, get_origin, get_type_hints

import msgspec

from degan.errors import SettingsError, without_passwords
from degan.settings.schema.experiment import Experiment
from degan.utils.spelling import closest_match

# The block whose values may have a password: a message does not quote them.
# How to name the members of a union beside its literals.
_OTHER_VALUES: dict[Any, tuple[str, ...]] = {
    bool: ("true", "false"),
    **dict.fromkeys((int, float), ("a number",)),
    **dict.fromkeys((list, tuple), ("a list",)),
    dict: ("a mapping",),
}
_SECRET_BLOCK = "peers"
_YAML_TYPE_NAMES = {
    "int": "whole number",
    "float": "number",
    "str": "text",
    "bool": "true or false",
    "array": "list",
    "object": "block",
    "null": "null",
}


# The tag field of a union of structs, and the structs by tag.
TaggedUnion = tuple[str, dict[str, type[msgspec.Struct]]]


class SettingPath(NamedTuple):
    """A setting's dotted path, and the tag of its block if only some variants of the block have the setting."""

    path: str
    kind: str


def to_struct[Block: msgspec.Struct](data: Any, struct: type[Block]) -> Block:
    """Convert plain values to a struct. Raises SettingsError: names the key, and suggests a correction."""
    check_keys(struct, data)
    try:
        return msgspec.convert(data, struct, strict=True)
    except msgspec.ValidationError as error:
        raise SettingsError(reword_error(str(error), data, struct)) from None


def check_keys(kind: Any, data: Any, path: str = "") -> None:
    """Refuse unknown keys, tags and choices.

    Args:
        kind: the struct, or the union of structs, that `data` should be.
        path: the dotted path of `data`; empty for the whole experiment.

    Raises:
        SettingsError: suggests the closest match, or the block where the key belongs.
    """
    structs = structs_of(kind)
    union = as_tagged_union(kind)
    if union and isinstance(data, str) and data in union[1]:
        raise SettingsError(f"{path}: expected block; write {path}: {{{union[0]}: {data}}}")
    if not structs or not isinstance(data, dict):
        return
    struct, allowed = structs[0], set()
    if union:
        struct, allowed = _select_variant(union, data, path), {union[0]}
    fields = _types_of(struct)
    allowed |= fields.keys()
    for key, value in data.items():
        key_path = f"{path}.{key}" if path else str(key)
        if key not in allowed:
            raise SettingsError(f"{key_path}: unknown key{_key_hint(key_path, str(key), allowed)}")
        if key in fields:
            check_keys(fields[key], value, key_path)
            _check_choice(fields[key], value, key_path)


def _select_variant(union: TaggedUnion, data: dict[str, Any], path: str) -> type[msgspec.Struct]:
    field, by_tag = union
    if field not in data:
        raise SettingsError(f"{path}.{field}: missing; one of {', '.join(by_tag)}")
    tag = data[field]
    if not isinstance(tag, str) or tag not in by_tag:
        raise SettingsError(f"{path}.{field}: unknown {path.rpartition('.')[2]} {tag!r}{choices_hint(tag, by_tag)}")
    return by_tag[tag]


def _check_choice(kind: Any, value: Any, path: str) -> None:
    """Refuse a value that is not among the type's literals; msgspec checks the other members of the union."""
    members = list(_union_members(kind))
    choices = [choice for member in members if get_origin(member) is Literal for choice in get_args(member)]
    if value is None and type(None) in members:
        return
    if isinstance(value, list | tuple) and (item_type := _item_type(members)):
        for item in value:
            _check_choice(item_type, item, path)
    has_only_literals = all(get_origin(member) is Literal or member is type(None) for member in members)
    if not choices or isinstance(value, list | dict) or not (has_only_literals or isinstance(value, str)):
        return
    if not any(value == choice and type(value) is type(choice) for choice in choices):
        others = (_OTHER_VALUES.get(get_origin(member) or member, ()) for member in members)
        known = list(dict.fromkeys([*choices, *(text for texts in others for text in texts)]))
        raise SettingsError(
            f"{path}: unknown value {format_value(value).removeprefix('text ')}{choices_hint(value, known)}"
        )


def _item_type(members: list[Any]) -> Any:
    """The type of the items, if exactly one member of a union is a sequence, of any length; else None."""
    sequences = [get_args(member) for member in members if get_origin(member) in (list, tuple)]
    if len(sequences) == 1 and sequences[0][1:] in ((), (...,)):
        return sequences[0][0]
    return None


def _key_hint(key_path: str, key: str, allowed: set[str]) -> str:
    """A hint at what the user may have meant by the unknown `key` at the path `key_path`."""
    locations = _paths_by_key()
    if "." in key and any(key == location.path for location in locations.get(key.rpartition(".")[2], ())):
        *blocks, last = key.split(".")
        return f"; write it as a block: {': {'.join([*blocks, last])}: ...{'}' * len(blocks)}"
    if key in locations:
        return f"; it is {_describe_paths(locations[key], key_path)}"
    if suggestion := closest_match(key, allowed):
        return f"; did you mean {suggestion!r}?"
    if suggestion := closest_match(key, locations, 0.75):
        return f"; did you mean {_describe_paths(locations[suggestion], key_path)}?"
    return f"; known: {', '.join(sorted(allowed))}"


def _describe_paths(locations: tuple[SettingPath, ...], key_path: str) -> str:
    """Describe where a setting belongs. If its path is `key_path`, only the tag of its block is wrong."""
    texts = []
    for path in dict.fromkeys(location.path for location in locations):
        kinds = [location.kind for location in locations if location.path == path and location.kind]
        of = f" of {' or '.join(kinds)}" if kinds else ""
        name = path if "." in path else f"{path} at the top level"
        texts.append(f"a setting{of}" if path == key_path else f"{name}{of}")
    return " or ".join(texts)


def choices_hint(value: Any, known: Iterable[Any]) -> str:
    """The end of a message about an unknown value: the closest match, and all valid values."""
    texts = [str(one) for one in known]
    suggestion = closest_match(value, texts) if isinstance(value, str) else ""
    return f"; {f'did you mean {suggestion!r}? ' if suggestion else ''}known: {', '.join(texts)}"


# --- the structs ------------------------------------------------------------------------------------


def structs_of(kind: Any) -> list[type[msgspec.Struct]]:
    return [
        member for member in _union_members(kind) if isinstance(member, type) and issubclass(member, msgspec.Struct)
    ]


def as_tagged_union(kind: Any) -> TaggedUnion | None:
    """The tag field and the structs by tag, if `kind` is a tagged union."""
    by_tag = {str(s.__struct_config__.tag): s for s in structs_of(kind) if s.__struct_config__.tag is not None}
    fields = {str(s.__struct_config__.tag_field) for s in by_tag.values()}
    return (fields.pop(), by_tag) if by_tag else None


def field_types(kind: Any) -> dict[str, Any]:
    """The types of the fields, if `kind` is one struct."""
    structs = structs_of(kind)
    return _types_of(structs[0]) if len(structs) == 1 else {}


def marked_settings(marker: Any, kind: Any = Experiment, prefix: str = "") -> dict[str, Any]:
    """The settings whose field has `marker` (`Private` or `AgreedIfSet`): dotted path -> default as a plain value."""
    defaults: dict[str, Any] = {}
    for struct in structs_of(kind):
        for name, field_type in _types_of(struct).items():
            if marker.__metadata__[0] in getattr(field_type, "__metadata__", ()):
                default = _defaults_of(struct)[name]
                defaults[prefix + name] = list(default) if isinstance(default, tuple) else default
            defaults |= marked_settings(marker, field_type, f"{prefix}{name}.")
    return defaults


@functools.cache
def _defaults_of(struct: type[msgspec.Struct]) -> dict[str, Any]:
    """The defaults of a struct's fields; cached, because msgspec evaluates all annotations at each call."""
    return {field.name: field.default for field in msgspec.structs.fields(struct)}


@functools.cache
def _types_of(struct: type) -> dict[str, Any]:
    """The types of a struct's fields, resolved from its string annotations; cached."""
    return get_type_hints(struct, include_extras=True)


def _union_members(kind: Any) -> Iterator[Any]:
    """The member types of a union, without their `Annotated` constraints."""
    if get_origin(kind) is Annotated:
        yield from _union_members(get_args(kind)[0])
    elif isinstance(kind, types.UnionType) or get_origin(kind) is typing.Union:
        for member in get_args(kind):
            yield from _union_members(member)
    else:
        yield kind


@functools.cache
def _paths_by_key() -> dict[str, tuple[SettingPath, ...]]:
    """The paths of all settings and blocks, keyed by their last component."""
    paths: dict[str, tuple[SettingPath, ...]] = {}
    for location in _walk(Experiment, "", ""):
        last = location.path.rpartition(".")[2]
        paths[last] = (*paths.get(last, ()), location)
    return paths


def _walk(kind: Any, path: str, tag: str) -> Iterator[SettingPath]:
    structs, union = structs_of(kind), as_tagged_union(kind)
    if union:
        yield SettingPath(f"{path}.{union[0]}", "")
    names = [set(_types_of(struct)) for struct in structs]
    for struct in structs:
        struct_tag = str(struct.__struct_config__.tag) if union else tag
        for name, field_type in _types_of(struct).items():
            # A setting that every variant has needs no tag.
            required_tag = "" if all(name in some for some in names) and not tag else struct_tag
            yield SettingPath(f"{path}.{name}" if path else name, required_tag)
            yield from _walk(field_type, f"{path}.{name}" if path else name, required_tag)


# --- msgspec's messages -----------------------------------------------------------------------------


def reword_error(message: str, data: Any, struct: type[msgspec.Struct]) -> str:
    """Reword a msgspec validation error.

    "Expected `int` >= 1 - at `$.mode.parts`" becomes "mode.parts: expected whole number >= 1, got 0".

    Args:
        data: the values that were converted; the message quotes the one that does not fit.
        struct: what they were converted to.
    """
    problem, _, where = message.partition(" - at ")
    path = where.strip("`").removeprefix("$").lstrip(".")
    missing = re.fullmatch(r"Object missing required field `(.*)`", problem)
    if missing:
        return f"{f'{path}.' if path else ''}{missing[1]}: missing"
    problem, _, found = problem.partition(", got `")
    problem, _, pattern = problem.partition(" matching regex ")
    if pattern:
        problem = f"Expected {dict(_patterns(struct)).get(pattern, 'text in a different format')}"
    if problem == "Integer value out of range":
        problem = "Expected whole number of less than 64 bits"
    problem = re.sub(
        "`([^`]*)`", lambda kinds: " or ".join(_YAML_TYPE_NAMES.get(w, w) for w in kinds[1].split(" | ")), problem
    )
    value = (
        format_value(_value_at(data, path))
        if path and not path.startswith(_SECRET_BLOCK)
        else _YAML_TYPE_NAMES.get(found.strip("`"), "")
    )
    got = f", got {value}" if value and ", got " not in problem else ""
    if got and problem.startswith("Expected text") and isinstance(_value_at(data, path), bool):
        got += " (yes, no, on and off are true or false; quote a text)"
    numeric = re.match("Expected (whole )?number", problem)
    if numeric and (number := _intended_number(_value_at(data, path), is_whole=bool(numeric[1]))):
        got += f"; write {number}"
    return f"{path or 'settings'}: {problem[:1].lower()}{problem[1:]}{got}"


def _patterns(kind: Any) -> Iterator[tuple[str, str]]:
    """The patterns within a type, each quoted as msgspec's messages do, with its description."""
    if isinstance(kind, msgspec.Meta) and kind.pattern and kind.description:
        yield repr(kind.pattern), kind.description
    is_struct = isinstance(kind, type) and issubclass(kind, msgspec.Struct)
    for inner in _types_of(kind).values() if is_struct else get_args(kind):
        yield from _patterns(inner)


def _intended_number(value: Any, is_whole: bool) -> str:
    """The number that a string probably means, if it is quoted or has a comma; else ""."""
    text = value.strip() if isinstance(value, str) else ""
    if re.fullmatch(r"[1-9][0-9]{0,2}([,.][0-9]{3})+", text) and is_whole:
        return re.sub("[,.]", "", text)
    if re.fullmatch(r"[1-9][0-9]{0,2},[0-9]{3}", text):
        return f"{text.replace(',', '')} or {text.replace(',', '.')}"
    text = text.replace(",", ".")
    return text if re.fullmatch(r"[-+]?[0-9]+(\.[0-9]+)?([eE][-+]?[0-9]+)?", text, re.ASCII) else ""


def format_value(value: Any) -> str:
    """A value in YAML notation, truncated if it is long."""
    if value is None:
        return "null"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, float) and not math.isfinite(value):
        return f"{value:+}".replace("+", "").replace("inf", ".inf").replace("nan", ".nan")
    if isinstance(value, int | float):
        return f"{value!r:.24}"
    if isinstance(value, str):
        # Redact first: a truncated URL may lose the "@" that identifies its password.
        return f"text {without_passwords(value)[:40]!r}"
    if isinstance(value, list | dict):
        return "a list" if isinstance(value, list) else "a block"
    return f"a {type(value).__name__}"


def _value_at(data: Any, path: str) -> Any:
    """The value at a path such as `optimiser.betas[1]`."""
    for name, index in re.findall(r"([^.\[\]]+)|\[([0-9]+)\]", path):
        try:
            data = data[int(index)] if index else data[name]
        except LookupError, TypeError:
            return None
    return data
