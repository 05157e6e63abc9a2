"""Writes docs/settings.md from the settings' schema, and the example in deploy/: `python -m docs.generate`.

Types, ranges, defaults, kinds and explanations come from the structs and their fields' docstrings. The page is in the
repository, not made while the site is built: README and the code hosts link to it, and a change of a setting shows
in the page's diff. `tests/docs/test_settings.py` fails where the page is out of date.
"""

import ast
import functools
import inspect
import itertools
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from msgspec.inspect import (
    BoolType,
    DictType,
    Field,
    FloatType,
    IntType,
    ListType,
    LiteralType,
    Metadata,
    NoneType,
    StrType,
    StructType,
    TupleType,
    Type,
    UnionType,
    VarTupleType,
    type_info,
)

import degan.settings
from degan.settings.loading import PRIVATE
from docs import deployed

PAGE = Path(__file__).parent / "settings.md"
SCHEMA = Path(__file__).parents[1] / "degan" / "settings" / "schema"
# Numbers above this bound only keep out what a field of the wire cannot hold.
UNBOUNDED = 1e6
PATTERNS = {
    "name": "1 to 64 letters, digits, `.`, `_`, `-`",
    "security.study": "1 to 64 letters, digits, `.`, `_`, `-`",
    "security.inputs": "1 to 64 letters, digits, `.`, `_`, `-`",
    "privacy.identities": "fingerprints",
    "device": "`auto`, `cpu`, `KIND`, `KIND:N`",
    "model.projected.features": "`owner/model`",
    "classifier.pretrained.features": "`owner/model`",
    "classifier.private.features": "`owner/model`",
    "model.private.features": "`owner/model`",
}

HEAD = """\
# Settings

<!-- Written by `python -m docs.generate`; change degan/settings/schema. -->

An experiment is one YAML file. Its blocks are the sections of this page. Where a block has several kinds, its `name` or
`kind` selects one, and decides which other keys exist.

* An unknown key or value is an error (exit code 2) that suggests the closest match, or the block where the key belongs.
* The file is one YAML document in UTF-8 or UTF-16, without aliases or duplicate keys. `010`, `0o10` and `1:30` are
  errors, because some YAML parsers read them as octal or base-60 numbers. `1e3` is the integer 1000. `yes`, `no`, `on`
  and `off` are booleans; quote them to get text.
* `--set mode.slack=0` overrides a key on the command line; values are YAML. A new `name` drops the keys that the new
  kind does not have, so `--set mode.name=local` works on every experiment. A new algorithm brings its own defaults.
* Keys that end in `_s` are in seconds, `_h` in hours, and `_bytes` in bytes.
* All workers must agree on all settings except {private}, and
  [a site's batch size](data.md#declared-data). They also agree on the number of workers that train.
* Unused settings are not compared. A GAN does not use `optimiser.lr`. A classifier does not use
  `optimiser.generator_lr`, `optimiser.discriminator_lr` and `optimiser.ema_decay`, unless `one_shot` trains generators
  beside it. A model with a discriminator does not use `optimiser.ema_decay`. This means a custom `model`, not a GAN.
* A resumed run must keep the settings on which workers agree, and the batch size. You may raise `run.steps`,
  `run.minutes` and `run.epochs`, and rename
  a private run. See also [what you can change](resuming.md#what-you-can-change).
  A worker that you resume without a launcher may also change `run.*`, `bus.*`, `mode.standby`, `data.flip` and the
  number of workers.
"""


class Block(NamedTuple):
    """One section of the page: a struct, the path of its keys, and how the user writes it."""

    path: str
    title: str
    struct: StructType


def blocks(struct: StructType, path: str = "", title: str = "") -> Iterator[Block]:
    """A struct and every struct below it, in the order of their fields.

    Args:
        path: of the block, with the kind where it has several.
        title: the block as the user writes it in YAML.
    """
    yield Block(path, title, struct)
    for field in struct.fields:
        for inner in structs_of(field.type):
            tag = f".{inner.tag}" if inner.tag is not None else ""
            yield from blocks(inner, join(path, field.name + tag), title_below(title, field, inner))


def title_below(title: str, field: Field, inner: StructType) -> str:
    """The title of a struct that a field of a titled block holds."""
    if title.endswith("}"):
        # `mode: {name: federated}` and another mode may both have a `deadline`.
        kind = "..." if inner.tag is None else f"{inner.tag_field}: {inner.tag}"
        return title.removesuffix("}") + f", {field.name}: {{{kind}}}}}"
    kind = f": {{{inner.tag_field}: {inner.tag}}}" if inner.tag is not None else ""
    return join(title, field.name) + kind


def anchor(title: str) -> str:
    """The anchor of a heading, as MkDocs and the code hosts make it."""
    return re.sub(r"[\s-]+", "-", re.sub(r"[^\w\s-]", "", title).strip().lower())


def settings_blocks() -> list[Block]:
    """Every block of an experiment."""
    return list(blocks(type_info(degan.settings.Experiment)))


def structs_of(kind: Type) -> list[StructType]:
    """The structs among what a field accepts."""
    options = kind.types if isinstance(kind, UnionType) else (kind,)
    return [option for option in options if isinstance(option, StructType)]


def join(path: str, name: str) -> str:
    """`path.name`, and `name` alone at the top."""
    return f"{path}.{name}" if path else name


def settings() -> dict[str, Field]:
    """Every setting that is a plain value, by the path that it has today."""
    found = {}
    for block in settings_blocks():
        for field in block.struct.fields:
            path = join(block.path, field.name)
            if not structs_of(field.type):
                found[path] = field
    return found


def docstrings(body: list[ast.stmt]) -> dict[str, str]:
    """The docstring below each assignment of a module or class, on one line."""
    texts = {}
    for statement, following in itertools.pairwise(body):
        match statement, following:
            case (
                ast.AnnAssign(target=ast.Name(id=name)) | ast.Assign(targets=[ast.Name(id=name)]),
                ast.Expr(value=ast.Constant(value=str(text))),
            ):
                texts[name] = " ".join(text.split())
    return texts


@functools.cache
def parsed(file: Path) -> list[ast.stmt]:
    return ast.parse(file.read_text(encoding="utf-8")).body


def explanation(struct: type, name: str) -> str:
    """The docstring of a field, or else that of the type alias in its annotation.

    Raises:
        LookupError: there is neither.
    """
    owner = next(base for base in struct.__mro__ if name in inspect.get_annotations(base))
    classes = {node.name: node for node in parsed(Path(inspect.getfile(owner))) if isinstance(node, ast.ClassDef)}
    body = classes[owner.__name__].body
    if text := docstrings(body).get(name):
        return text
    declared = {ast.unparse(node.target): node.annotation for node in body if isinstance(node, ast.AnnAssign)}
    alias = re.sub(r"^(Private|AgreedIfSet)\[(.*)\]$", r"\2", ast.unparse(declared[name]))
    for file in sorted(SCHEMA.rglob("*.py")):
        if text := docstrings(parsed(file)).get(alias):
            return text
    raise LookupError(f"{owner.__name__}.{name}: the setting is undocumented; add a docstring below its field")


def page() -> str:
    """The whole page as Markdown."""
    sections = [HEAD.format(private=", ".join(f"`{path}`" for path in sorted(PRIVATE)))]
    sections += [section(block) for block in settings_blocks()]
    return "\n".join(sections)


def flat(data: dict[str, Any], path: str = "") -> Iterator[str]:
    """The paths of the plain values of nested maps; an empty map is one."""
    for key, value in data.items():
        if isinstance(value, dict) and value:
            yield from flat(value, join(path, key))
        else:
            yield join(path, key)


def section(block: Block) -> str:
    """A heading, what the struct says of itself, and a row for each key."""
    about = (inspect.getdoc(block.struct.cls) or "").strip()
    heading = f"## `{block.title}`" if block.title else "## The top level"
    rows = [row(block, field) for field in block.struct.fields]
    rows = [line for line in rows if line]
    table = ["| key | values | default | meaning |", "| --- | --- | --- | --- |", *rows, ""] if rows else []
    return "\n".join([heading, "", about, "", *table])


def row(block: Block, field: Field) -> str:
    """One key as a row of its table."""
    path = join(block.path, field.name)
    inner = structs_of(field.type)
    linked = [f"(#{anchor(title_below(block.title, field, one))})" for one in inner]
    if inner and inner[0].tag is not None:
        kinds = ", ".join(f"[`{one.tag}`]{link}" for one, link in zip(inner, linked, strict=True))
        meaning = explanation(block.struct.cls, field.name)
        return f"| `{field.name}` | {inner[0].tag_field}: {kinds} | {default(path, field)} | {meaning} |"
    if inner:
        return f"| `{field.name}` | [a block]{linked[0]} | | |"
    name = path.rpartition(".")[2]
    # The loader expands a relay's block into a list, so the struct's type does not show this form.
    accepted = values(path, field.type) + (" or `{relay, seats}`" if path == "peers" else "")
    return f"| `{name}` | {accepted} | {default(path, field)} | {explanation(block.struct.cls, name)} |"


def values(path: str, kind: Type) -> str:
    """What a field accepts, in words.

    Raises:
        TypeError: a type that no setting has had so far.
    """
    match kind:
        case Metadata():
            return values(path, kind.type)
        case UnionType():
            return " or ".join(values(path, option) for option in kind.types)
        case LiteralType():
            return ", ".join(f"`{value}`" for value in sorted(kind.values, key=natural_order))
        case BoolType():
            return "`true`, `false`"
        case NoneType():
            return "`null`"
        case IntType() | FloatType():
            word = "integer" if isinstance(kind, IntType) else "number"
            return f"{word}{limits(kind)}"
        case StrType():
            return PATTERNS[path] if kind.pattern else "text"
        case ListType() | VarTupleType():
            return f"list of {values(path, kind.item_type)}"
        case DictType():
            return f"map of {values(path, kind.key_type)} to {values(path, kind.value_type)}"
        case TupleType():
            return f"{len(kind.item_types)} x {values(path, kind.item_types[0])}"
    raise TypeError(f"{path}: say in docs/generate.py how a {type(kind).__name__} is shown")


def natural_order(value: object) -> str:
    """A sort key by which 32 comes before 128, and `rank2` before `rank12`."""
    return re.sub(r"\d+", lambda digits: digits[0].zfill(9), str(value))


def limits(kind: IntType | FloatType) -> str:
    """The range of a number: from, to."""
    words = []
    for sign, bound in ((">=", kind.ge), (">", kind.gt), ("<=", kind.le), ("<", kind.lt)):
        if bound is not None and abs(bound) < UNBOUNDED:
            words.append(f"{sign} {bound}")
    return f" {', '.join(words)}" if words else ""


def default(path: str, field: Field) -> str:
    """The default as YAML; empty where the user must give a value."""
    if field.required:
        return "required"
    found = field.default if field.default is not msgspec.NODEFAULT else field.default_factory()
    if structs_of(field.type):
        return "" if found is None else f"`{type_info(type(found)).tag}`"
    value = msgspec.to_builtins(found)
    return f"`{json.dumps(value).strip(chr(34))}`"


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
    for name, text in deployed.files().items():
        (deployed.FOLDER / name).parent.mkdir(parents=True, exist_ok=True)
        (deployed.FOLDER / name).write_text(text, encoding="utf-8")
