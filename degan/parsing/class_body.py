"""The assignments in the body of a class, with the types and the values that their source spells out."""

import ast
from collections.abc import Iterator, Mapping
from typing import Any, Literal, NamedTuple

import msgspec

from degan.errors import UsageError
from degan.parsing.syntax_trees import ClassSource


class Assignment(NamedTuple):
    """A name that the body of a class assigns or annotates.

    Attributes:
        is_alone: whether it is the only target of its statement, unlike in `a = b = 1` and `a, b = 1, 2`.
    """

    source: ClassSource
    statement: ast.stmt
    name: str
    annotation: ast.expr | None
    value: ast.expr | None
    is_alone: bool = True

    @property
    def is_class_variable(self) -> bool:
        return self.annotation is not None and "ClassVar" in ast.unparse(self.annotation)

    def error(self, problem: str) -> UsageError:
        return self.source.error_at(self.statement, problem, self.name)

    def literal(self) -> Any:
        """The assigned value. Raises UsageError: it is not a literal."""
        assert self.value is not None
        try:
            return ast.literal_eval(self.value)
        except ValueError, TypeError, SyntaxError, MemoryError, RecursionError:
            text = ast.unparse(self.value)[:40]
            raise self.error(f"its default is {text}; write a plain value, such as 0.5 or 'mean'") from None

    def declared_type(self, types: Mapping[str, Any]) -> Any:
        """The type of the annotation, built from the named `types`. Raises UsageError: it is not supported."""
        assert self.annotation is not None
        try:
            kind = _resolve_annotation(self.annotation, types)
            # msgspec rejects unions that are ambiguous in a file.
            msgspec.json.Decoder(kind)
        except TypeError, ValueError, SyntaxError:
            known = ", ".join(["Literal", *types])
            problem = f"{ast.unparse(self.annotation)} is not a valid type for a setting; known: {known}, and | None"
            raise self.error(f"{problem}. Create arrays and other state in start()") from None
        return kind


def assignments_of(source: ClassSource) -> Iterator[Assignment]:
    for statement in source.node.body:
        match statement:
            case ast.AnnAssign(target=ast.Name(id=name), annotation=annotation, value=value):
                yield Assignment(source, statement, name, annotation, value)
            case ast.Assign(targets=[ast.Name(id=name)], value=value):
                yield Assignment(source, statement, name, None, value)
            case ast.Assign(targets=targets, value=value):
                names = [node.id for target in targets for node in ast.walk(target) if isinstance(node, ast.Name)]
                for name in names:
                    yield Assignment(source, statement, name, None, value, is_alone=False)


def attributes_used(source: ClassSource) -> set[str]:
    """The names that follow a dot anywhere in a class."""
    return {node.attr for node in ast.walk(source.node) if isinstance(node, ast.Attribute)}


def _resolve_annotation(node: ast.expr, types: Mapping[str, Any]) -> Any:
    """Resolve an annotation to a type. Raises TypeError, ValueError, SyntaxError."""

    def resolve(inner: ast.expr) -> Any:
        return _resolve_annotation(inner, types)

    match node:
        case ast.Constant(value=None):
            return None
        case ast.Constant(value=str(text)):
            match ast.parse(text).body:
                case [ast.Expr(value=inner)]:
                    return resolve(inner)
        case ast.Name(id=word) | ast.Attribute(attr=word) if word in types:
            return types[word]
        case ast.BinOp(left=left, op=ast.BitOr(), right=right):
            return resolve(left) | resolve(right)
        case ast.Subscript(value=ast.Name(id="Literal") | ast.Attribute(attr="Literal"), slice=choices):
            return Literal[ast.literal_eval(choices)]
        case ast.Subscript(value=ast.Name(id="Optional") | ast.Attribute(attr="Optional"), slice=inner):
            return resolve(inner) | None
        case ast.Subscript(value=ast.Name(id="list"), slice=inner):
            return list[resolve(inner)]  # type: ignore[misc]
        case ast.Subscript(value=ast.Name(id="tuple"), slice=ast.Tuple(elts=[inner, ast.Constant(value=end)])) if (
            end is ...
        ):
            return tuple[resolve(inner), ...]  # type: ignore[misc]
        case ast.Subscript(value=ast.Name(id="tuple"), slice=ast.Tuple(elts=inner)):
            return tuple[tuple(map(resolve, inner))]  # type: ignore[misc]
    raise TypeError(ast.unparse(node))
