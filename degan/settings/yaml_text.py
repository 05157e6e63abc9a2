"""Reads and writes YAML. Notation on which YAML parsers disagree is refused.

The file may come from someone else. So the reader uses the safe loader, limits the size and refuses aliases (an alias
can blow a small file up to gigabytes). No message quotes a line of the file, because a line may have a password.

| text | PyYAML (YAML 1.1) | here |
| --- | --- | --- |
| 2e-4, 1e3 | a string | a number; 1e3 is the whole number 1000 |
| 010, 0o10, 08 | 8, a string, a string | refused |
| 1:30 | 90 | refused |
| 2026-01-31 | a date | a string |
| yes, no, on, off | true or false | true or false; a string setting refuses them |
| a key given twice, also by << | the last one counts | refused, with both lines |
| a non-breaking space between words | a character of a word | a space |
"""

import copy
import functools
import re
from collections.abc import Hashable
from typing import Any

import yaml

from degan.errors import SettingsError

MAX_BYTES = 256 * 1024
_TAG_PREFIX = "tag:yaml.org,2002:"
_OCTAL, _SEXAGESIMAL, _EXPONENT = "degan:octal", "degan:sexagesimal", "degan:exponent"


class _UnsupportedYamlError(yaml.MarkedYAMLError):
    """YAML that is not allowed in an experiment. The message quotes only short values."""

    def __init__(self, problem: str, at: Any) -> None:
        """`at` is the node or the event with the problem."""
        super().__init__(problem=problem, problem_mark=at.start_mark)


class _Loader(yaml.SafeLoader):
    """PyYAML's safe loader, with the rules in the module docstring."""

    # `_RULES` replaces all resolvers of YAML 1.1.
    yaml_implicit_resolvers: dict[str | None, list[tuple[str, re.Pattern[str]]]] = {}

    def compose_node(self, parent: yaml.Node | None, index: Any) -> Any:
        if self.check_event(yaml.AliasEvent):
            alias = self.get_event()  # type: ignore[no-untyped-call]
            raise _UnsupportedYamlError("aliases (*name) are not allowed; write the value again", alias)
        return super().compose_node(parent, index)

    def construct_object(self, node: yaml.Node, deep: bool = False) -> Any:
        try:
            return super().construct_object(node, deep)
        except ValueError, IndexError, KeyError, AttributeError, TypeError, OverflowError:
            # PyYAML does not catch the errors of its own constructors: `!!int ""` is an IndexError.
            raise _UnsupportedYamlError(f"not a value of the kind {node.tag.removeprefix(_TAG_PREFIX)}", node) from None

    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Hashable, Any]:
        first: dict[Any, yaml.Node] = {}
        for key, _ in node.value:
            if key.tag == f"{_TAG_PREFIX}merge":
                raise _UnsupportedYamlError("merge keys (<<) are not allowed; write the keys themselves", key)
            value = self.construct_object(key, deep=True)
            if isinstance(value, Hashable) and first.setdefault(value, key) is not key:
                first_line = first[value].start_mark.line + 1
                raise _UnsupportedYamlError(
                    f"the key {key.value!r} is given twice, first in line {first_line}; remove one", key
                )
        return super().construct_mapping(node, deep)

    def construct_number(self, node: yaml.ScalarNode) -> int | float:
        """A number with an exponent, as an integer if it has no fractional part."""
        value = float(node.value.replace("_", ""))
        return int(value) if value.is_integer() and abs(value) < 2**53 and "-" not in node.value[1:] else value

    def refuse_octal(self, node: yaml.ScalarNode) -> None:
        digits = node.value.lower().lstrip("+-").replace("_", "").replace("o", "")
        octal = f"{int(digits, 8)} or " if re.fullmatch("[0-7]+", digits) else ""
        raise _UnsupportedYamlError(
            f"{node.value} may be an octal number; write {octal}{int(digits)}, or '{node.value}' in quotes for a text",
            node,
        )

    def refuse_sexagesimal(self, node: yaml.ScalarNode) -> None:
        raise _UnsupportedYamlError(
            f"{node.value} may be a base-60 number; write a plain number (a time in the setting's unit), or "
            f"'{node.value}' in quotes for a text",
            node,
        )


class _Dumper(yaml.SafeDumper):
    """The counterpart of `_Loader`: it quotes each string that YAML 1.1 or `_Loader` would read as another type."""


# Matches a quoted string, or wide and non-breaking spaces where YAML needs plain ones. Those within a word are kept.
_UNICODE_SPACES = "[\u00a0\u2007\u202f\u3000]+"
_SPACES_TO_REPLACE = re.compile(
    rf"""("[^"\n]*"|'[^'\n]*')|(?<![^ \t\n:,\[{{-]){_UNICODE_SPACES}|{_UNICODE_SPACES}(?=[ \t]*(?:#|\n|\Z))"""
)
_QUOTED = re.compile(r"""'[^']*'|"[^"]*\"""")
_NUMBER_START = "-+0123456789"
# Tag, pattern and possible first characters of each kind of plain scalar; the first match wins.
_RULES = (
    (f"{_TAG_PREFIX}bool", "yes|Yes|YES|no|No|NO|true|True|TRUE|false|False|FALSE|on|On|ON|off|Off|OFF", "yYnNtTfFoO"),
    (f"{_TAG_PREFIX}null", "~|null|Null|NULL", "~nN"),
    (f"{_TAG_PREFIX}merge", "<<", "<"),
    (_OCTAL, "[-+]?0[oO]?[0-9_]*[0-9]", _NUMBER_START),
    (_SEXAGESIMAL, r"[-+]?[0-9][0-9_]*(:[0-9]+)+(\.[0-9_]*)?", _NUMBER_START),
    (f"{_TAG_PREFIX}int", "[-+]?(0|[1-9][0-9_]*|0b[01_]+|0x[0-9a-fA-F_]+)", _NUMBER_START),
    (_EXPONENT, r"[-+]?([0-9][0-9_]*\.?[0-9_]*|\.[0-9][0-9_]*)[eE][-+]?[0-9]+", f"{_NUMBER_START}."),
    (
        f"{_TAG_PREFIX}float",
        r"[-+]?([0-9][0-9_]*\.[0-9_]*|\.[0-9][0-9_]*|\.(inf|Inf|INF))|\.(nan|NaN|NAN)",
        f"{_NUMBER_START}.",
    ),
)
for _tag, _pattern, _first in _RULES:
    for _class in (_Loader, _Dumper):
        _class.add_implicit_resolver(_tag, re.compile(rf"(?:{_pattern})\Z"), list(_first))
_Loader.add_implicit_resolver(f"{_TAG_PREFIX}null", re.compile(r"\Z"), [""])
_Loader.add_constructor(_OCTAL, _Loader.refuse_octal)
_Loader.add_constructor(_SEXAGESIMAL, _Loader.refuse_sexagesimal)
_Loader.add_constructor(_EXPONENT, _Loader.construct_number)


def parse(text: str, where: str = "settings") -> Any:
    """Parse YAML text into plain values.

    Args:
        where: the file or option that the text came from; it prefixes error messages.

    Raises:
        SettingsError: not YAML, too large, with aliases, with a key that is given twice, or with an ambiguous scalar.
            The message names the line if the text has more than one.
    """
    if len(text.encode("utf-8", "surrogatepass")) > MAX_BYTES:
        raise SettingsError(f"{where}: larger than {MAX_BYTES} bytes; this is not an experiment file")
    text = _SPACES_TO_REPLACE.sub(lambda found: found[1] or " " * len(found[0]), text)
    try:
        return copy.deepcopy(_load(text))
    except (yaml.YAMLError, RecursionError) as error:
        line, problem = _describe_error(error, text)
        raise SettingsError(f"{where}: {f'line {line}: ' if chr(10) in text else ''}{problem}") from None


@functools.lru_cache(maxsize=32)
def _load(text: str) -> Any:
    """Cached, because PyYAML is slow and a command reads a run's settings many times."""
    # The loader is a subclass of SafeLoader: plain values only, no objects.
    loader = _Loader(text)
    try:
        return loader.get_single_data()
    finally:
        loader.dispose()


def dump(data: dict[str, Any]) -> str:
    """Serialise plain values as YAML; `parse` restores the same values."""
    return yaml.dump(data, Dumper=_Dumper, sort_keys=False, default_flow_style=None)


def _describe_error(error: Exception, text: str) -> tuple[int, str]:
    """Return an error's 1-based line number, and a description that quotes nothing from the file."""
    if isinstance(error, yaml.reader.ReaderError):
        line = text.count("\n", 0, error.position) + 1
        return line, f"not valid YAML: the character U+{error.character:04X} is not allowed"
    if not isinstance(error, yaml.MarkedYAMLError) or error.problem_mark is None:
        return 1, "not valid YAML: nested too deeply"
    line, problem = error.problem_mark.line + 1, str(error.problem)
    if isinstance(error, _UnsupportedYamlError):
        return line, problem
    if isinstance(error, yaml.composer.ComposerError):
        return line, "not valid YAML: a second document begins; use one document per experiment"
    if r"'\t'" in problem:
        return line, "not valid YAML: a tab; indent with spaces"
    problem = _QUOTED.sub(lambda quoted: quoted[0] if _is_token(quoted[0][1:-1]) else "a word", problem)
    if "://" in "".join(text.splitlines()[line - 1 : line]):
        problem += (
            "; quote a URL that contains one of , [ ] { } ? and percent-encode them in its password: [ as %5B, ] "
            "as %5D, ? as %3F"
        )
    return line, f"not valid YAML: {problem}"


def _is_token(quoted: str) -> bool:
    """Whether a quotation in a message of PyYAML is YAML punctuation; a word of the file may be a password."""
    return len(quoted) == 1 or quoted.startswith("<")
