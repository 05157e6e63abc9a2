"""The pictures below a folder, by the folders that hold them, with all that is left out and why.

Links are followed, to files and to folders. A picture is a file with the suffix of DICOM, of NIfTI or of a format that
Pillow reads, in any case. A file without a known suffix is a picture if its first bytes are those of one.
"""

from __future__ import annotations

import errno
import itertools
import os
import re
import stat
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from PIL import Image

from degan.data.dataset_summary import LeftOut
from degan.data.folder import dicom, nifti, patterns
from degan.data.names import normal, shown
from degan.errors import DataError

# Without documents, films and tables, some of which Pillow opens as well.
_FORMATS = {
    *("AVIF", "BMP", "DIB", "GIF", "HEIF", "ICO", "JPEG", "JPEG2000", "MPO", "PCX", "PNG", "PPM", "QOI", "SGI", "TGA"),
    *("TIFF", "WEBP", "XBM", "XPM"),
}
# Files that may hold the labels of the pictures beside them; see `degan.data.folder.label_lists`.
LISTS = re.compile(r"dataset\.json|(?:labels|metadata)\.(?:csv|tsv|jsonl|xlsx?|ods)")
EXCLUDED = "file or folder in data.exclude"
# The readers of pictures.
PILLOW, DICOM, NIFTI = "pillow", "dicom", "nifti"
_SYSTEM = {"thumbs.db", "desktop.ini", "__macosx", "@eadir", "$recycle.bin", "system volume information", "lost+found"}
# Of files that people keep beside their pictures.
_ORDINARY = re.compile(
    r"\.(?:7z|avi|bin|bz2|cfg|csv|db|docx?|gz|h5|hdf5|hei[cf]|html|ini|ipynb|jsonl?|lock|log|mat|md|mov|mp4|npy|npz"
    r"|parquet|pdf|pkl|pth?|py|raw|rst|sh|sqlite|svg|tar|tgz|toml|tsv|txt|xlsx?|xml|xz|ya?ml|zip|zst)"
)


class File(NamedTuple):
    """A picture file: its path relative to the root, that path in the normal form, and what the disk knows of it."""

    path: str
    key: bytes
    size: int
    mtime_ns: int
    ctime_ns: int
    device: int
    inode: int
    reader: str = PILLOW

    @property
    def place(self) -> tuple[int, int]:
        """Equal for two names of one file."""
        return self.device, self.inode

    @property
    def marks(self) -> tuple[int, ...]:
        """Different after a change of the file: a copy that keeps its time has another inode or status time."""
        return self.size, self.mtime_ns, self.ctime_ns, self.inode


@dataclass
class Folder:
    """A folder below `root`, or the pictures of one label in a list. As a text it is its whole path, for messages.

    Attributes:
        path: relative to the root; "" for the root.
        name: of the folder, or the label.
        files, folders: the pictures and the sub-folders here, in the order of their normal names.
        broken, lists: the paths of the links to nothing and of the lists of labels, here.
        others: the paths of the files here that are not images.
        excluded: the patterns of `data.exclude` that have matched here.
    """

    root: Path
    path: str
    name: str
    files: list[File] = field(default_factory=list)
    folders: list[Folder] = field(default_factory=list)
    broken: list[str] = field(default_factory=list)
    lists: list[str] = field(default_factory=list)
    others: list[str] = field(default_factory=list)
    excluded: set[str] = field(default_factory=set)

    def __str__(self) -> str:
        return shown(self.root / self.path)

    @property
    def has_others(self) -> bool:
        return bool(self.others)

    @property
    def has_pictures(self) -> bool:
        return any(folder.files for folder in self.walk())

    @property
    def filled(self) -> list[Folder]:
        """The sub-folders that have pictures."""
        return [folder for folder in self.folders if folder.has_pictures]

    def pictures(self) -> list[File]:
        """All pictures here and below."""
        return [file for folder in self.walk() for file in folder.files]

    def remove(self, files: Collection[File]) -> None:
        """Take these images out, here and below, with the folders that hold no others."""
        self.files = [file for file in self.files if file not in files]
        filled = self.filled
        for folder in filled:
            folder.remove(files)
        emptied = {folder.path for folder in filled if not folder.has_pictures}
        self.folders = [folder for folder in self.folders if folder.path not in emptied]

    def walk(self) -> Iterator[Folder]:
        """This folder and all below."""
        yield self
        for folder in self.folders:
            yield from folder.walk()


def read_tree(
    root: Path,
    left_out: LeftOut,
    exclude: Sequence[str] = (),
    path: str = "",
    above: frozenset[tuple[int, int]] = frozenset(),
    failed: Callable[[str, DataError], None] | None = None,
) -> Folder:
    """A folder with all pictures below; what is no picture goes into `left_out`.

    Args:
        exclude: patterns of the files and folders that are not read.
        path: of the folder, relative to `root`.
        above: device and inode of the folders that contain this one.
        failed: gets the path and the error of an entry that cannot be read; without it the error is raised.

    Raises:
        DataError: a folder or a file cannot be read, or two names differ only in the form of an accent.
    """
    folder = Folder(root, path, os.path.basename(path))
    entries, own_place = _listed(folder)
    above |= {own_place}

    def add(entry: os.DirEntry[str], inner: str) -> None:
        if matching := [pattern for pattern in exclude if patterns.matches(pattern, inner)]:
            folder.excluded.update(matching)
            left_out.add(EXCLUDED, inner)
        elif entry.name.startswith((".", "~$")) or entry.name.lower() in _SYSTEM:
            left_out.add("hidden, or the system's own", inner)
        elif (status := _status(entry)) is None:
            folder.broken.append(inner)
            left_out.add("link to nothing", inner)
        elif (status.st_dev, status.st_ino) in above and stat.S_ISDIR(status.st_mode):
            left_out.add("link to a folder that contains the link", inner)
        elif stat.S_ISDIR(status.st_mode):
            folder.folders.append(read_tree(root, left_out, exclude, inner, above, failed))
        elif not stat.S_ISREG(status.st_mode):
            left_out.add("no file (a socket, a pipe or a device)", inner)
        elif reader := _reader(entry):
            folder.files.append(_file(inner, status, reader))
        else:
            folder.others.append(inner)
            if LISTS.fullmatch(entry.name.lower()):
                folder.lists.append(inner)
            else:
                left_out.add(_reason(_suffix(entry.name)), inner)

    for entry in entries:
        inner = os.path.join(path, entry.name)
        try:
            add(entry, inner)
        except DataError as error:
            if failed is None:
                raise
            failed(inner, error)
    return folder


def file_at(path: Path) -> File | None:
    """One file by itself; None if it is not an image. Raises DataError, OSError: it cannot be read."""
    reader = _reader(path)
    return None if reader is None else _file(path.name, path.stat(), reader)


def names_a_file(path: str) -> bool:
    """Whether a path that leads to nothing has the suffix of a picture or of another ordinary file; n02.fox has not."""
    suffix = _suffix(path)
    is_medical = suffix in (*dicom.SUFFIXES, *nifti.SUFFIXES)
    return is_medical or suffix in Image.registered_extensions() or _ORDINARY.fullmatch(suffix) is not None


def stem_of(path: str) -> str:
    """A path without the suffix of a picture; a UID such as 1.2.840.5 has none."""
    if path.lower().endswith(".nii.gz"):
        return path[: -len(".nii.gz")]
    return os.path.splitext(path)[0] if names_a_file(path) else path


def _listed(folder: Folder) -> tuple[list[os.DirEntry[str]], tuple[int, int]]:
    """The entries of a folder in the order of their normal names, and its device and inode. Raises DataError."""
    try:
        with os.scandir(folder.root / folder.path) as listing:
            entries = sorted(listing, key=lambda entry: normal(entry.name))
        status = os.stat(folder.root / folder.path)
    except OSError as error:
        raise _denied(str(folder), error, "listed") from None
    for one, other in itertools.pairwise(entries):
        if normal(one.name) == normal(other.name):
            raise DataError(
                f"{folder} has two entries {shown(one.name)!r} that differ only in the form of an accent "
                f"({os.fsencode(one.name)!r} and {os.fsencode(other.name)!r}); rename one of them"
            )
    return entries, (status.st_dev, status.st_ino)


def _status(entry: os.DirEntry[str]) -> os.stat_result | None:
    """What the disk knows of an entry; None for a link to nothing. Raises DataError."""
    try:
        return entry.stat()
    except OSError as error:
        if entry.is_symlink() and error.errno in (errno.ENOENT, errno.ELOOP, errno.ENOTDIR):
            return None
        raise _denied(entry.path, error, "read") from None


def _file(path: str, status: os.stat_result, reader: str) -> File:
    times = status.st_mtime_ns, status.st_ctime_ns
    return File(path, normal(path), status.st_size, *times, status.st_dev, status.st_ino, reader)


def _reader(entry: os.DirEntry[str] | Path) -> str | None:
    """The reader of a file; None if it is not an image."""
    if entry.name.lower().endswith(nifti.SUFFIXES):
        return NIFTI
    if _suffix(entry.name) in dicom.SUFFIXES:
        return DICOM
    # Archives name DICOM files by numbers, or by UIDs with dots.
    if not names_a_file(entry.name):
        try:
            with open(os.fspath(entry), "rb") as stream:
                if dicom.begins_like(stream.read(132)):
                    return DICOM
        except OSError as error:
            if not _suffix(entry.name):
                raise _denied(os.fspath(entry), error, "read") from None
    return PILLOW if _is_picture(entry) else None


def _is_picture(entry: os.DirEntry[str] | Path) -> bool:
    if suffix := _suffix(entry.name):
        kind = Image.registered_extensions().get(suffix)
        return kind in _FORMATS and kind in Image.OPEN
    try:
        with Image.open(os.fspath(entry)) as image:
            return image.format in _FORMATS
    except OSError as error:
        if error.errno is not None:
            raise _denied(os.fspath(entry), error, "read") from None
        return False  # Pillow's own OSErrors have no number.
    except Image.DecompressionBombError:
        return True  # A picture, which the look at it refuses with its reason.
    except Exception:  # Pillow's decoders raise many kinds
        return False


def _suffix(path: str) -> str:
    return os.path.splitext(path)[1].lower()


def _reason(suffix: str) -> str:
    """The reason to leave out a file by its suffix. Numbers and the like are one reason: there may be one a file."""
    if not suffix:
        return "no suffix, and not an image"
    return f"suffix {suffix}" if re.fullmatch(r"\.[a-z][a-z0-9_]{0,9}", suffix) else "another suffix"


def _denied(path: str, error: OSError, verb: str) -> DataError:
    return DataError(
        f"{shown(path)} cannot be {verb} ({error.strerror}), and may hold images; "
        "give this user the right to read it, or move it out of data.root"
    )
