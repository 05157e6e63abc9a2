"""The names `config`, `launch` and `peers` belong to the user's project, if it has modules of these names.

degan installs three packages beside `degan`, and many projects have a `config.py` or a `launch.py`. Python has one
module for each name, so degan gives way: its package becomes `degan._launch` or `degan._peers`, and a wrapper of
`__import__` redirects the imports of degan's modules there. degan never imports `config`. The user's modules
are neither run nor removed, and in a project without such a module nothing is changed.
"""

import builtins
import contextlib
import importlib.util
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from importlib.machinery import PathFinder
from pathlib import Path
from types import ModuleType
from typing import Any

HOME = Path(__file__).resolve().parents[2]
IMPORTED = ("launch", "peers")
NAMES = ("config", *IMPORTED)

_moved: set[str] = set()


def import_name(module: str) -> str:
    """The name under which this process imports one of degan's modules."""
    return f"degan._{module}" if module.partition(".")[0] in _moved else module


def avoid_name_clashes() -> None:
    """Rename degan's packages that clash with a user module that is imported or comes first on `sys.path`."""
    for name in IMPORTED:
        if name in _moved:
            continue
        spec = PathFinder.find_spec(name)
        is_imported = name in sys.modules and not _is_loaded(name)
        if is_imported or (spec is not None and not _is_ours(name, spec.origin)):
            _move(name)


@contextlib.contextmanager
def importing_from(folder: Path) -> Iterator[None]:
    """A context in which the modules of a folder come first, as for a script in it. Later imports find them too."""
    clashing = [name for name in NAMES if folder != HOME and _has_module(folder, name)]
    for name in clashing:
        if name not in IMPORTED:
            if _is_loaded(name):
                del sys.modules[name]
        elif name not in _moved:
            _move(name)
    sys.path.insert(0, str(folder))
    try:
        yield
    finally:
        sys.path.remove(str(folder))
        # As late as possible, so that a profile.py of the user does not replace the module that torch imports later.
        clash_indices = [
            index for index, entry in enumerate(sys.path) if any(_has_module(Path(entry), one) for one in clashing)
        ]
        sys.path.insert(min(clash_indices, default=len(sys.path)), str(folder))


def namespace_folders(name: str) -> list[str]:
    """The folders of this name on `sys.path` that have no `__init__.py`.

    Python prefers an installed package to such a folder of the user, so the package adds them to its `__path__`.
    """
    folders = [Path(entry, name).absolute() for entry in sys.path] if name in NAMES else []
    return [str(one) for one in folders if os.path.isdir(one) and not os.path.exists(one / "__init__.py")]


def _has_module(folder: Path, name: str) -> bool:
    return os.path.isfile(folder / f"{name}.py") or (os.path.isdir(folder / name) and any(folder.glob(f"{name}/*.py")))


def _is_ours(name: str, file: str | None) -> bool:
    return file is not None and Path(file).parent.resolve() == (HOME / name).resolve()


def _is_loaded(name: str) -> bool:
    """Whether the module that is imported under this name is degan's."""
    return _is_ours(name, getattr(sys.modules.get(name), "__file__", None))


def _move(name: str) -> None:
    """Rename one of degan's packages to `degan._NAME`. Its classes stay the same objects."""
    if not _moved:
        _redirect_imports()
    _moved.add(name)
    if _is_loaded(name):
        for module in [one for one in sys.modules if one.partition(".")[0] == name]:
            _rename(module, import_name(module))
        return
    spec = importlib.util.spec_from_file_location(import_name(name), HOME / name / "__init__.py")
    assert spec is not None and spec.loader is not None, f"degan is installed without its package {name}"
    sys.modules[spec.name] = package = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(package)


def _rename(old: str, new: str) -> None:
    sys.modules[new] = module = sys.modules.pop(old)
    module.__name__ = new
    if module.__spec__ is not None:
        module.__spec__.name = new
        module.__package__ = module.__spec__.parent
    for value in vars(module).values():
        # The annotations of a class are looked up in the module of this name.
        if isinstance(value, type) and value.__module__ == old:
            value.__module__ = new


def _redirect_imports() -> None:
    original_import = builtins.__import__

    def redirected(
        name: str,
        globals: Mapping[str, Any] | None = None,
        locals: Mapping[str, Any] | None = None,
        fromlist: Sequence[str] | None = (),
        level: int = 0,
    ) -> ModuleType:
        package = name.partition(".")[0]
        if package in _moved and not level and globals:
            importer = (globals.get("__package__") or "").partition(".")[0]
            if importer == "degan" or (importer in IMPORTED and importer not in _moved):
                module = original_import(import_name(name), globals, locals, fromlist)
                return module if fromlist else sys.modules[import_name(package)]
        return original_import(name, globals, locals, fromlist, level)

    builtins.__import__ = redirected
