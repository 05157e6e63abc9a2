"""Presents archives as the folder that they would unpack to, so that all rules for folders apply to them.

Archives are read if `data.root` is one, is a folder in one, or is a folder with no images other than previews.
Zip and tar files with folders or a label list are merged into one tree here.
Parquet files and WebDataset shards, whose samples carry their labels, go to `rows`.
"""

import os
from collections.abc import Sequence
from pathlib import Path

from degan.data.archives import index
from degan.data.archives.member import Member
from degan.data.dataset_summary import LeftOut
from degan.data.extras import BY_CODE
from degan.data.folder import rows, webdataset
from degan.data.folder.conventions import role
from degan.data.folder.image_format import ImageFormat
from degan.data.folder.outputs import Outputs
from degan.data.folder.shards import Exclusion, Shard, shard_warnings
from degan.data.folder.tree import Folder, heic_fix, is_label_list, is_parquet_list, read_tree, skip_reason
from degan.data.guesses import Guesses, line
from degan.data.names import few, normal, shown
from degan.errors import DataError, UsageError
from degan.settings.schema.data import Data
from degan.utils.paths import outer_path

NESTED_ARCHIVE = "archive within an archive"
_BESIDE_ARCHIVES = "image beside the archives"
# So few images beside archives are previews, if the archives have this many times more.
_MAX_PREVIEWS = 9
_MIN_IMAGES_PER_PREVIEW = 4


def read_root(root: Path, formats: Sequence[ImageFormat], left_out: LeftOut, data: Data, guesses: Guesses) -> Folder:
    """List the images of `data.root`, on the disk or in archives. Raises UsageError."""
    on_disk = LeftOut()
    tree = Folder(root, "", "")
    if root.is_dir():
        tree = read_tree(root, formats, on_disk, data.exclude, outputs=Outputs())
    archives = find_archives(tree, data)
    if data.archives and not archives:
        guesses.warn("data.archives has no effect, because data.root has no archives; remove it")
    if data.zip_encoding and index.ZIP not in (index.format_of(outer_path(root / one).name) for one in archives):
        guesses.warn("data.zip_encoding has no effect, because data.root has no zip files; remove it")
    if not reads_archives(tree, formats, data):
        left_out.update(on_disk)
        _warn_of_unread(tree, archives, guesses)
        return tree

    if (previews := tree.all_images()) and data.archives is None:
        guess = f"the archives are read, and {len(previews):,} images beside them are not ({shown(previews[0].path)})"
        guesses.warn(
            f"{guess}; to confirm, write {line('archives', 'shards')}; to read the images instead, add the archives "
            "to data.exclude"
        )

    # `read_archives` counts the files that are not images again, without the archives.
    recounted = {skip_reason(path) for folder in tree.walk() for path in folder.others}
    left_out.update({reason: entry for reason, entry in on_disk.items() if reason not in recounted})
    return read_archives(tree, archives, formats, left_out, data, guesses)


def find_archives(tree: Folder, data: Data) -> list[str]:
    """Return the paths of the archives in a tree; [""] if its root is one, or is in one."""
    if not tree.root.is_dir():
        return [""]
    paths = (path for folder in tree.walk() for path in (*folder.others, *folder.broken))
    return [path for path in paths if index.format_of(path) and path != data.label_file]


def reads_archives(tree: Folder, formats: Sequence[ImageFormat], data: Data) -> bool:
    """Whether a run reads the archives of a tree, and not the images beside them."""
    archives = find_archives(tree, data)
    if (archives and data.archives) or is_packed(tree, archives):
        return True

    images = tree.all_images()
    has_classes = sum(len(folder.files) > 1 for folder in tree.walk() if folder is not tree) > 1
    if len(images) > _MAX_PREVIEWS or has_classes or any(one.reader for one in images):
        return False
    count = 0
    for path in archives:
        try:
            shard = Shard(tree.root, path, formats, data, LeftOut())
        except UsageError:
            continue  # `read_archives` or `_warn_of_unread` reports it.
        count += len(shard.listing.members if shard.format == index.PARQUET else shard.images)
    return count > _MIN_IMAGES_PER_PREVIEW * len(images)


def is_packed(tree: Folder, archives: Sequence[str]) -> bool:
    """Whether a tree has only archives. A single image, with a README and shards, illustrates a dataset card."""
    if not tree.has_images:
        return bool(archives)
    first, *others = tree.all_images()
    is_illustration = not others and first.reader is None and (tree.root / "README.md").exists()
    return is_illustration and any(index.format_of(path) != index.ZIP for path in archives)


def read_archives(
    disk: Folder,
    archives: Sequence[str],
    formats: Sequence[ImageFormat],
    left_out: LeftOut,
    data: Data,
    guesses: Guesses,
) -> Folder:
    """Return the tree of the archives' members, with the label lists of `disk`. Raises UsageError."""
    image_column = None if data.label_file else data.file_column
    shards = [Shard(disk.root, path, formats, data, left_out) for path in archives]
    filled = [shard for shard in shards if shard.has_images]
    if not filled:
        raise _no_images_error(shards[0])
    for warning in shard_warnings(filled):
        guesses.warn(warning)

    left_out.add(_BESIDE_ARCHIVES, *(file.path for file in disk.all_images()))
    if empty := [shard.path for shard in shards if not (shard.has_images or is_label_list(shard.path))]:
        guesses.warn(f"no images in {few(empty)}; if that is expected, add it to data.exclude")
    # Messages give true paths, which the user can copy into `data.root`.
    top = _top_folder(filled) if all(shard.images for shard in filled) else ""
    builder = _TreeBuilder(disk.root if filled[0].path else disk.root / top, left_out)
    used = {shard.path for shard in filled}
    for folder in disk.walk():
        builder.tree.excluded |= folder.excluded
        for path in folder.others:
            if path not in used:
                builder.add_other(path, None)

    exclusion = Exclusion(data.exclude, left_out, builder.tree.excluded)
    labelled = next((one for one in filled if one.format == index.PARQUET or webdataset.has_fields(one)), None)
    if labelled is None:
        builder.unpack(filled, top, exclusion, are_classes=data.archives == "classes")
        return builder.tree
    if other := next((one for one in filled if one.format != labelled.format), None):
        raise DataError(
            f"data.root has images in two formats, in {labelled} and {other}; set data.root to one of them, or add "
            "the other to data.exclude"
        )

    if labelled.format == index.PARQUET:
        samples = [row for shard in filled for row in rows.of_parquet(shard)]
    else:
        samples = [row for shard in filled for row in webdataset.read(shard, image_column, left_out)]
    lists = [path for folder in disk.walk() for path in folder.lists if path not in used]
    tree = Folder(disk.root, "", "", lists=lists, excluded=builder.tree.excluded)
    rows.fill(tree, samples, exclusion, left_out, data, guesses)
    return tree


class _TreeBuilder:
    """Builds the tree that `read_tree` would find after unpacking."""

    def __init__(self, root: Path, left_out: LeftOut) -> None:
        self.tree = Folder(root, "", "")
        self._left_out = left_out
        self._folders = {b"": self.tree}
        self._owners: dict[bytes, Shard] = {}

    def unpack(self, shards: Sequence[Shard], top: str, exclusion: Exclusion, are_classes: bool) -> None:
        base = os.path.commonpath([os.path.dirname(shard.path) for shard in shards])
        for shard in shards:
            # A folder that holds all archives, such as data/, is not a class.
            place = os.path.dirname(shard.path).removeprefix(base).lstrip("/")
            siblings = {one.part for one in shards if os.path.dirname(one.path) == os.path.dirname(shard.path)}
            if len(siblings) > 1 and _needs_folder(shard, top) and (role(shard.part) or not are_classes):
                place = os.path.join(place, shard.part)
            self.tree.members.update(shard.outside)
            self.tree.encoding_warning = self.tree.encoding_warning or shard.encoding_warning

            for name, member, reader in shard.images:
                inner = name.removeprefix(top)
                path = os.path.join(place, _in_class(inner, shard.class_name) if are_classes else inner)
                if not exclusion.drops(shard, member, path):
                    self._claim(path, shard)
                    self._folder(os.path.dirname(path)).files.append(shard.image_file(path, path, member, reader))
            for name, member in shard.others:
                if exclusion.drops(shard, member, path := os.path.join(place, name.removeprefix(top))):
                    continue
                if name in shard.lists and is_parquet_list(name):
                    # Each archive may have its own, also above the top folder.
                    unique = os.path.join(shard.path, path)
                    self._folder(os.path.dirname(path) if name.startswith(top) else place).lists.append(unique)
                    self.tree.members.update({path: member, unique: member})
                    continue
                if name in shard.lists:
                    self._claim(path, shard)
                    # Report damage here: an unreadable list would only be skipped with a warning.
                    member.read()
                self.add_other(path, member)
                if not name.startswith(top):
                    self._folder(os.path.dirname(path)).outer.add(path)

        for folder in self._folders.values():
            folder.files.sort(key=lambda file: file.key)
            folder.folders.sort(key=lambda inner: normal(inner.name))
            folder.lists.sort(key=normal)

    def add_other(self, path: str, member: Member | None) -> None:
        """Add a file that is not an image. One on the disk has no `member`, and belongs to the root."""
        folder = self.tree if member is None else self._folder(os.path.dirname(path))
        if member is not None:
            if path in folder.lists:
                raise member.error("is also beside the archive; remove one of them")
            self.tree.members[path] = member
        folder.others.append(path)
        if is_label_list(path):
            folder.lists.append(path)
        elif member is not None and index.format_of(path) in (index.ZIP, index.TAR):
            self._left_out.add(NESTED_ARCHIVE, path)
        else:
            self._left_out.add(skip_reason(path), path)

    def _claim(self, path: str, shard: Shard) -> None:
        owner = self._owners.get(key := normal(path))
        if owner is shard:
            raise DataError(f"{shard} has two members {shown(path)}; write it again with distinct names")
        if owner is not None:
            raise DataError(
                f"data.root: both {owner} and {shard} have {shown(path)}; set data.root to one of them, or add the "
                f"other to data.exclude; if each is a class, write {line('archives', 'classes')}"
            )
        self._owners[key] = shard

    def _folder(self, path: str) -> Folder:
        if (key := normal(path)) not in self._folders:
            self._folders[key] = Folder(self.tree.root, path, os.path.basename(path), members=self.tree.members)
            self._folder(os.path.dirname(path)).folders.append(self._folders[key])
        return self._folders[key]


def _top_folder(shards: Sequence[Shard]) -> str:
    """Return the prefix of the folders that only wrap the dataset, such as `pets/`; "" if there are none."""
    images = {os.path.dirname(name) for shard in shards for name, _, _ in shard.images}
    lists = {os.path.dirname(name) for shard in shards for name in shard.lists if not is_parquet_list(name)}
    names = os.path.commonpath([*images, *lists]).split("/")
    if len(images) == 1 and not lists:
        # This is the folder of the only class.
        names.pop()
    end = next((depth for depth, name in enumerate(names) if not name or role(name)), len(names))
    return "".join(f"{name}/" for name in names[:end])


def _in_class(path: str, name: str) -> str:
    """Insert a class folder into a path, below the folder of its split if it has one."""
    first, _, rest = path.partition("/")
    return f"{first}/{name}/{rest}" if rest and role(first) else f"{name}/{path}"


def _needs_folder(shard: Shard, top: str) -> bool:
    """Whether only the archive's name gives the split or the class, as for train.zip or cats.zip."""
    folders = {os.path.dirname(name.removeprefix(top)) for name, _, _ in shard.images}
    if role(shard.part):
        tops = {folder.partition("/")[0] for folder in folders}
        return tops != {shard.series} and not all(map(role, tops))
    return folders == {""}


def _no_images_error(shard: Shard) -> DataError:
    if shard.format == index.PARQUET:
        found = f"its columns: {few(list(shard.listing.columns)) or 'none'}"
        expected = "rows with the bytes of an image file"
    else:
        found = f"its files: {few([name for name, _ in shard.others]) or 'none'}"
        expected = "image files, which are not in a further archive" + heic_fix(
            {skip_reason(name) for name, _ in shard.others}
        )
    return DataError(f"data.root: {shard} has no images ({found}); expected {expected}; for other data, {BY_CODE}")


def _warn_of_unread(tree: Folder, archives: Sequence[str], guesses: Guesses) -> None:
    """Warn of archives, except label lists and those that seem to be unpacked into a folder of their name."""
    lists = {path for folder in tree.walk() for path in folder.lists}
    unread = [path for path in archives if path not in lists]
    size = sum(file.stat().st_size for path in unread if (file := tree.root / path).is_file())
    images = tree.all_images()
    if unread and size <= 10 * sum(file.size for file in images):
        folders = {folder.path or tree.root.name for folder in tree.walk() if folder.has_images}
        unread = [path for path in unread if index.SUFFIX.sub("", path) not in folders]
    if unread:
        as_list = "; name a table of labels in data.label_file" if index.PARQUET in map(index.format_of, unread) else ""
        guesses.warn(
            f"{len(unread):,} archives are not read ({few(unread)}), because there are images beside them "
            f"({shown(images[0].path)}); to confirm, add the archives to data.exclude; to read them instead, write "
            f"{line('archives', 'shards')}{as_list}"
        )
