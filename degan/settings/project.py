"""Which files travel with `--script` or `--code`: the one rule for hosts, clusters, invitations and submissions.

A file travels with the modules and whole packages of its project that it imports, and with the files and folders that
its strings or arguments name, and so does each of those in turn. Of these, only Python and configuration files travel,
and none that is hidden, looks like a secret, or is in a virtual environment, a run, a study, the data root or behind
a link that leads outside.

The project is the current folder if it contains the file, else the file's folder. Files that nothing refers to stay,
so a site reviews no unrelated code, and a script that needs only its neighbours has the digest of earlier releases.
"""

from __future__ import annotations

import ast
import contextlib
import fnmatch
import os
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from degan.errors import UsageError
from degan.settings import code_option, project_copy, script
from degan.settings.loading import FILE
from degan.settings.schema.experiment import Experiment
from degan.settings.syntax_trees import HOME, SUFFIX, parse_source
from degan.utils.import_names import NAMES

CONFIGURATION = (".yaml", ".yml", ".toml", ".ini", ".cfg", ".gin")
TYPES = (SUFFIX, *CONFIGURATION)
# The entries by which a folder is recognised.
MARKS = {
    "installed packages": ("pyvenv.cfg", "conda-meta"),
    "runs": ("sweep.jsonl", "degan.tar.gz", project_copy.RECORD),
    "studies and their keys": ("password", "passwords.json", "run.key", "ca.key", "queue/records.json"),
}
SECRET, OTHER_TYPE = "may be secret", "may be data"
# `token_mixer.py` and `key_points.yaml` are no secrets.
SECRET_NAME = re.compile(
    r"(^|[._-])((secrets?|credentials?|passwords?)([._-]|$)|(tokens?|(api)?keys?)(\.|$))|\.(env|pem|invite)$|^id_rsa"
)
SECRET_TEXT = re.compile(
    rb"(password|secret|(api|access|secret|private|wandb)[_-]?key|(\b|(hf|api|auth|access|hub)_)token)"
    rb"""["']?[ \t]*[:=][ \t]*["']?(?!(null|none|true|false)\b)\w"""
    rb"|://[\w.-]*:[^\s/@$]+@|PRIVATE KEY-----|BEGIN DEGAN INVITATION",
    re.IGNORECASE,
)
WORD = re.compile(r"[\w./-]+")
MAX_LISTED = 12
MAX_SEARCHED_BYTES = 2**20


class PackedCode(NamedTuple):
    """User code, packed for other machines.

    Attributes:
        files: their content by relative path, the main file first; empty without user code.
        given: the `--code` value, with the main file's relative path.
        left_out: by reason, the paths in the project that do not travel.
    """

    files: dict[str, bytes]
    given: str = ""
    left_out: dict[str, list[str]] = {}

    def words(self, folder: str) -> list[str]:
        """The arguments for a worker that has the files in `folder`."""
        return code_option.to_args(f"{folder}/{self.given}") if self.files else []

    @property
    def plan(self) -> list[str]:
        """Lines on what travels, and on what is left out and why."""
        size_kb = sum(map(len, self.files.values())) / 1e3
        lines = [f"these files travel ({size_kb:,.1f} kB): {', '.join(self.files)}"] if self.files else []
        for why, names in self.left_out.items():
            more = f" and {len(names) - MAX_LISTED:,} more" if names[MAX_LISTED:] else ""
            lines.append(f"left out ({why}): {', '.join(names[:MAX_LISTED])}{more}")
        return [*lines, "to change this, set project.include or project.exclude"] if self.left_out else lines


def pack(given: str | None, experiment: Experiment) -> PackedCode:
    """Pack the code that a launcher's workers need, if any. Raises as `collect`."""
    given = code_option.for_workers(given, experiment)
    if given is None:
        return PackedCode({})
    script.check_steps(experiment)
    return collect(given, experiment, experiment.script.arguments)


def collect(given: str, experiment: Experiment, arguments: Sequence[str]) -> PackedCode:
    """Apply the rule to a `--code` value. Raises UsageError: a file is unreadable, or the files are too large."""
    file = code_option.parse_option(given)[0]
    search = _Search(Path(file).parent.resolve() / Path(file).name, experiment)
    try:
        search.run(list(code_option.files_of(file)), arguments)
        _check_size(search.found, experiment.project.max_mb)
        top = Path(os.path.commonpath([*search.origins, *(path.parent for path in search.found)]))
        files = {path.relative_to(top).as_posix(): path.read_bytes() for path in search.found}
    except OSError as error:
        raise UsageError(f"cannot read {error.filename}: {error.strerror}; add it to project.exclude") from None

    if invalid := project_copy.invalid_names(files):
        raise UsageError(
            f"{invalid[0]} cannot travel: it is compiled, or has an invalid name; add it to project.exclude"
        )
    imports = [os.path.relpath(one, top) for one in search.import_folders[1:] if one in search.origins]
    # A module is found from any working directory, but a file that is opened by its path is not.
    opened = [path for path in search.named if path.suffix != SUFFIX or path not in search.imported]
    files |= project_copy.layout_file(list(files), imports, bool(opened) and code_option.is_script(given))
    return PackedCode(files, next(iter(files)) + given[len(file) :], search.left_out())


def _check_size(paths: Iterable[Path], max_mb: float) -> None:
    sizes_mb = {path: path.stat().st_size / 1e6 for path in paths}
    if (total_mb := sum(sizes_mb.values())) > max_mb:
        largest = sorted(sizes_mb, key=lambda path: -sizes_mb[path])[:3]
        raise UsageError(
            f"project.max_mb: the files that would travel have {total_mb:.3g} MB, more than {max_mb:g}; "
            f"raise it, or add to project.exclude (the largest: {', '.join(map(os.path.relpath, largest))})"
        )


class _Search:
    """Follows the references of a file through its project.

    Attributes:
        found: the files that travel, in order; `imported` and `named` say how they were reached.
        origins: the folders from which a reference led to one of them.
    """

    def __init__(self, main: Path, experiment: Experiment):
        self._root = Path.cwd() if Path.cwd() in main.parents else main.parent
        self._main = main
        self._settings = experiment.project
        self._folders = [one for one in main.parents if one.is_relative_to(self._root)]
        data = experiment.data
        roots = [Path(os.path.realpath(os.path.expanduser(one))) for one in data.site_roots or [data.folder] if one]
        self._data_roots = [one for one in roots if one not in main.parents]
        self._reasons: dict[Path, str] = {}
        self._asked: set[Path] = set()
        self._searched: dict[Path, list[Path]] = {}
        self.import_folders = list(dict.fromkeys(path for one in self._folders for path in (one, one / "src")))
        self.found: list[Path] = []
        self.imported: set[Path] = set()
        self.named: set[Path] = set()
        self.origins: set[Path] = set()

    def run(self, neighbours: Sequence[str], arguments: Sequence[str]) -> None:
        """Find the files. The main file's `neighbours` come first, as in the digests of earlier releases."""
        paths = [self._main.with_name(name) for name in neighbours]
        self._add([self._main, *(one for one in paths if not self._is_excluded(one))], self.imported, self._main.parent)
        for pattern in self._settings.include:
            self._include(pattern)
        for word in (*arguments, *WORD.findall(" ".join(arguments))):
            self._follow_name(word, self._main.parent)

        for path in self.found:
            modules, names = _references(path) if path.stat().st_size < MAX_SEARCHED_BYTES else ((), ())
            for module in sorted(modules):
                level = len(module) - len(module.lstrip("."))
                self._follow_import(module[level:], path.parents[level - 1 : level] if level else self.import_folders)
            for name in sorted(names):
                self._follow_name(name, path.parent)

    def left_out(self) -> dict[str, list[str]]:
        """By reason, the paths that do not travel, the shallowest first."""
        used = {one for path in self.found for one in (path, *path.parents)}
        for folder in {self._root, self._main.parent}:
            for path in map(folder.joinpath, os.listdir(folder) if os.access(folder, os.R_OK) else ()):
                # The settings of an experiment file arrive without the file.
                is_expected = path in used or path.name in ("__pycache__", FILE)
                if not is_expected and (_has_entries(path) if os.path.isdir(path) else path.suffix in TYPES):
                    self._reasons.setdefault(path, _why_not(path) or "neither imported nor named")
        names: dict[str, list[str]] = {}
        for path in sorted(self._reasons.keys() - used, key=lambda path: (len(path.parts), path)):
            names.setdefault(self._reasons[path], []).append(ascii(os.path.relpath(path, self._root))[1:-1])
        return names

    def _add(self, paths: Iterable[Path], reached: set[Path], origin: Path) -> None:
        for path in paths:
            if path not in self.imported and path not in self.named:
                self.found.append(path)
            reached.add(path)
            self.origins.add(origin)

    def _include(self, pattern: str) -> None:
        """Add the files of any type that match. Only a path without wildcards overrides the other reasons."""
        matches = []
        if not Path(pattern).is_absolute() and ".." not in Path(pattern).parts:
            if os.path.exists(self._root / pattern):
                self._asked.add(self._root / pattern)
                matches = [self._root / pattern]
            with contextlib.suppress(ValueError):
                matches = matches or sorted(self._root.glob(pattern))
        if not matches:
            raise UsageError(f"project.include: {pattern} matches nothing in {self._root}; give a path relative to it")
        for match in filter(self._may_travel, matches):
            self._add(self._files_in(match, ("",)), self.named, self._root)

    def _follow_import(self, module: str, folders: Sequence[Path]) -> None:
        first, *rest = module.split(".")
        for folder in folders:
            is_degan = first == "degan" or folder == HOME and first in NAMES
            if is_degan or first in sys.stdlib_module_names and folder != self._main.parent:
                continue
            stems = [folder.joinpath(first, *rest[:depth]) for depth in range(len(rest) + 1)]
            files = [
                one for stem in stems for one in (Path(f"{stem}{SUFFIX}"), stem / "__init__.py") if os.path.isfile(one)
            ]
            # A folder without such files may have the name of an installed package, as `wandb` does.
            if files or os.path.isdir(stems[0]) and any(stems[0].glob(f"*{SUFFIX}")):
                # Code that imports a module called `tokens` asks for it.
                self._add([one for one in files if self._may_travel(one, is_imported=True)], self.imported, folder)
                if os.path.isdir(stems[0]) and not os.path.isfile(f"{stems[0]}{SUFFIX}"):
                    self._follow(stems[0], self.imported, folder)
                return

    def _follow_name(self, name: str, beside: Path) -> None:
        """Follow a string as a path, with or without the suffix of a configuration file, and as a dotted name."""
        if not name or not name.isprintable() or name.startswith("/"):
            return
        for folder in dict.fromkeys([beside, *self._folders]):
            paths = [os.path.join(folder, name + suffix) for suffix in ("", *CONFIGURATION)]
            # The string may be the beginning of a path that the code completes.
            for path in list(filter(os.path.exists, paths)) or filter(os.path.isdir, [os.path.dirname(paths[0])]):
                if (target := Path(os.path.normpath(path))) not in (beside, *self._main.parents):
                    self._follow(target, self.named, folder)
        if dotted := re.fullmatch(r"(\w+)[.:](\w*)[\w.:{}%]*", name):
            # `model.Net` is in model.py, and `model.pt` is not.
            module = self._main.with_name(dotted[1] + SUFFIX)
            if not os.path.isfile(module) or re.search(rf"(def|class) {dotted[2]}[(:]".encode(), module.read_bytes()):
                self._follow_import(dotted[0].replace(":", "."), self.import_folders)

    def _follow(self, path: Path, reached: set[Path], origin: Path) -> None:
        if path not in self._searched:
            self._searched[path] = list(self._files_in(path, TYPES)) if self._may_travel(path) else []
        self._add(self._searched[path], reached, origin)

    def _files_in(self, path: Path, types: tuple[str, ...]) -> Iterator[Path]:
        """The files at or below `path` that may travel; the others are noted."""
        if not path.is_dir():
            if path.name.endswith(types) and path.is_file():
                yield path
            else:
                self._reasons[path] = OTHER_TYPE
            return
        for home, folders, names in os.walk(path):
            folders[:] = [one for one in sorted(folders) if one != "__pycache__" and self._may_travel(Path(home, one))]
            self._reasons |= {Path(home, one): "links to folders" for one in folders if Path(home, one).is_symlink()}
            suffixes = {os.path.splitext(name)[1] for name in names if not name.endswith(types)}
            self._reasons |= {Path(home, f"*{suffix}"): OTHER_TYPE for suffix in suffixes}
            files = (Path(home, name) for name in sorted(names) if name.endswith(types))
            yield from (one for one in files if self._may_travel(one) and one.is_file())

    def _may_travel(self, path: Path, is_imported: bool = False) -> bool:
        """Whether nothing speaks against a path, whatever its type; else the reason is noted."""
        if self._is_excluded(path):
            return False
        # What the user has named is not checked, but what is in it is.
        unchecked = {*self._main.parents, *(one for asked in self._asked for one in (asked, *asked.parents))}
        places = [one for one in (path, *path.parents) if one not in unchecked]
        why = ""
        is_asked = not self._asked.isdisjoint([path, *path.parents])
        if not is_asked or any(one in self._data_roots or os.path.islink(one) for one in places):
            target = Path(os.path.realpath(path))
            places = [one for one in (path, *path.parents, target, *target.parents) if one not in self._main.parents]
            why = self._why_not_at(target)
        if why := why or next(filter(None, (_why_not(one, is_imported) for one in dict.fromkeys(places))), ""):
            self._reasons[path] = why
        return not why

    def _why_not_at(self, target: Path) -> str:
        for root in filter(target.is_relative_to, self._data_roots):
            # The data root may also be a package.
            if not os.path.isfile(root / "__init__.py") or os.path.isfile(target) and target.suffix != SUFFIX:
                return "the data root"
        return "" if target.is_relative_to(self._root) else "outside of the project"

    def _is_excluded(self, path: Path) -> bool:
        relative = Path(os.path.relpath(path, self._root))
        names = [*relative.parts, relative.as_posix(), *(one.as_posix() for one in relative.parents[:-1])]
        if is_excluded := any(fnmatch.filter(names, os.path.normpath(one)) for one in self._settings.exclude):
            self._reasons[path] = "project.exclude"
        return is_excluded


def _why_not(path: Path, is_imported: bool = False) -> str:
    """The reason why a file or folder does not travel, apart from its type and place; "" for none."""
    if path.name.startswith("."):
        return "hidden"
    if SECRET_NAME.search(path.name.lower()) and not is_imported:
        return SECRET
    if not os.path.isdir(path):
        return SECRET if path.suffix != SUFFIX and _has_secret(path) else ""
    if os.path.isfile(path / FILE) and any(path.glob("w[0-9]*/log.txt")):
        return "runs"
    return next((why for why, marks in MARKS.items() if any(os.path.exists(path / one) for one in marks)), "")


def _has_entries(folder: Path) -> bool:
    """Whether a folder holds anything; one that cannot be read may."""
    return not os.access(folder, os.R_OK) or bool(os.listdir(folder))


def _has_secret(path: Path) -> bool:
    if not os.path.isfile(path) or not os.access(path, os.R_OK):
        return False
    with open(path, "rb") as file:
        return bool(SECRET_TEXT.search(file.read(MAX_SEARCHED_BYTES)))


def _references(path: Path) -> tuple[set[str], set[str]]:
    """The modules that a file imports, and its strings; of a configuration file, its words."""
    if path.suffix in CONFIGURATION:
        return set(), set(WORD.findall(re.sub(r"#.*", "", path.read_text("utf-8", "replace"))))
    modules, names = set[str](), set[str]()
    # A package may have a file that nothing imports, and that does not parse.
    with contextlib.suppress(SyntaxError, ValueError):
        for node in ast.walk(parse_source(path.read_bytes() if path.suffix == SUFFIX else "")):
            match node:
                case ast.Import(names=aliases):
                    modules.update(one.name for one in aliases)
                case ast.ImportFrom(module=package, names=aliases, level=level):
                    prefix = "." * level + (f"{package}." if package else "")
                    modules.update(prefix + one.name for one in aliases)
                case ast.Call(
                    func=ast.Name("import_module") | ast.Attribute(attr="import_module"),
                    args=[ast.Constant(str(module)), *_],
                ):
                    modules.update([module] if module[:1].isidentifier() else [])
                case ast.Constant(value=str(text)):
                    names.add(text)
    return modules, names
