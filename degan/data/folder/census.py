"""Builds the census of a folder (`degan.data.census`). Fingerprints are cached as the metadata of `check` is."""

import contextlib
import copy
import functools
import itertools
import logging
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import numpy as np
import PIL
from PIL import Image

from degan.data import history
from degan.data.archives.member import on_disk, open_file
from degan.data.census import Census
from degan.data.dataset_summary import LeftOut
from degan.data.fingerprints import Aliases, Fingerprint
from degan.data.folder import layout, packed, recorded
from degan.data.folder.check import ImageScanner, cache_file, cache_lock, read_cache, sampled_digest, write_cache
from degan.data.folder.image_format import ImageFormat, ImageMetadata
from degan.data.folder.label_lists import LabelLists
from degan.data.folder.outputs import Outputs
from degan.data.folder.patients import PatientResolver, merge_patient_folders
from degan.data.folder.reading import DEFAULT
from degan.data.folder.tree import Folder, ImageFile, read_tree
from degan.data.guesses import Guesses
from degan.data.names import shown
from degan.data.pixels import WIDE_KINDS, kind_of
from degan.errors import DataError, UsageError
from degan.settings.schema.data import FOLDER, NONE, Data

log = logging.getLogger(__name__)

VERSION = 1  # The format version of the cached fingerprints.
# A decoded volume takes much memory.
_THREADS = 2
_REPEAT = "give its layout yourself, with --set data.exclude, data.part_folders, --label-file or --label-column"

# By normalised path: the file's `ImageFile.marks`, and its fingerprint.
_Cached = dict[bytes, tuple[tuple[int, ...], Fingerprint]]


def census(root: Path, formats: Sequence[ImageFormat], data: Data, own: Data) -> Census:
    """List all images below `root`, also those of `data.exclude`, with their patients under both settings.

    Args:
        own: `data` without the settings of an invitation; see `degan.data.census.own_settings`.

    Raises:
        DataError: the site groups by folder, and its own settings do not say which folders those are.
    """
    trees = _read_trees(root, formats, data, own)
    tree = trees[()]
    listed = list(trees.values())
    before = history.load_for_run(data)
    if before is not None and before.binding is not None and before.binding.binds_samples:
        listed = [*recorded.read_trees(root, formats, data), *listed]
    # A file with several links is listed once, so `exclude` may change its path.
    files = list({file.path: file for one in listed for file in one.all_images()}.values())
    headers = _headers(root, files)

    by_folder = []
    if data.group_by == FOLDER:
        by_folder.append(_patient_folders(trees[data.exclude], data, files, headers))
    if own.group_by == FOLDER and own != data:
        try:
            by_folder.append(_patient_folders(trees[own.exclude], own, files, headers))
        except UsageError as error:
            raise DataError(
                f"--group-by folder: an invitation cannot decide the unit of epsilon, so {_REPEAT}; without it: {error}"
            ) from None
        if any(invited and mine and invited != mine for invited, mine in zip(*by_folder, strict=True)):
            log.warning(
                "warning: --group-by folder finds other patients with the invitation's layout; the unit of epsilon "
                "joins both. If the invitation is right, %s",
                _REPEAT,
            )

    namings: list[tuple[str | None, Sequence[str]]] = [(FOLDER, naming) for naming in by_folder]
    for group_by, label_file, file_column in itertools.product(
        {data.group_by, own.group_by} - {FOLDER, NONE}, {None, data.label_file}, {None, data.file_column}
    ):
        plain = Data("folder", label_column=NONE, label_file=label_file, file_column=file_column, group_by=group_by)
        with contextlib.suppress(UsageError):
            lists = LabelLists(tree, LeftOut(), plain, Guesses())
            one_class = layout.FolderLayout([tree], None, "", lists)
            patients = PatientResolver(dict.fromkeys(files, 0), one_class, headers, plain, Guesses())
            namings.append((group_by, patients.of(files, headers)))
    return Census([file.path for file in files], namings, functools.partial(_fingerprints, root, files))


def _read_trees(root: Path, formats: Sequence[ImageFormat], data: Data, own: Data) -> dict[tuple[str, ...], Folder]:
    """Return the tree without `exclude`, with the site's, and with the experiment's."""
    trees = {exclude: Folder(root, "", "") for exclude in [(), own.exclude, data.exclude]}
    for exclude in trees if root.is_dir() else ():
        trees[exclude] = read_tree(
            root,
            formats,
            LeftOut(),
            exclude,
            failed=lambda path, error: None,
            outputs=Outputs(),
        )
    read = packed.find_archives(trees[data.exclude], data)
    if not packed.reads_archives(trees[data.exclude], formats, data):
        return trees

    # These settings change the images' paths, by which folders and label lists name the patients.
    if (data.archives == "classes", data.zip_encoding) != (own.archives == "classes", own.zip_encoding):
        raise DataError(
            "an invitation cannot decide the unit of epsilon, so give its data.archives and data.zip_encoding "
            "yourself, with --set"
        )

    # An invitation cannot hide a shard, but the site can exclude a damaged one.
    archives = sorted({*read, *packed.find_archives(trees[own.exclude], own)})
    image_column = None if data.label_file else data.file_column
    for exclude, tree in trees.items():
        plain = Data(
            "folder",
            exclude=exclude,
            label_column=NONE,
            part_folders={},
            file_column=image_column,
            archives=data.archives,
            zip_encoding=data.zip_encoding,
            skip_unreadable=True,
        )
        trees[exclude] = packed.read_archives(tree, archives, formats, LeftOut(), plain, Guesses())
    return trees


def _patient_folders(
    tree: Folder, data: Data, files: Sequence[ImageFile], headers: Mapping[ImageFile, ImageMetadata]
) -> list[str]:
    """Return each file's patient under `data.group_by: folder`; "" if it has none. Raises UsageError."""
    readable = copy.deepcopy(tree)
    readable.remove({file for file in files if file.names_patient and file not in headers})
    found = merge_patient_folders(
        layout.find(readable, LeftOut(), data, Guesses()),
        # An invitation's class does not stop a folder from being one patient.
        msgspec.structs.replace(data, classes=()),
        lambda some: {file: headers[file] for file in some if file in headers},
        Guesses(),
    )

    # Other settings may read the files that these leave out of a patient's folder.
    names = {file: found.folder_of(file) for file in files}
    folders = {
        next(one for one in reversed(Path(file.path).parents) if one.name == name): name
        for file, name in names.items()
        if name
    }
    return [
        names[file] or next((folders[one] for one in Path(file.path).parents if one in folders), "") for file in files
    ]


def _headers(root: Path, files: Sequence[ImageFile]) -> Mapping[ImageFile, ImageMetadata]:
    """Return the metadata of the readable files whose headers identify a patient."""
    scanner = ImageScanner(root, files, DEFAULT)
    with_header = [file for file in files if file.names_patient]
    with contextlib.suppress(DataError):
        return scanner.check(with_header)
    return scanner.check(list(filter(scanner.is_scanned, with_header)))


def _fingerprints(
    root: Path, files: Sequence[ImageFile], indices: Sequence[int], aliases: Aliases | None
) -> list[Fingerprint]:
    """As `Census.fingerprints`."""
    cache = cache_file(root, f"fingerprints:{VERSION}:{PIL.__version__}:{aliases is not None}:")
    chosen = [files[index] for index in indices]
    with cache_lock(cache):
        cached = read_cache(cache, _Cached)
        known = {
            file: cached[file.key][1] for file in files if file.key in cached and cached[file.key][0] == file.marks
        }
        if new := sorted((file for file in chosen if file not in known), key=lambda file: file.position):
            log.info("identifying the pixels of %s images in %s", f"{len(new):,}", shown(root))
            with ThreadPoolExecutor(_THREADS, thread_name_prefix="images") as pool:
                found = pool.map(lambda file: _fingerprint(root / file.path, file, aliases), new)
                known |= dict(zip(new, found, strict=True))
            write_cache(cache, {file: (file.marks, one) for file, one in known.items() if one.names})
    return [known[file] for file in chosen]


def _fingerprint(path: Path, file: ImageFile, aliases: Aliases | None) -> Fingerprint:
    found = Fingerprint()
    frames = 1
    try:
        for volume in _decode(path, file):
            found.add(volume, aliases)
            frames = max(volume.shape[:3]) if file.reader and file.reader.is_volume else len(volume)
        with open_file(path, file.member) as stream:
            content = sampled_digest(stream)[0]
    except MemoryError:
        raise
    except Exception:  # The decoders raise many exception types.
        return Fingerprint()
    found.add_names([content, *(f"{content}.{frame}" for frame in range(1, frames))])
    return found


def _decode(path: Path, file: ImageFile) -> Iterator[np.ndarray]:
    """Yield each version of a file's values that a converter may write, as (slices, height, width[, channels])."""
    if file.reader is not None:
        with on_disk(path, file.member) as local:
            yield from file.reader.value_versions(local)
    else:
        with open_file(path, file.member) as stream, Image.open(stream) as image:
            is_plain = kind_of(image.mode) in WIDE_KINDS or (
                image.mode in ("L", "RGB") and "transparency" not in image.info
            )
            yield np.asarray(image if is_plain else image.convert("RGBA"))[None]
