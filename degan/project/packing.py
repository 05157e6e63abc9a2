"""Which files are uploaded with `--script` or `--code`: the one rule for hosts, clusters, invitations and submissions.

degan uploads the files that the script imports or names, recursively: modules and whole packages of its project, and
the files and folders in its strings or arguments. Of these, it uploads only Python and configuration files,
and none that is hidden, looks like a secret, or is in a virtual environment, a run, a study, the data root or behind
a link that leads outside. A needed module with a credential is refused.

The project is the current folder if it contains the file, else the file's folder. A study sends nothing else, so a site
reviews no unrelated code, and a script that needs only its neighbours has the digest of earlier releases.

The user's own machines also get the JSON, shell and native sources that the code names, the rest of its packages, and
what git tracks. These extras never cause an error: one that may be secret or data, or does not fit, is listed as
left out.
"""

import ast
import contextlib
import fnmatch
import itertools
import math
import os
import re
import stat
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from degan.errors import UsageError
from degan.parsing import siblings
from degan.parsing.syntax_trees import HOME, SUFFIX
from degan.project import file_kinds, remote_copy
from degan.project.file_kinds import (
    HIDDEN,
    JSON,
    MAX_SEARCHED_BYTES,
    NATIVE,
    OTHER_TYPE,
    SOURCES,
    Checkout,
    why_not,
)
from degan.project.remote_copy import CONFIGURATION, TYPES
from degan.settings import code_option, script
from degan.settings.loading import FILE, dump
from degan.settings.schema.experiment import Experiment
from degan.utils.import_names import NAMES
from degan.utils.paths import outer_path
from degan.utils.spelling import short_list

WORD = re.compile(r"[\w./-]+")
MAX_LISTED = 12
MAX_LINKS = 10_000
# What a file costs besides its content and its name, in a layout and a manifest.
ENTRY_BYTES = 100
INCOMPLETE = "is incomplete; a machine on which this package is installed adds the missing files from there"
WORKS_IN_PLACE = "so the job works where you submit it, not in its copy; do not edit the files that it opens"


class PackedCode(NamedTuple):
    """User code, packed for other machines.

    Attributes:
        files: their content by relative path, the main file first; empty without user code.
        given: the `--code` value, with the main file's relative path.
        left_out: by reason, the paths in the project that are not uploaded.
        notes: more lines for the plan.
    """

    files: dict[str, bytes]
    given: str = ""
    left_out: dict[str, list[str]] = {}
    notes: tuple[str, ...] = ()

    def words(self, folder: str) -> list[str]:
        """The arguments for a worker that has the files in `folder`."""
        return code_option.to_args(f"{folder}/{self.given}") if self.files else []

    @property
    def plan(self) -> list[str]:
        """Lines on what is uploaded, and on what is left out and why."""
        size_kb = sum(map(len, self.files.values())) / 1e3
        lines = [f"these files are uploaded ({size_kb:,.1f} kB): {', '.join(self.files)}"] if self.files else []
        lines += [f"left out ({why}): {short_list(names, MAX_LISTED)}" for why, names in self.left_out.items()]
        if self.left_out:
            lines.append("to change this, set project.include or project.exclude")
        return [*lines, *self.notes]


def pack(
    given: str | None,
    experiment: Experiment,
    room_mb: float = math.inf,
    is_shared: bool = False,
    needs_copy: bool = False,
) -> PackedCode:
    """Pack the code for a launcher's workers, if any, with the extras. Raises as `collect`.

    Args:
        room_mb: the launcher's own limit, up to which extras are added.
        is_shared: whether the workers start in the project itself, which the user may edit until then.
        needs_copy: whether they start in a folder that other runs share.
    """
    given = code_option.for_workers(given, experiment)
    if given is None:
        return PackedCode({})
    script.check_steps(experiment)
    with _reading():
        search = _searched(given, experiment, experiment.script.arguments)
        if not is_shared:
            search.check_no_secret()
        # The packages of degan's own checkout must not hide the workers' degan.
        checkout = Checkout() if search.root == HOME else file_kinds.checkout_of(search.root)
        extras = search.add_extras(checkout, 1e6 * min(room_mb, experiment.project.max_mb))
        partial = search.partial_packages()
        notes = [f"{os.path.relpath(one, search.root)} {INCOMPLETE}" for one in partial]
        if checkout.failure:
            notes.append(
                f"warning: git cannot list its files ({checkout.failure}); repair that, or set project.include"
            )

        obstacle = search.why_not_in_copy(experiment)
        if is_shared:
            obstacle = obstacle or search.why_not_linked()
            search.origins.add(search.root)
            notes += [f"warning: {obstacle}, {WORKS_IN_PLACE}"] if obstacle and (search.named or extras) else []
        needs_copy |= is_shared or bool(partial) or any(one.suffix != SUFFIX for one in extras)
        return _packed(given, search, partial, needs_copy and not obstacle, has_modes=True)._replace(notes=tuple(notes))


def collect(given: str, experiment: Experiment, arguments: Sequence[str]) -> PackedCode:
    """Pack a `--code` value without extras. Raises UsageError: a file is unreadable, too large, or has a secret."""
    # Each word is checked as a value that Python assigns to the word before it.
    pairs = itertools.pairwise(re.split(r"[ =]", " ".join(["", *arguments])))
    if any(file_kinds.secret_line(f"{name}={value!r}") for name, value in pairs):
        raise UsageError("script.arguments: every site would get a secret; read it from an environment variable")
    with _reading():
        search = _searched(given, experiment, arguments)
        search.check_no_secret()
        return _packed(given, search)


@contextlib.contextmanager
def _reading() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise UsageError(f"cannot read {error.filename}: {error.strerror}; add it to project.exclude") from None


def _searched(given: str, experiment: Experiment, arguments: Sequence[str]) -> _Search:
    file = code_option.parse_option(given)[0]
    search = _Search(Path(file).parent.resolve() / Path(file).name, experiment)
    search.run(list(siblings.files_of(file)), arguments)
    _check_size(search.found, experiment.project.max_mb)
    return search


def _packed(
    given: str, search: _Search, partial: Sequence[Path] = (), links_start: bool = False, has_modes: bool = False
) -> PackedCode:
    top = Path(os.path.commonpath([*search.origins, *(path.parent for path in search.found)]))
    files = {path.relative_to(top).as_posix(): path.read_bytes() for path in search.found}
    if invalid := remote_copy.invalid_names(files):
        raise UsageError(
            f"{invalid[0]} cannot be uploaded: it is compiled, or has an invalid name; add it to project.exclude"
        )
    imports = [os.path.relpath(one, top) for one in search.import_folders[1:] if one in search.origins]
    # A module is found from any working directory, but a file that is opened by its path is not.
    opened = [path for path in search.named if path.suffix != SUFFIX or path not in search.imported]
    works_inside = bool(opened) and code_option.is_script(given)
    packages = [os.path.relpath(one, top) for one in partial]
    executable = [name for name in files if has_modes and (top / name).stat().st_mode & stat.S_IXUSR]
    files |= remote_copy.Layout(list(files), imports, works_inside, links_start, packages, executable).as_file()
    return PackedCode(files, code_option.with_file(given, next(iter(files))), search.left_out())


def _check_size(paths: Iterable[Path], max_mb: float) -> None:
    sizes_mb = {path: path.stat().st_size / 1e6 for path in paths}
    if (total_mb := sum(sizes_mb.values())) > max_mb:
        largest = sorted(sizes_mb, key=lambda path: -sizes_mb[path])[:3]
        raise UsageError(
            f"project.max_mb: the files that would be uploaded have {total_mb:.3g} MB, more than {max_mb:g}; "
            f"raise it, or add to project.exclude (the largest: {', '.join(map(os.path.relpath, largest))})"
        )


class _Search:
    """Follows the references of a file through its project.

    Attributes:
        found: the files that are uploaded, in order; `imported` and `named` say how they were reached.
        origins: the folders from which a reference led to one of them.
    """

    def __init__(self, main: Path, experiment: Experiment):
        self.root = Path.cwd() if Path.cwd() in main.parents else main.parent
        self._main = main
        self._settings = experiment.project
        self._folders = [one for one in main.parents if one.is_relative_to(self.root)]
        data = experiment.data
        roots = [
            outer_path(os.path.realpath(os.path.expanduser(one))) for one in data.site_roots or [data.folder] if one
        ]
        self._data_roots = [one for one in roots if one not in main.parents]
        self._reasons: dict[Path, str] = {}
        # By folder, the names of the files that were passed over for their type.
        self._others: dict[Path, set[str]] = defaultdict(set)
        self._asked: set[Path] = set()
        self._searched: dict[Path, list[Path]] = {}
        self._packages: set[Path] = set()
        # The paths that strings name, each with the folder that it is relative to.
        self._mentioned: dict[Path, Path] = {}
        self._strings: set[tuple[str, Path]] = set()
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

    def check_no_secret(self) -> None:
        """Refuse a module with a credential, unless its own path is included. Leaving it out would break the code."""
        for path in self.found:
            if path.suffix != SUFFIX or path in self._asked:
                continue
            if line := file_kinds.secret_line(path.read_text("utf-8", "replace")):
                name = os.path.relpath(path, self.root)
                raise UsageError(
                    f"{name} has a secret in line {line}, which other machines would get; read it from an "
                    f"environment variable, or send the file as it is with project.include: [{name}]"
                )

    def left_out(self) -> dict[str, list[str]]:
        """By reason, the paths that are not uploaded, the shallowest first."""
        used = {one for path in self.found for one in (path, *path.parents)}
        for folder in {self.root, self._main.parent}:
            for path in map(folder.joinpath, os.listdir(folder) if os.access(folder, os.R_OK) else ()):
                # The settings of an experiment file arrive without the file.
                is_expected = path in used or path.name in ("__pycache__", FILE)
                if not is_expected and (_has_entries(path) if os.path.isdir(path) else path.suffix in TYPES):
                    self._reasons.setdefault(path, why_not(path) or "neither imported nor named")
        names: dict[str, list[str]] = {}
        for path, why in sorted(self._withheld().items(), key=lambda one: (len(one[0].parts), one)):
            names.setdefault(why, []).append(ascii(os.path.relpath(path, self.root))[1:-1])
        return names

    def _withheld(self) -> dict[Path, str]:
        """The reason for each path that is not uploaded; a pattern stands for a folder's files of another type."""
        used = {one for path in self.found for one in (path, *path.parents)}
        reasons = {path: why for path, why in self._reasons.items() if path not in used}
        decided = set(map(str, (*used, *reasons)))
        for folder, names in self._others.items():
            suffixes = {os.path.splitext(name)[1] for name in names if f"{folder}/{name}" not in decided}
            reasons |= {folder / f"*{suffix}": OTHER_TYPE for suffix in suffixes}
        return reasons

    def add_extras(self, checkout: Checkout, max_bytes: float) -> list[Path]:
        """Add the extras while the project fits into `max_bytes`, and return them."""
        extras, seen = list[Path](), set(self.found)
        room_bytes = max_bytes - self._size_bytes(self.found)
        for group in self._extra_groups(checkout):
            paths = [one for one in group if one not in seen and self._may_be_extra(one)]
            seen.update(group)
            fits = self._size_bytes(paths) <= room_bytes
            for path in paths:
                why = f"beyond {max_bytes / 1e6:g} MB; see project.max_mb"
                if fits and not (why := file_kinds.why_not_unasked(path, self._package_of(path) is not None)):
                    extras.append(path)
                    room_bytes -= self._size_bytes([path])
                else:
                    self._reasons[path] = why
        extras = self._without_broken_packages(extras)
        self.found += extras
        self.origins.update(self._mentioned[one] for one in extras if one in self._mentioned)
        return extras

    def _without_broken_packages(self, extras: list[Path]) -> list[Path]:
        """Leave out a package that is only tracked and lacks a module: it would hide the installed one."""
        lacking = {one for path in self._withheld().keys() - extras if path.suffix == SUFFIX for one in path.parents}
        packages = {path.parent for path in extras if path.name == "__init__.py"} & lacking
        broken = {one for one in packages if one.parent in self.import_folders and one not in self._main.parents}
        self._reasons |= dict.fromkeys(broken, "packages that would lack a module")
        return [path for path in extras if broken.isdisjoint(path.parents) or path in self._mentioned]

    def _extra_groups(self, checkout: Checkout) -> list[list[Path]]:
        """The candidates, the most needed first. The files of a group fit together or not at all."""
        named = [one for one in self._mentioned if one.suffix in (*JSON, *NATIVE, ".sh") or one in checkout.tracked]
        # A native source includes the headers beside it.
        nearby = [
            path for one in named if one.suffix in NATIVE for path in one.parent.iterdir() if path.suffix in NATIVE
        ]
        for folder, names in self._others.items():
            is_configuration = any(part.startswith("conf") for part in Path(os.path.relpath(folder, self.root)).parts)
            types = ("",) if self._package_of(folder) else (*NATIVE, *JSON) if is_configuration else NATIVE
            nearby += [folder / one for one in names if one.endswith(types) and not file_kinds.has_data_suffix(one)]
        ignored = {one for one in nearby if not checkout.ignored.isdisjoint([one, *one.parents])}
        self._reasons |= dict.fromkeys(ignored, "ignored by git")

        sources, rest = defaultdict[str, list[Path]](list), list[Path]()
        for path in sorted(checkout.tracked - {self.root / FILE}):
            if (top := path.relative_to(self.root).parts[0]) != "degan":
                (sources[top] if path.suffix in SOURCES else rest).append(path)
        needed = [[one] for one in sorted({*named, *(set(nearby) - ignored)}) if os.path.isfile(one)]
        tiers = needed, list(sources.values()), [[one] for one in rest]
        return [group for tier in tiers for group in sorted(tier, key=self._size_bytes)]

    def _may_be_extra(self, path: Path) -> bool:
        """Whether nothing but its content can speak against a file; else the reason is noted."""
        # A folder `data` inside of a package holds the package's resources.
        folders = os.path.relpath(self._package_of(path) or path.parent, self.root).lower().split("/")
        is_among_data = path.suffix not in SOURCES and any(map(file_kinds.DATA_FOLDER.search, folders))
        if is_among_data or file_kinds.has_data_suffix(path.name):
            self._others[path.parent].add(path.name)
        elif self._may_travel(path, reads=False):
            if path.is_file() and not remote_copy.invalid_names([os.path.relpath(path, self.root)]):
                return True
            self._reasons[path] = "compiled, no plain file, or an invalid name"
        return False

    def _size_bytes(self, paths: Iterable[Path]) -> int:
        return sum(one.stat().st_size + len(str(one)) - len(str(self.root)) + ENTRY_BYTES for one in paths)

    def _package_of(self, path: Path) -> Path | None:
        return next((one for one in (path, *path.parents) if one in self._packages), None)

    def partial_packages(self) -> list[Path]:
        """The importable packages of which only some files are uploaded."""
        lacking = {one for path, why in self._withheld().items() if why != HIDDEN for one in path.parents}
        packages = (path.parent for path in self.found if path.name == "__init__.py")
        return sorted(one for one in packages if one in lacking and one.parent in self.import_folders)

    def why_not_in_copy(self, experiment: Experiment) -> str:
        """Why a relative path would miss its file in a copy that has links to the current folder; "" if none would."""
        if self.root != Path.cwd():
            return f"{self._main.name} is outside of the current folder"
        strings = {*self._strings, *((word, self.root) for word in WORD.findall(dump(experiment)))}
        for name, beside in sorted(strings):
            # As in `os.path.join("..", "data")`.
            if ("..", beside) in strings and not name.startswith((".", "/")) and os.path.exists(f"../{name}"):
                name = f"../{name}"
            target = Path(os.path.normpath(beside / name))
            if name.startswith("../") and not (target.is_relative_to(self.root) and os.path.exists(target)):
                return f"{name} is outside of the project"
        return ""

    def why_not_linked(self) -> str:
        """Why a copy cannot have links to the rest of the project; "" if it can."""
        for folder in sorted({path.relative_to(self.root).parts[0] for path in self.found}):
            files = (name for _, _, names in os.walk(self.root / folder) for name in names)
            if any(itertools.islice(files, MAX_LINKS, None)):
                return f"{folder} has code among more than {MAX_LINKS:,} files"
        return ""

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
            if os.path.exists(self.root / pattern):
                self._asked.add(self.root / pattern)
                matches = [self.root / pattern]
            with contextlib.suppress(ValueError):
                matches = matches or sorted(self.root.glob(pattern))
        if not matches:
            raise UsageError(f"project.include: {pattern} matches nothing in {self.root}; give a path relative to it")
        for match in filter(self._may_travel, matches):
            self._add(self._files_in(match, ("",)), self.named, self.root)

    def _follow_import(self, module: str, folders: Sequence[Path]) -> None:
        first, *rest = module.split(".")
        for folder in folders:
            is_degan = first == "degan" or (folder == HOME and first in NAMES)
            if is_degan or (first in sys.stdlib_module_names and folder != self._main.parent):
                continue
            stems = [folder.joinpath(first, *rest[:depth]) for depth in range(len(rest) + 1)]
            files = [
                one for stem in stems for one in (Path(f"{stem}{SUFFIX}"), stem / "__init__.py") if os.path.isfile(one)
            ]
            # A folder without such files may have the name of an installed package, as `wandb` does.
            if files or (os.path.isdir(stems[0]) and any(stems[0].glob(f"*{SUFFIX}"))):
                # Code that imports a module called `tokens` asks for it.
                self._add([one for one in files if self._may_travel(one, is_imported=True)], self.imported, folder)
                if os.path.isdir(stems[0]) and not os.path.isfile(f"{stems[0]}{SUFFIX}"):
                    self._follow(stems[0], self.imported, folder)
                    self._packages.add(stems[0])
                return

    def _follow_name(self, name: str, beside: Path) -> None:
        """Follow a string as a path, with or without the suffix of a configuration file, and as a dotted name."""
        if not name or not name.isprintable() or name.startswith("/"):
            return
        self._strings.add((os.path.normpath(name), beside))
        for folder in dict.fromkeys([beside, *self._folders]):
            paths = [os.path.join(folder, name + suffix) for suffix in ("", *CONFIGURATION)]
            # The string may be the beginning of a path that the code completes.
            for path in list(filter(os.path.exists, paths)) or filter(os.path.isdir, [os.path.dirname(paths[0])]):
                if (target := Path(os.path.normpath(path))) not in (beside, *self._main.parents):
                    self._follow(target, self.named, folder)
                    self._mentioned[target] = folder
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
        """The files at or below `path` that may be uploaded; the others are noted."""
        if not path.is_dir():
            if path.name.endswith(types) and path.is_file():
                yield path
            else:
                self._reasons[path] = OTHER_TYPE
            return
        for home, folders, names in os.walk(path):
            folders[:] = [one for one in sorted(folders) if one != "__pycache__" and self._may_travel(Path(home, one))]
            self._reasons |= {Path(home, one): "links to folders" for one in folders if Path(home, one).is_symlink()}
            self._others[Path(home)].update(name for name in names if not name.endswith(types))
            files = (Path(home, name) for name in sorted(names) if name.endswith(types))
            yield from (one for one in files if self._may_travel(one) and one.is_file())

    def _may_travel(self, path: Path, is_imported: bool = False, reads: bool = True) -> bool:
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
        if why := why or next(filter(None, (why_not(one, is_imported, reads) for one in dict.fromkeys(places))), ""):
            self._reasons[path] = why
        return not why

    def _why_not_at(self, target: Path) -> str:
        for root in filter(target.is_relative_to, self._data_roots):
            # The data root may also be a package.
            if not os.path.isfile(root / "__init__.py") or (os.path.isfile(target) and target.suffix != SUFFIX):
                return "the data root"
        return "" if target.is_relative_to(self.root) else "outside of the project"

    def _is_excluded(self, path: Path) -> bool:
        relative = Path(os.path.relpath(path, self.root))
        names = [*relative.parts, relative.as_posix(), *(one.as_posix() for one in relative.parents[:-1])]
        if is_excluded := any(fnmatch.filter(names, os.path.normpath(one)) for one in self._settings.exclude):
            self._reasons[path] = "project.exclude"
        return is_excluded


def _has_entries(folder: Path) -> bool:
    """Whether a folder holds anything; one that cannot be read may."""
    return not os.access(folder, os.R_OK) or bool(os.listdir(folder))


def _references(path: Path) -> tuple[set[str], set[str]]:
    """The modules that a file imports, and its strings; of a configuration file, its words."""
    if path.suffix in CONFIGURATION:
        return set(), set(WORD.findall(re.sub(r"#.*", "", path.read_text("utf-8", "replace"))))
    modules, names = set[str](), set[str]()
    # A package may have a file that nothing imports, and that does not parse.
    with contextlib.suppress(SyntaxError, ValueError):
        for node in ast.walk(ast.parse(path.read_bytes() if path.suffix == SUFFIX else "")):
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
