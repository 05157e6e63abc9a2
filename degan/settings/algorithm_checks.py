"""Static checks of an algorithm's source. Only definite mistakes are reported, to avoid false alarms.

| mistake | definite if |
| --- | --- |
| `self.exchagne(...)` | no class of the algorithm, no line of its files and no setting has the name |
| `class Mine:` | its methods use the interface of `degan.algorithms`, and no other class derives from it |
| `def share(self)`, `self.weights = ...` | a setting has that name; it would hide the method, or not be checkpointed |
| `def anwser(self, asked)`, `local_step = 100` | nothing reads the name, and the base class has a very similar one |
"""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator

from degan.settings.syntax_trees import CONTRACT, ClassSource, find
from degan.utils.spelling import near

ALGORITHMS = ("OnGraph", "OnRounds", "OnAll", "OnEnd", "Algorithm")
# A class that uses one of these may have attributes that its source does not show.
UNSEEN = {"setattr", "vars", "__dict__", "__getattr__", "__getattribute__", "__setattr__"}
# This threshold matches a name with one extra or missing letter, or with two swapped letters.
ALIKE = 0.81


def check(one: ClassSource, settings: set[str], inherited: set[str]) -> None:
    """Refuse an algorithm with one of the mistakes in the module docstring.

    Args:
        settings: the names of all its settings.
        inherited: the names of the settings of its base class.

    Raises:
        UsageError: names the line, and the name that the author may have meant.
    """
    family = list(one.family())
    trees = dict.fromkeys(each.tree for each in family if each and each.file != CONTRACT)
    nodes = [node for tree in trees for node in ast.walk(tree)]
    read = {name for node in nodes for name in _read(node)}
    if None in family or read & UNSEEN:
        return
    _check_settings(family, settings)
    known = one.contract() | inherited
    for name, line in one.members():
        if name not in known | read and (right := near(name, known, ALIKE)):
            raise one.error_at(line, f"nothing reads this name; did you mean {right}?", name)
    known |= settings | {name for node in nodes for name in _bound(node)} | set(dir(object))
    for each in family:
        if each is None or each.is_of_degan:
            continue
        for attribute in _self_attributes(each):
            if attribute.attr not in known:
                right = near(attribute.attr, {name for name in known if not name.startswith("_")})
                hint = f"; did you mean {right}?" if right else ""
                raise each.error_at(attribute, f"there is no such attribute{hint}", attribute.attr)


def _check_settings(family: Iterable[ClassSource | None], settings: set[str]) -> None:
    """Refuse a method or an assigned attribute that has the name of a setting. Raises UsageError."""
    for each in family:
        if each is None or each.is_of_degan:
            continue
        for name, line in each.members():
            if name in settings and isinstance(line, ast.FunctionDef):
                raise each.error_at(line, "a setting has this name; choose another one for the method", name)
        for attribute in _self_attributes(each):
            if attribute.attr in settings and isinstance(attribute.ctx, ast.Store):
                problem = "this is a setting, which is read-only; keep changing state under another name"
                raise each.error_at(attribute, problem, attribute.attr)


def check_base(one: ClassSource) -> None:
    """Refuse a class that uses the algorithm interface but has no base class. Raises UsageError."""
    contract = {name for each in ALGORITHMS if (base := find(CONTRACT, each)) for name, _ in base.members()}
    own = {name for node in ast.walk(one.tree) for name in _bound(node)}
    if not one.node.bases and any(attribute.attr in contract - own for attribute in _self_attributes(one)):
        raise one.error_at(
            one.node,
            f"derives from nothing; write class {one.node.name}(OnGraph), or another one of "
            f"{', '.join(ALGORITHMS)}, and import it from degan.algorithms",
        )


def _self_attributes(one: ClassSource) -> Iterator[ast.Attribute]:
    """The accesses to attributes of `self` in the methods of a class."""
    for method in one.node.body:
        if isinstance(method, ast.FunctionDef) and method.args.args and not method.decorator_list:
            yield from _attributes(method.args.args[0].arg, method.body)


def _attributes(name: str, nodes: Iterable[ast.AST]) -> Iterator[ast.Attribute]:
    """The accesses to attributes of `name`, except in nested scopes that may rebind it."""
    for node in nodes:
        match node:
            case ast.ClassDef():
                continue
            case ast.FunctionDef(args=inner) | ast.Lambda(args=inner) if name in {arg.arg for arg in inner.args}:
                continue
            case ast.Attribute(value=ast.Name(id=owner)) if owner == name:
                yield node
        yield from _attributes(name, ast.iter_child_nodes(node))


def _read(node: ast.AST) -> Iterator[str]:
    """The names that a node reads. A string constant counts, since it may be passed to `getattr`."""
    match node:
        case ast.Name(id=name, ctx=ast.Load()) | ast.Attribute(attr=name, ctx=ast.Load()):
            yield name
        case ast.Constant(value=str(name)):
            yield name


def _bound(node: ast.AST) -> Iterator[str]:
    """The names that a node binds."""
    match node:
        case ast.Name(id=name, ctx=ast.Store()) | ast.Attribute(attr=name, ctx=ast.Store()):
            yield name
        case ast.FunctionDef(name=name) | ast.ClassDef(name=name) | ast.Constant(value=str(name)):
            yield name
