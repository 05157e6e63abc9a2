"""The surface of the last release, on which programs rely: commands, settings, names of Python, files of a run.

`python -m tests.golden.surface` writes surface.json anew: for a release, and never to silence a test.

An entry has what it `gives`, which must stay, and what it `needs`, to which nothing may be added. A setting has its
`default`, if it has one, and values that it `takes`. New things are always fine.
"""

import argparse
import inspect
import json
import re
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_type_hints
from unittest import mock

import msgspec
from msgspec import inspect as kinds

import degan
from degan.settings.loading import EXPERIMENTS
from degan.utils.signatures import signature_of
from docs import generate
from launch import commands
from peers.averaging import Averaging

ROOT = Path(__file__).resolve().parent.parent.parent
FILE = Path(__file__).with_suffix(".json")
VARIABLE = re.compile(r"[\"'](DEGAN_[A-Z_]+|RANK|WORLD_SIZE|(?:SLURM|OMPI|PMIX|PMI|MV2|JOB)_[A-Z_]+)[\"']")
SMALL = {
    "data": {"name": "digits"},
    "model": {"name": "mlp", "latent": 4, "hidden": 4, "image_size": 8},
    "run": {"steps": 2, "log_every": 1, "evaluate_every": 0, "snapshot_every": 2},
}
# How many values an option takes, by argparse's sign.
COUNTS = {None: ["one"], "?": ["none", "one"], "+": ["one", "several"], "*": ["none", "one", "several"]}
Surface = dict[str, dict[str, list[str]]]


def found() -> Surface:
    """The surface of today, without the settings."""
    surface = {f"degan {name}": options(name) for name in commands.COMMANDS} | files()
    surface |= {f"degan.{name}": python(getattr(degan, name)) for name in degan.__all__}
    surface["peers.averaging.Averaging"] = python(Averaging)
    experiments = [path.relative_to(EXPERIMENTS).as_posix() for path in EXPERIMENTS.rglob("*.yaml")]
    surface["experiments"] = {"gives": sorted(experiments)}
    sources = [path for name in ("config", "degan", "launch") for path in (ROOT / name).rglob("*.py")]
    variables = {name for path in sources for name in VARIABLE.findall(path.read_text(encoding="utf-8"))}
    surface["variables"] = {"gives": sorted(variables)}
    return surface


# --- commands -------------------------------------------------------------------------------------


class Caught(Exception):
    """The parser of a command, in the place of what it parses."""


def options(command: str) -> dict[str, list[str]]:
    """The options of a command, with their defaults and choices; `#0` is the first word without a name."""

    def catch(parser: argparse.ArgumentParser, *_: Any) -> None:
        raise Caught(parser)

    try:
        with mock.patch.object(argparse.ArgumentParser, "parse_args", catch):
            commands.main([command])
    except Caught as caught:
        parser = caught.args[0]
    gives, needs = [], []
    unnamed = [action for action in parser._actions if not action.option_strings]
    for action in parser._actions:
        name = action.option_strings[-1] if action.option_strings else f"#{unnamed.index(action)}"
        if name != "--help":
            gives += [name, f"{name} is {action.default}"]
            gives += [f"{name} takes {count}" for count in COUNTS.get(action.nargs, [str(action.nargs)])]
            gives += [f"{name} {choice}" for choice in action.choices or ()]
            needs += [name] * action.required
    return {"gives": gives, "needs": needs}


# --- Python ---------------------------------------------------------------------------------------


def python(thing: Any) -> dict[str, list[str]]:
    """The parameters of a function, or of a class and of its methods, and the attributes of a class."""
    gives, needs, calls = [], [], {"": thing}
    if isinstance(thing, type):
        gives = [one.__name__ for one in thing.__mro__[1:-1]]
        members = {name: one for name, one in vars(thing).items() if name[0] != "_"}
        told = re.findall(r"^ {4}(\w+(?:, \w+)*):", thing.__doc__ or "", re.MULTILINE)
        gives += sorted({*members, *thing.__annotations__, *", ".join(told).split(", ")} - {""})
        calls = {} if issubclass(thing, Exception) else calls
        calls |= {name: one for name, one in members.items() if inspect.isfunction(one)}
    for name, call in calls.items():
        for place, parameter in enumerate(signature_of(call).parameters.values()):
            is_needed = parameter.default is parameter.empty and parameter.kind is not parameter.VAR_KEYWORD
            order = f"{place}: " if parameter.kind is parameter.POSITIONAL_OR_KEYWORD else ""
            gives.append(f"{name}({order}{parameter.replace(annotation=parameter.empty)})")
            # A new method needs its object, and no program has to change for it.
            needs += [gives[-1]] * (is_needed and parameter.name != "self")
            if parameter.default is not parameter.empty:
                # An argument that had to be given may get a default.
                gives.append(f"{name}({order}{parameter.name})")
    return {"gives": gives, "needs": needs}


# --- a run folder ---------------------------------------------------------------------------------


def files() -> Surface:
    """The files of a small run, and the keys of its records."""
    with tempfile.TemporaryDirectory() as scratch:
        run = degan.train(SMALL, out=Path(scratch, "run"), processes=False).folder
        found = {}
        for path in sorted(path for path in run.rglob("*") if path.is_file()):
            name = re.sub(r"\d{6}", "N", path.relative_to(run).as_posix())
            lines = path.read_text(encoding="utf-8").splitlines() if path.suffix == ".jsonl" else []
            lines = [path.read_text(encoding="utf-8")] if path.suffix == ".json" else lines
            found[name] = {"gives": sorted({key for line in lines for key in json.loads(line)})}
    return found


# --- settings -------------------------------------------------------------------------------------


def settings() -> dict[str, dict[str, list[Any]]]:
    """The default of each setting, and values that it takes."""
    return {
        path: {"default": default(field), "takes": [*default(field), *tried(field.type)]}
        for path, field in generate.settings().items()
    }


def default(field: kinds.Field) -> list[Any]:
    """The default of a setting; nothing where a person has to give a value."""
    if field.required:
        return []
    value = field.default_factory() if field.default is msgspec.NODEFAULT else field.default
    return [json.loads(msgspec.json.encode(value))]


def tried(kind: kinds.Type) -> Iterator[Any]:
    """The choices and the bounds of a type."""
    match kind:
        case kinds.Metadata():
            yield from tried(kind.type)
        case kinds.UnionType():
            for one in kind.types:
                yield from tried(one)
        case kinds.LiteralType():
            yield from kind.values
        case kinds.IntType() | kinds.FloatType():
            yield from (bound for bound in (kind.ge, kind.le) if bound is not None)
        case kinds.BoolType():
            yield from (True, False)
        case kinds.NoneType():
            yield None


# --- the comparison -------------------------------------------------------------------------------


def kept() -> dict[str, Any]:
    """The surface of the last release."""
    return json.loads(FILE.read_text(encoding="utf-8"))


def missed(kept: dict[str, Any], now: Surface) -> list[str]:
    """The parts of the last release that today's code lacks.

    Args:
        now: as `found` has it.
    """
    lines = []
    for name, before in kept["surface"].items():
        today = now.get(name)
        if today is None:
            lines.append(f"{name}: gone")
            continue
        lines += [f"{name}: {one} is gone" for one in before["gives"] if one not in today["gives"]]
        # No program of the release calls a method that it did not have.
        added = tuple(f"{one}(" for one in today["gives"] if one.isidentifier() and one not in before["gives"])
        needs = [one for one in today.get("needs", ()) if one not in before["needs"] and not one.startswith(added)]
        lines += [f"{name}: {one} has to be given" for one in needs]
    fields, structs = generate.settings(), {one.path: one.struct.cls for one in reversed(generate.settings_blocks())}
    for path, before in kept["settings"].items():
        lines += refused(path, before, fields, structs)
    return lines


def refused(path: str, before: dict[str, list[Any]], fields: dict, structs: dict[str, type]) -> Iterator[str]:
    """The defect of a setting of the last release."""
    field = fields.get(path)
    if field is None:
        yield f"{path}: gone"
        return
    if before["default"] and default(field) != before["default"]:
        yield f"{path}: the default is {default(field)}, and was {before['default']}"
    block, _, name = path.rpartition(".")
    struct = structs[block]
    for value in before["takes"]:
        try:
            msgspec.convert(value, get_type_hints(struct, include_extras=True)[name])
        except msgspec.ValidationError as error:
            yield f"{path}: {value!r} is refused: {error}"


def main() -> int:
    """Write the surface of today."""
    parts = []
    for part, entries in {"surface": found(), "settings": settings()}.items():
        # A line for each entry, so that a change shows its name.
        lines = ",\n".join(f"  {json.dumps(name)}: {json.dumps(entry)}" for name, entry in entries.items())
        parts.append(f" {json.dumps(part)}: {{\n{lines}\n }}")
    FILE.write_text("{\n" + ",\n".join(parts) + "\n}\n", encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
