"""An archive below `data.root`: its images, and what its name says about its split."""

import functools
import os
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path

from degan.data.archives import index, zip_file
from degan.data.archives.member import UNPACK, ListingOptions, Member
from degan.data.dataset_summary import LeftOut
from degan.data.folder import patterns
from degan.data.folder.conventions import WORD_BOUNDARY, role
from degan.data.folder.image_format import ImageFormat
from degan.data.folder.tree import EXCLUDED, HIDDEN, ImageFile, identify_member, is_hidden, is_label_list
from degan.data.names import few, normal, shown
from degan.errors import DataError
from degan.settings.schema.data import NONE, Data
from degan.utils.paths import outer_path

# As on the Hugging Face Hub: train-00000-of-00003, perhaps with a hash.
_HUB_NAME = re.compile(r"(.*)-\d{5}-of-(\d{5})(?:-\w+)?")
_SHARD_NUMBER = re.compile(r"(?:^|[-_. ]|(?<=shard)|(?<=part))\d+(?:-of-\d+)?$")
# The Hub's converter writes partial-train for a truncated split, and train-part0 for a very large one.
_HUB_AFFIX = re.compile(r"(?<![^/])partial-(?=[^/]+$)|-part\d+$")
# In Chinese and Japanese code pages, a character's second byte can be that of a backslash.
_SPLIT_FOLDER_NAME = re.compile(rb"[\x81-\xfe]\\.*/")


def series_of(name: str) -> tuple[str, int | None]:
    """Return `Shard.series` and `Shard.total` for an archive's name."""
    stem = index.SUFFIX.sub("", name)
    if hub_name := _HUB_NAME.fullmatch(stem):
        return hub_name[1], int(hub_name[2])
    return _SHARD_NUMBER.sub("", stem), None


def without_hub_affix(folder: str) -> str:
    return _HUB_AFFIX.sub("", folder)


class Shard:
    """A listed archive. Raises UsageError if it is unreadable.

    Attributes:
        path: relative to the root; "" if it is the root, or holds it.
        series: its name without the suffix and the shard number.
        total: the number of shards in its series, if its name says so.
        images, others: the members of a zip or tar file that are not hidden, with their normalised paths.
        lists: the paths of the label lists among `others`.
        outside: if the root is a folder in the archive, the other members, by their path from there.
    """

    def __init__(self, root: Path, path: str, formats: Sequence[ImageFormat], data: Data, left_out: LeftOut) -> None:
        self.path = path
        self.file = outer_path(root / path)
        self.format = index.format_of(self.file.name)
        options = ListingOptions(None if data.label_file else data.file_column, data.zip_encoding)
        self.listing, self._status = index.read(self.file, options)
        self.series, self.total = series_of(self.file.name)
        may_merge_classes = any(map(_SPLIT_FOLDER_NAME.search, self.listing.guessed_names))
        if may_merge_classes and data.label_column != NONE:
            raise DataError(f"data.root: {self.encoding_warning}")

        self.outside: dict[str, Member] = {}
        self.images: list[tuple[str, Member, ImageFormat | None]] = []
        self.others: list[tuple[str, Member]] = []
        inner = (root / path).relative_to(self.file).parts
        for member in self.listing.members if self.format != index.PARQUET else ():
            names = [name for name in member.name.split("/") if name not in ("", ".")]
            if ".." in names:
                raise DataError(f"{self}: the path {shown(member.name)} leads out of the archive; {UNPACK}")
            if inner and normal("/".join(names[:-1][: len(inner)])) != normal("/".join(inner)):
                self.outside[os.path.relpath("/" + "/".join(names), "/" + "/".join(inner))] = member
                continue
            names = names[len(inner) :]
            if any(map(is_hidden, names)):
                left_out.add(HIDDEN, member.name)
                continue
            is_image, reader = identify_member(member, formats)
            if is_image:
                self.images.append(("/".join(names), member, reader))
            else:
                self.others.append(("/".join(names), member))
        self.lists = [name for name, _ in self.others if is_label_list(name)]

        if inner and not (self.images or self.others):
            folders = sorted({os.path.dirname(one.name) for one in self.outside.values()} - {""})
            problem = f"data.root: {self} has no folder {shown('/'.join(inner))} (it has {few(folders) or 'none'})"
            raise DataError(f"{problem}; {self.encoding_warning or 'name one of its folders, or the archive itself'}")

    def __str__(self) -> str:
        return shown(self.file)

    @property
    def has_images(self) -> bool:
        return bool(self.listing.members if self.format == index.PARQUET else self.images)

    @functools.cached_property
    def part(self) -> str:
        """The word for a split in its name, as in cifar-train-0001.tar; else its series."""
        words = [word for word in WORD_BOUNDARY.split(self.series) if role(word)]
        # On the Hub, train_extra is a split of its own.
        is_own_split = self.total is not None and "-" not in self.series
        return words[0] if len(words) == 1 and not is_own_split else self.series

    @property
    def class_name(self) -> str:
        """Its class under `data.archives: classes`: its name without the suffix and the word for a split."""
        stem = index.SUFFIX.sub("", self.file.name)
        if role(self.part):
            return re.sub(rf"(?:^|[-_. ]){re.escape(self.part)}", "", stem, count=1).strip("-_. ") or stem
        return stem

    @property
    def encoding_warning(self) -> str:
        if not (names := self.listing.guessed_names):
            return ""
        return (
            f"{self} does not declare the encoding of {len(names):,} names, which may be garbled as UTF-8 or cp437; "
            f"{zip_file.encoding_fix(names)}"
        )

    def image_file(self, path: str, key: str, member: Member, reader: ImageFormat | None) -> ImageFile:
        status = os.stat(member.file) if member.link else self._status
        times = status.st_mtime_ns, status.st_ctime_ns
        return ImageFile(path, normal(key), member.size, *times, 0, 0, reader, member)


class Exclusion:
    """Applies `data.exclude` to members, and collects the patterns that match in `matched`."""

    def __init__(self, exclude: Sequence[str], left_out: LeftOut, matched: set[str]) -> None:
        self._exclude = exclude
        self._left_out = left_out
        self._matched = matched

    def drops(self, shard: Shard, member: Member, path: str) -> bool:
        """Whether a pattern matches the member's unpacked `path`, or its name behind that of its archive."""
        if not self._exclude:
            return False
        paths = path, f"{shard.path or shard.file.name}/{member.name}"
        matching = [one for one in self._exclude if any(patterns.matches(one, each) for each in paths)]
        if matching:
            self._matched.update(matching)
            self._left_out.add(EXCLUDED, path)
        return bool(matching)


def shard_warnings(shards: Sequence[Shard]) -> Iterator[str]:
    if guessed := next((shard for shard in shards if shard.listing.guessed_names), None):
        yield guessed.encoding_warning

    series = defaultdict(list)
    for shard in shards:
        series[os.path.dirname(shard.path), shard.series, shard.total].append(shard)
    for (_, name, total), found in series.items():
        if total is not None and len(found) < total:
            yield f"only {len(found):,} of the {total:,} shards of {shown(name)} are read"

    if linked := [one for shard in shards for one in shard.listing.members if one.link]:
        yield (
            f"{len(linked):,} rows store only a path, so their images are read from there ({shown(linked[0].file)}); "
            "other machines need those files too"
        )

    if copied := [one for shard in shards for one in shard.listing.members if one.block.is_copy]:
        is_tar = index.format_of(copied[0].archive) == index.TAR
        better = "an uncompressed tar file" if is_tar else "a file with compression='none' and the default encoding"
        yield (
            f"the compression of {shown(copied[0].archive)} allows no fast random access, so "
            f"{sum(one.size for one in copied) / 1e6:,.1f} MB are copied to {shown(os.path.dirname(copied[0].file))}; "
            f"{better} needs no copy"
        )
