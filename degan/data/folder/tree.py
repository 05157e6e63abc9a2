"""Lists the images below a folder as a tree, and records what is skipped and why.

Links to files and folders are followed. An image is a file with the suffix of a given `ImageFormat`, or of a
format that Pillow reads, in any case. A file without a known suffix is identified by its first bytes.
"""

import errno
import io
import itertools
import os
import re
import stat
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from PIL import Image

from degan.data import generated
from degan.data.archives.member import Member, on_disk
from degan.data.dataset_summary import LeftOut
from degan.data.extras import HEIC_SUFFIXES, enable_heic
from degan.data.folder import patterns
from degan.data.folder.image_format import ImageFormat
from degan.data.folder.outputs import OUTPUT, Outputs, is_run
from degan.data.names import normal, shown
from degan.errors import DataError
from degan.utils.advancing import counted
from degan.utils.installing import install_command

# Excludes documents, videos and tables, some of which Pillow can open too.
_FORMATS = {
    *("AVIF", "BMP", "DIB", "GIF", "HEIF", "ICO", "JPEG", "JPEG2000", "MPO", "PCX", "PNG", "PPM", "QOI", "SGI", "TGA"),
    *("TIFF", "WEBP", "XBM", "XPM"),
}
# The names of label lists; see `degan.data.folder.label_lists`.
LABEL_LIST_NAME = re.compile(r"dataset\.json|(?:labels|metadata)\.(?:csv|tsv|jsonl|xlsx?|ods)")
PARQUET_LISTS = ("labels.parquet", "metadata.parquet")
BROKEN_LINK = "link to nothing"
EXCLUDED = "file or folder in data.exclude"
HIDDEN = "hidden, or the system's own"
_SYSTEM_NAMES = {
    "thumbs.db",
    "desktop.ini",
    "__macosx",
    "@eadir",
    "$recycle.bin",
    "system volume information",
    "lost+found",
}
_ARCHIVE_SUFFIXES = (".zip", ".tar", ".tgz", ".gz", ".bz2", ".xz", ".parquet", ".pq")
# The suffixes of images that Pillow does not read, and of files that commonly accompany images.
_COMMON_SUFFIX = re.compile(
    r"\.(?:dcm|dic|dicom|ima|nii"
    r"|7z|avi|bin|bz2|cfg|csv|db|docx?|gz|h5|hdf5|hei[cf]|html|ini|ipynb|jsonl?|lock|log|mat|md|mov|mp4|npy|npz"
    r"|parquet|pdf|pkl|pth?|py|raw|rst|sh|sqlite|svg|tar|tgz|toml|tsv|txt|xlsx?|xml|xz|ya?ml|zip|zst)"
)


class ImageFile(NamedTuple):
    """An image file: its path relative to the root, that path normalised, its stat fields, and its format.

    `reader` is None for an image that Pillow reads. An image in an archive has a `member`, and no inode.
    """

    path: str
    key: bytes
    size: int
    mtime_ns: int
    ctime_ns: int
    device: int
    inode: int
    reader: ImageFormat | None = None
    member: Member | None = None

    @property
    def position(self) -> tuple[str, int]:
        """The sort key for reading an archive from its start to its end."""
        return ("", 0) if self.member is None else (self.member.file, self.member.block.offset)

    @property
    def place(self) -> tuple[int, int]:
        """The device and inode, which are equal for two links to one file."""
        return self.device, self.inode

    @property
    def names_patient(self) -> bool:
        """Whether its format has a header that identifies the patient."""
        return self.reader is not None and self.reader.family_name is not None

    @property
    def marks(self) -> tuple[int, ...]:
        """A fingerprint that changes with the file: a copy that preserves the mtime has a different inode or ctime."""
        return self.size, self.mtime_ns, self.ctime_ns, self.inode if self.member is None else self.member.crc


class Columns(NamedTuple):
    """What Parquet files or WebDataset shards store with their images. `labels` and `cells` are by image path."""

    label_title: str | None
    labels: dict[str, str]
    titles: list[str]
    cells: dict[str, list[str]]


@dataclass
class Folder:
    """A folder below `root`, or the images with one label in a list. `str` gives its full path, for messages.

    Attributes:
        path: relative to the root; "" for the root.
        name: the folder's name, or the label.
        files, folders: the images and sub-folders directly in it, sorted by normalised name.
        broken, lists: the paths of its broken links and of its label lists.
        others: the paths of its files that are not images.
        outer: those of `others` that an archive has outside the folder which wraps its images.
        excluded: the patterns of `data.exclude` that matched in it.
        members: the whole tree's files that are in archives and are not images, by path.
        columns: only in the root of a tree of `degan.data.folder.rows`.
        has_outputs: whether outputs of a run were skipped in it, or below it.
        encoding_warning: only in the root; says that the names from a zip file may be garbled.
    """

    root: Path
    path: str
    name: str
    files: list[ImageFile] = field(default_factory=list)
    folders: list[Folder] = field(default_factory=list)
    broken: list[str] = field(default_factory=list)
    lists: list[str] = field(default_factory=list)
    others: list[str] = field(default_factory=list)
    outer: set[str] = field(default_factory=set)
    excluded: set[str] = field(default_factory=set)
    members: dict[str, Member] = field(default_factory=dict)
    columns: Columns | None = None
    encoding_warning: str = ""
    has_outputs: bool = False

    def __str__(self) -> str:
        return shown(self.root / self.path)

    @property
    def has_others(self) -> bool:
        return bool(self.others)

    @property
    def has_data_files(self) -> bool:
        """Whether it has label lists or archives."""
        return bool(self.lists) or any(path.lower().endswith(_ARCHIVE_SUFFIXES) for path in self.others)

    @property
    def has_images(self) -> bool:
        return any(folder.files for folder in self.walk())

    @property
    def filled(self) -> list[Folder]:
        """The sub-folders that contain images."""
        return [folder for folder in self.folders if folder.has_images]

    def on_disk(self, path: str) -> AbstractContextManager[Path]:
        """Provide a file that is not an image, given by its path relative to the root."""
        return on_disk(self.root / path, self.members.get(os.path.normpath(path)))

    def adopt(self, inner: Folder) -> None:
        """Add a sub-folder, unless it only holds outputs, as `runs` does: it would look like a class without images."""
        self.has_outputs |= inner.has_outputs
        if inner.has_outputs and not any(one.files or one.has_data_files for one in inner.walk()):
            self.excluded.update(*(one.excluded for one in inner.walk()))
        else:
            self.folders.append(inner)

    def all_images(self) -> list[ImageFile]:
        return [file for folder in self.walk() for file in folder.files]

    def remove(self, files: Collection[ImageFile]) -> None:
        """Remove these images recursively, along with the folders that become empty."""
        self.files = [file for file in self.files if file not in files]
        with_images = self.filled
        for folder in with_images:
            folder.remove(files)
        emptied = {folder.path for folder in with_images if not folder.has_images}
        self.folders = [folder for folder in self.folders if folder.path not in emptied]

    def walk(self) -> Iterator[Folder]:
        """Yield this folder and all its descendants."""
        yield self
        for folder in self.folders:
            yield from folder.walk()


def read_tree(
    root: Path,
    formats: Sequence[ImageFormat],
    left_out: LeftOut,
    exclude: Sequence[str] = (),
    path: str = "",
    ancestor_ids: frozenset[tuple[int, int]] = frozenset(),
    failed: Callable[[str, DataError], None] | None = None,
    outputs: Outputs | None = None,
) -> Folder:
    """List a folder recursively. Entries that are not images are counted in `left_out`.

    Args:
        exclude: patterns of the files and folders that are not read.
        path: the folder's path, relative to `root`.
        ancestor_ids: device and inode of the folders that contain this one.
        failed: called with the path and error of an unreadable entry; without it, the error is raised.
        outputs: what is skipped because a run has written it; None for nothing.

    Raises:
        DataError: a folder or file is unreadable, or two names differ only in Unicode normalisation.
    """
    folder = Folder(root, path, os.path.basename(path))
    entries, folder_id = _list_entries(folder)
    ancestor_ids |= {folder_id}
    names = [entry.name for entry in entries]
    if outputs is not None and generated.RECORD in names:
        outputs = outputs.with_record(root, path)
        del entries[names.index(generated.RECORD)]
    is_run_folder = outputs is not None and is_run(root / path, names)
    folder.has_outputs = is_run_folder

    def add(entry: os.DirEntry[str], entry_path: str) -> None:
        if matching := [pattern for pattern in exclude if patterns.matches(pattern, entry_path)]:
            folder.excluded.update(matching)
            left_out.add(EXCLUDED, entry_path)
        elif is_hidden(entry.name):
            left_out.add(HIDDEN, entry_path)
        elif outputs is not None and (reason := outputs.reason(entry_path, is_run_folder)):
            folder.has_outputs = True
            left_out.add(reason, entry_path)
        elif (status := _stat(entry)) is None:
            folder.broken.append(entry_path)
            left_out.add(BROKEN_LINK, entry_path)
        elif (status.st_dev, status.st_ino) in ancestor_ids and stat.S_ISDIR(status.st_mode):
            left_out.add("link to a folder that contains the link", entry_path)
        elif stat.S_ISDIR(status.st_mode):
            folder.adopt(read_tree(root, formats, left_out, exclude, entry_path, ancestor_ids, failed, outputs))
        elif not stat.S_ISREG(status.st_mode):
            left_out.add("no file (a socket, a pipe or a device)", entry_path)
        elif (reader := _reader(entry, formats)) or _is_image(entry):
            folder.files.append(_image_file(entry_path, status, reader))
        else:
            folder.others.append(entry_path)
            if is_label_list(entry.name):
                folder.lists.append(entry_path)
            else:
                left_out.add(OUTPUT if is_run_folder else skip_reason(entry.name), entry_path)

    for entry in counted(entries, f"listing {folder}"):
        entry_path = os.path.join(path, entry.name)
        try:
            add(entry, entry_path)
        except DataError as error:
            if failed is None:
                raise
            failed(entry_path, error)
    return folder


def file_at(path: Path, formats: Sequence[ImageFormat]) -> ImageFile | None:
    """Describe a single file; None if it is not an image. Raises DataError or OSError if it is unreadable."""
    reader = _reader(path, formats)
    return _image_file(path.name, path.stat(), reader) if reader or _is_image(path) else None


def identify_member(member: Member, formats: Sequence[ImageFormat]) -> tuple[bool, ImageFormat | None]:
    """Return whether a member of an archive is an image, and its `ImageFile.reader`, by the rules for files."""
    name = member.name.lower()
    for one in formats:
        if name.endswith(one.suffixes):
            return True, one
    suffix = _suffix(name)
    if _is_image_suffix(suffix):
        return True, None
    if suffix == ".cls" or has_file_suffix(name):
        return False, None

    try:
        content = member.read()
        reader = next((one for one in formats if one.has_signature and one.has_signature(content[:132])), None)
        if reader or suffix:
            return reader is not None, reader
        with Image.open(io.BytesIO(content)) as image:
            return image.format in _FORMATS, None
    except DataError, Image.DecompressionBombError:
        # It may be an image, perhaps named by a UID; the scan will refuse it with the reason.
        return not suffix or suffix[1:].isdecimal(), None
    except Exception:  # Pillow's decoders raise many exception types
        return False, None


def is_hidden(name: str) -> bool:
    return name.startswith((".", "~$")) or name.lower() in _SYSTEM_NAMES


def is_label_list(path: str) -> bool:
    return is_parquet_list(path) or LABEL_LIST_NAME.fullmatch(os.path.basename(path).lower()) is not None


def is_parquet_list(path: str) -> bool:
    return os.path.basename(path).lower() in PARQUET_LISTS


def has_file_suffix(path: str) -> bool:
    """Whether a path has the suffix of an image or another common file type; n02.fox does not."""
    suffix = _suffix(path)
    return suffix in Image.registered_extensions() or _COMMON_SUFFIX.fullmatch(suffix) is not None


def stem_of(path: str) -> str:
    """Strip a known file suffix from a path. A UID such as 1.2.840.5 has none."""
    if path.lower().endswith(".nii.gz"):
        return path[: -len(".nii.gz")]
    return os.path.splitext(path)[0] if has_file_suffix(path) else path


def _list_entries(folder: Folder) -> tuple[list[os.DirEntry[str]], tuple[int, int]]:
    """Return a folder's entries sorted by normalised name, and its device and inode. Raises DataError."""
    try:
        with os.scandir(folder.root / folder.path) as listing:
            entries = sorted(listing, key=lambda entry: normal(entry.name))
        status = os.stat(folder.root / folder.path)
    except OSError as error:
        raise _access_error(str(folder), error, "listed") from None
    for one, other in itertools.pairwise(entries):
        if normal(one.name) == normal(other.name):
            raise DataError(
                f"{folder} has two entries {shown(one.name)!r} that differ only in how an accent is encoded "
                f"({os.fsencode(one.name)!r} and {os.fsencode(other.name)!r}); rename one of them"
            )
    return entries, (status.st_dev, status.st_ino)


def _stat(entry: os.DirEntry[str]) -> os.stat_result | None:
    """Stat an entry; None for a broken link. Raises DataError."""
    try:
        return entry.stat()
    except OSError as error:
        if entry.is_symlink() and error.errno in (errno.ENOENT, errno.ELOOP, errno.ENOTDIR):
            return None
        raise _access_error(entry.path, error, "read") from None


def _image_file(path: str, status: os.stat_result, reader: ImageFormat | None) -> ImageFile:
    times = status.st_mtime_ns, status.st_ctime_ns
    return ImageFile(path, normal(path), status.st_size, *times, status.st_dev, status.st_ino, reader)


def _reader(entry: os.DirEntry[str] | Path, formats: Sequence[ImageFormat]) -> ImageFormat | None:
    """Return the format of a file, if it has one of these."""
    for one in formats:
        if entry.name.lower().endswith(one.suffixes):
            return one
    # Archives name files by numbers, or by UIDs with dots.
    if not has_file_suffix(entry.name):
        try:
            with open(os.fspath(entry), "rb") as stream:
                start = stream.read(132)
            return next((one for one in formats if one.has_signature and one.has_signature(start)), None)
        except OSError as error:
            if not _suffix(entry.name):
                raise _access_error(os.fspath(entry), error, "read") from None
    return None


def _is_image(entry: os.DirEntry[str] | Path) -> bool:
    if suffix := _suffix(entry.name):
        return _is_image_suffix(suffix)
    try:
        with Image.open(os.fspath(entry)) as image:
            return image.format in _FORMATS
    except OSError as error:
        if error.errno is not None:
            raise _access_error(os.fspath(entry), error, "read") from None
        return False  # Pillow's own OSErrors have no errno.
    except Image.DecompressionBombError:
        return True  # It is an image; the scan will refuse it with the reason.
    except Exception:  # Pillow's decoders raise many exception types
        return False


def _is_image_suffix(suffix: str) -> bool:
    if suffix in HEIC_SUFFIXES and enable_heic():
        return True
    kind = Image.registered_extensions().get(suffix)
    return kind in _FORMATS and kind in Image.OPEN


def _suffix(path: str) -> str:
    return os.path.splitext(path)[1].lower()


def skip_reason(path: str) -> str:
    """Return the reason for skipping a file by its suffix. Numeric suffixes share one reason, as each may be unique."""
    if not (suffix := _suffix(path)):
        return "no suffix, and not an image"
    return f"suffix {suffix}" if re.fullmatch(r"\.[a-z][a-z0-9_]{0,9}", suffix) else "another suffix"


def heic_fix(reasons: Collection[str]) -> str:
    """Return a clause that says how to read the skipped HEIC files; "" if there are none."""
    if not any(f"suffix {suffix}" in reasons for suffix in HEIC_SUFFIXES):
        return ""
    return "" if enable_heic() else f"; to read HEIC files, run {install_command('heic')}"


def _access_error(path: str, error: OSError, verb: str) -> DataError:
    return DataError(
        f"{shown(path)} cannot be {verb} ({error.strerror}), and may hold images; give this user read permission, or "
        "move it out of data.root"
    )
