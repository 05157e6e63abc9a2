"""Static checks of an algorithm's source. Only definite mistakes are reported, to avoid false alarms.

| mistake | definite if |
| --- | --- |
| `self.exchagne(...)` | no class of the algorithm, no line of its files and no setting has the name |
| `class Mine:` | its methods use the interface of `degan.algorithms`, and no other class derives from it |
| `def share(self)`, `self.weights = ...` | a setting has that name; it would hide the method, or not be checkpointed |
| `def anwser(self, asked)`, `local_step = 100` | nothing reads the name, and the base class has a very similar one |
"""

import ast
from collections.abc import Iterable, Iterator

from degan.parsing.syntax_trees import BASE_CLASSES_FILE, ClassSource, find
from degan.utils.spelling import closest_match

BASE_CLASSES = ("OnGraph", "OnRounds", "OnAll", "OnEnd", "Algorithm")
# A class that uses one of these may have attributes that its source does not show.
DYNAMIC_ATTRIBUTE_NAMES = {"setattr", "vars", "__dict__", "__getattr__", "__getattribute__", "__setattr__"}
# This threshold matches a name with one extra or missing letter, or with two swapped letters.
MIN_SIMILARITY = 0.81


def check(one: ClassSource, settings: set[str], inherited: set[str]) -> None:
    """Refuse an algorithm with one of the mistakes in the module docstring.

    Args:
        settings: the names of all its settings.
        inherited: the names of the settings of its base class.

    Raises:
        UsageError: names the line, and the name that the author may have meant.
    """
    hierarchy = list(one.family())
    trees = dict.fromkeys(ancestor.tree for ancestor in hierarchy if ancestor and ancestor.file != BASE_CLASSES_FILE)
    nodes = [node for tree in trees for node in ast.walk(tree)]
    read = {name for node in nodes for name in _names_read(node)}
    if None in hierarchy or read & DYNAMIC_ATTRIBUTE_NAMES:
        return
    _check_settings(hierarchy, settings)
    known = one.contract() | inherited
    for name, line in one.members():
        if name not in known | read and (suggestion := closest_match(name, known, MIN_SIMILARITY)):
            raise one.error_at(line, f"nothing reads this name; did you mean {suggestion}?", name)
    known |= settings | {name for node in nodes for name in _names_bound(node)} | set(dir(object))
    for ancestor in hierarchy:
        if ancestor is None or ancestor.is_built_in:
            continue
        for attribute in _self_attributes(ancestor):
            if attribute.attr not in known:
                suggestion = closest_match(attribute.attr, {name for name in known if not name.startswith("_")})
                hint = f"; did you mean {suggestion}?" if suggestion else ""
                raise ancestor.error_at(attribute, f"there is no such attribute{hint}", attribute.attr)


def _check_settings(hierarchy: Iterable[ClassSource | None], settings: set[str]) -> None:
    """Refuse a method or an assigned attribute that has the name of a setting. Raises UsageError."""
    for ancestor in hierarchy:
        if ancestor is None or ancestor.is_built_in:
            continue
        for name, line in ancestor.members():
            if name in settings and isinstance(line, ast.FunctionDef):
                raise ancestor.error_at(line, "a setting has this name; choose another one for the method", name)
        for attribute in _self_attributes(ancestor):
            if attribute.attr in settings and isinstance(attribute.ctx, ast.Store):
                problem = "this is a setting, which is read-only; keep changing state under another name"
                raise ancestor.error_at(attribute, problem, attribute.attr)


def check_base(one: ClassSource) -> None:
    """Refuse a class that uses the algorithm interface but has no base class. Raises UsageError."""
    interface_names = {
        name for each in BASE_CLASSES if (base := find(BASE_CLASSES_FILE, each)) for name, _ in base.members()
    }
    bound_names = {name for node in ast.walk(one.tree) for name in _names_bound(node)}
    if not one.node.bases and any(
        attribute.attr in interface_names - bound_names for attribute in _self_attributes(one)
    ):
        raise one.error_at(
            one.node,
            f"derives from nothing; write class {one.node.name}(OnGraph), or another one of "
            f"{', '.join(BASE_CLASSES)}, and import it from degan.algorithms",
        )


def check_defined_once(source: ClassSource) -> None:
    """Refuse a class whose name another top-level class of its file has too. Raises UsageError."""
    same = [line for line in source.tree.body if isinstance(line, ast.ClassDef) and line.name == source.node.name]
    if source.node in same and len(same) > 1:
        raise source.error_at(
            source.node, f"another class has the same name, in line {same[0].lineno}; rename one of them"
        )


def _self_attributes(source: ClassSource) -> Iterator[ast.Attribute]:
    for method in source.node.body:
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


def _names_read(node: ast.AST) -> Iterator[str]:
    """The names that a node reads. A string constant counts, since it may be passed to `getattr`."""
    match node:
        case ast.Name(id=name, ctx=ast.Load()) | ast.Attribute(attr=name, ctx=ast.Load()):
            yield name
        case ast.Constant(value=str(name)):
            yield name


def _names_bound(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.Name(id=name, ctx=ast.Store()) | ast.Attribute(attr=name, ctx=ast.Store()):
            yield name
        case ast.FunctionDef(name=name) | ast.ClassDef(name=name) | ast.Constant(value=str(name)):
            yield name
