"""The copy of a project on another machine: its file names, writing and updating it, and running a script from it.

A project that needs more than the modules beside its main file has a `LAYOUT` file, which is uploaded like any other.
"""

import contextlib
import hashlib
import itertools
import json
import os
import shutil
import stat
import sys
from collections.abc import Collection, Mapping, Sequence
from importlib.machinery import PathFinder
from pathlib import Path, PurePosixPath

import msgspec
from msgspec.structs import replace

from degan.errors import UsageError
from degan.migrations import working_folders
from degan.parsing.syntax_trees import SUFFIX
from degan.settings.loading import FILE
from degan.settings.schema.experiment import Experiment
from degan.utils.atomic import write_atomically
from degan.utils.import_names import importing_from

# The copy's folder within that of a host, a job or a run.
FOLDER = "project"
LAYOUT = ".degan-project.json"
# Lists the files that `write` has written, unlike those that the script has.
RECORD = ".degan-copy.json"
CONFIGURATION = (".yaml", ".yml", ".toml", ".ini", ".cfg", ".gin")
TYPES = (SUFFIX, *CONFIGURATION)
# Python would run these in place of the source that a site has read.
COMPILED = (".pyc", ".pyo", ".so", ".pyd")
MAX_MIRRORED = 1000


class Layout(msgspec.Struct, frozen=True, omit_defaults=True):
    """How a project runs. All paths are relative to its folder.

    Attributes:
        files: the files that have been uploaded, the main file first.
        imports: the folders that it imports from, besides that of the main file.
        works_inside: whether it opens some of the files by a path, so that the working directory must have them.
        links_start: whether it works in a copy that has links to all else in the folder where the worker has started.
        partial: the packages of which some files have not been uploaded.
        executable: the files that have the executable bit.
    """

    files: list[str]
    imports: list[str]
    works_inside: bool
    links_start: bool = False
    partial: list[str] = []
    executable: list[str] = []

    def as_file(self) -> dict[str, bytes]:
        """The `LAYOUT` file by its name, if the project needs one."""
        content = json.dumps(msgspec.to_builtins(self), indent=1)
        return {} if self == Layout(self.files, [], False) else {LAYOUT: f"{content}\n".encode()}


def invalid_names(names: Collection[str]) -> list[str]:
    """The names that are no plain relative paths of distinct files, or that name compiled modules."""
    folders = {str(parent) for name in names for parent in PurePosixPath(name).parents}
    return [
        name
        for name in names
        if not name.isprintable()
        or name in folders
        or name.lower().endswith(COMPILED)
        or any(part in ("", ".", "..", RECORD) or len(part.encode()) > 255 for part in name.split("/"))
    ]


def executable_in(files: Mapping[str, bytes]) -> list[str]:
    """An invalid layout is refused when it is used."""
    with contextlib.suppress(KeyError, msgspec.DecodeError):
        return msgspec.json.decode(files[LAYOUT], type=Layout).executable
    return []


def write(folder: Path, files: Mapping[str, bytes]) -> None:
    """Make `folder` a copy of the files. An earlier copy's are removed; the script's results stay. Raises OSError."""
    written = _written(folder)
    _remove(folder, [name for name in written if name not in files and not _is_result(folder / name, written[name])])
    folder.mkdir(parents=True, exist_ok=True)
    # What is behind a link to a folder is not the copy's.
    own = [name for name in files if not any((folder / one).is_symlink() for one in Path(name).parents[:-1])]
    digests = {name: _digest(files[name]) for name in own}
    write_atomically(folder / RECORD, json.dumps({name: written.get(name, digests[name]) for name in own}))
    executable = executable_in(files)
    for name, digest in digests.items():
        path = folder / name
        # Only a file that the user has edited since the last copy replaces a result.
        is_kept = written.get(name, digest) == digest and _is_result(path, digest)
        if not is_kept and (not path.is_file() or path.read_bytes() != files[name]):
            _remove_bytecode(path)
            path.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(path, files[name])
        if not path.is_symlink() and (name in executable) != bool((mode := path.stat().st_mode) & stat.S_IXUSR):
            # Some file systems have no modes.
            with contextlib.suppress(OSError):
                path.chmod(mode | (mode & 0o444) >> 2 if name in executable else mode & ~0o111)
    write_atomically(folder / RECORD, json.dumps(digests))


def remove(folder: Path) -> None:
    """Remove the files of a copy and its links to installed packages, but not what its script has written."""
    names = [name for name, digest in _written(folder).items() if not _is_result(folder / name, digest)]
    for package in _read_layout(folder / LAYOUT).partial if (folder / LAYOUT).is_file() else ():
        names += [str(one.relative_to(folder)) for one in (folder / package).rglob("*") if one.is_symlink()]
    _remove(folder, [*names, RECORD])


def has_travelled(folder: Path, path: Path) -> bool:
    return path.relative_to(folder).as_posix() in _written(folder)


def edited(folder: Path, project: Path) -> list[str]:
    """The files of a copy that have another content in the project."""
    digests = {name: one for name, one in _written(folder).items() if one and os.access(project / name, os.R_OK)}
    return [name for name in digests if _differs(project / name, digests[name])]


def _written(folder: Path) -> dict[str, str]:
    """The digest of each file of a copy; "" if it is unknown."""
    path = folder / RECORD
    return working_folders.copy_digests(json.loads(path.read_bytes())) if path.is_file() else {}


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def _differs(path: Path, digest: str) -> bool:
    return path.is_file() and _digest(path.read_bytes()) != digest


def _is_result(path: Path, digest: str) -> bool:
    """Whether the script has written a file that is also uploaded, such as a tracked `scores.json`."""
    return (
        bool(digest) and not path.name.endswith((*TYPES, LAYOUT)) and not path.is_symlink() and _differs(path, digest)
    )


def _remove(folder: Path, names: Collection[str]) -> None:
    for name in names:
        (folder / name).unlink(missing_ok=True)
        _remove_bytecode(folder / name)
        # An empty folder could still be imported.
        for parent in Path(name).parents[:-1]:
            with contextlib.suppress(OSError):
                (folder / parent).rmdir()


def _remove_bytecode(path: Path) -> None:
    """Python overlooks a change that keeps a file's size and the second of its last change."""
    shutil.rmtree(path.with_name("__pycache__"), ignore_errors=True)


def layout_of(file: str) -> tuple[Path, Layout] | None:
    """The folder and the layout of the copy whose main file this is; None if it has none. Raises UsageError."""
    main = Path(os.path.abspath(file))
    for folder in main.parents:
        path = folder / LAYOUT
        if os.path.isfile(path) and main.is_file() and path.stat().st_uid == main.stat().st_uid:
            layout = _read_layout(path)
            if layout.files[:1] == [main.relative_to(folder).as_posix()]:
                return folder, layout
    return None


def _read_layout(path: Path) -> Layout:
    try:
        layout = msgspec.json.decode(path.read_bytes(), type=Layout)
    except (OSError, msgspec.DecodeError) as error:
        raise UsageError(f"cannot read {path}: {error}; copy the project again") from None
    folders = [*layout.imports, *layout.partial]
    if invalid_names(layout.files) or any(invalid_names([one]) for one in folders if one != "."):
        raise UsageError(f"{path} has an invalid path; copy the project again")
    return layout


def extend_import_path(file: str) -> None:
    """Let this process and its children import what has been uploaded with a file, as if the project were installed."""
    if found := layout_of(file):
        for name in found[1].partial:
            own = [Path(one).relative_to(name) for one in found[1].files if one.startswith(f"{name}/")]
            try:
                _complete(found[0] / name, own)
            except OSError as error:
                print(f"warning: cannot complete {name}: {error}; set project.include", file=sys.stderr)
        for folder in (found[0] / name for name in reversed(found[1].imports)):
            # The context renames degan's packages that clash with the folder's.
            with importing_from(folder):
                sys.path.insert(0, str(folder))
            os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")]))


def _complete(package: Path, own: Sequence[Path]) -> None:
    """Link the missing files of a package, but for modules, from its installed copy; `own` are those that it has."""
    elsewhere = [one for one in map(os.path.realpath, sys.path) if one != os.path.realpath(package.parent)]
    # An editable installation may have a finder of its own.
    specs = (finder.find_spec(package.name, elsewhere if finder is PathFinder else None) for finder in sys.meta_path)
    for installed in (Path(one) for spec in specs if spec for one in spec.submodule_search_locations or ()):
        # An unrelated package may have the same name, as `datasets` does.
        if 2 * sum((installed / one).is_file() for one in own) > len(own):
            for path in installed.rglob("*"):
                if path.is_file() and path.suffix not in (SUFFIX, ".pyc"):
                    _link(path, package / path.relative_to(installed))
            return


def _link(target: Path, link: Path) -> None:
    if not os.path.lexists(link):
        # Several workers may share the copy.
        with contextlib.suppress(FileExistsError):
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(target)


def link_rest(source: Path, copy: Path, run: Path, is_mirrored: bool = False) -> None:
    """Give the copy of a folder links to what it lacks, except to the run folder, which would be a loop.

    Within a folder that has been uploaded, subfolders are mirrored, because `os.walk` would skip a link to one. So is
    a small folder, which may hold earlier results: `shutil.rmtree` refuses a link.
    """
    for path in source.iterdir() if os.access(source, os.R_OK) and source != run else ():
        link = copy / path.name
        if path.name == "__pycache__" or path == run or link.is_symlink() or link.is_file():
            continue
        may_mirror = not path.is_symlink() and not is_run(path) and (is_mirrored or _is_small_folder(path))
        if os.path.isdir(path) and (link.is_dir() or path in run.parents or may_mirror):
            link.mkdir(exist_ok=True)
            link_rest(path, link, run, is_mirrored=path not in run.parents)
        # A package that has not been uploaded must not hide the installed one.
        elif path.name != "__init__.py" and not os.path.isfile(path / "__init__.py"):
            _link(path, link)


def is_run(path: Path) -> bool:
    return os.path.isfile(path / FOLDER / RECORD) or (os.path.isfile(path / FILE) and any(path.glob("w[0-9]*/pid")))


def _is_small_folder(path: Path) -> bool:
    """Not a hidden one, or a package."""
    if path.name.startswith(".") or not os.path.isdir(path) or os.path.isfile(path / "__init__.py"):
        return False
    return not any(itertools.islice(path.rglob("*"), MAX_MIRRORED, None))


def enter(file: str, run: Path, settings: Experiment) -> tuple[str, Experiment] | None:
    """Make a copy in the run folder the working directory, if the code needs its files there and they are not.

    The files that have been uploaded may be read-only, or shared by the experiments of a site.

    Returns:
        The file in that copy, and the settings with paths that are valid there; None if nothing has changed.
    """
    found, start, copy = layout_of(file), Path.cwd(), run.absolute() / FOLDER
    if found is None or found[0].resolve() == start:
        return None
    folder, layout = found[0].resolve(), found[1]
    # A Slurm job has its copy in the run folder already, and needs the links to find its data from there.
    is_in_run = folder == copy.resolve()
    works_inside = layout.works_inside and not is_in_run
    if not works_inside and (not layout.links_start or start in working_folders.on_host(folder.parent).values()):
        return None
    try:
        if not is_in_run:
            write(copy, {name: (folder / name).read_bytes() for name in (*layout.files, LAYOUT)})
        if not works_inside:
            link_rest(start, copy, run.resolve())
            os.chdir(copy)
            return str(copy / layout.files[0]), settings
    except OSError as error:
        raise UsageError(f"cannot copy {folder} to {copy}: {error}; choose another --out") from None

    roots = settings.data.site_roots
    root = tuple(map(_absolute, roots)) if roots else settings.data.folder and _absolute(settings.data.folder)
    secrets = settings.security.folder and _absolute(settings.security.folder)
    data, security = replace(settings.data, root=root), replace(settings.security, folder=secrets)
    os.chdir(copy)
    return str(copy / layout.files[0]), replace(settings, data=data, security=security)


def _absolute(path: str) -> str:
    return os.path.abspath(os.path.expanduser(path))
