"""Groups the members of a WebDataset shard into samples: 7.jpg, 7.cls and 7.json are the image and the fields of 7."""

import itertools
import json
import os
from collections import Counter, defaultdict
from collections.abc import Iterator

import msgspec

from degan.data.archives import index
from degan.data.archives.member import DOWNLOAD_AGAIN, Member, to_cell
from degan.data.dataset_summary import LeftOut
from degan.data.folder.label_lists import MISSING
from degan.data.folder.rows import Row
from degan.data.folder.shards import Shard
from degan.data.folder.tree import is_parquet_list, skip_reason
from degan.data.names import error_line, few, shown
from degan.errors import DataError

_LABEL_SUFFIXES = (".cls", ".cls2", ".class", ".label", ".json")
_FIELD_SUFFIXES = (*_LABEL_SUFFIXES, ".txt", ".id")


def has_fields(shard: Shard) -> bool:
    """Whether an archive is a WebDataset shard with labels or captions, rather than a packed folder."""
    if shard.format != index.TAR or any(not is_parquet_list(name) for name in shard.lists):
        return False
    # Annotations in class folders are often text files, and BIDS gives each volume a JSON file.
    is_flat = not any("/" in name for name, _, _ in shard.images)
    suffixes = _FIELD_SUFFIXES if is_flat and not shard.lists else _LABEL_SUFFIXES
    keys = {_key(name) for name, _ in shard.others if name.lower().endswith(suffixes)}
    return any(_key(name) in keys for name, _, reader in shard.images if is_flat or reader is None)


def read(shard: Shard, image_field: str | None, left_out: LeftOut) -> Iterator[Row]:
    """Yield the samples. Raises DataError if one has several images, and `image_field` does not select one."""
    # A key should have no dot, but those that come from file names often do.
    stems = {name.rpartition(".")[0] for name, _, _ in shard.images}
    stems &= {name.rpartition(".")[0] for name, _ in shard.others}

    repeats = _repeats(shard)

    def split(name: str, member: Member) -> tuple[tuple[str, int], str]:
        stem = name.rpartition(".")[0]
        key = stem if stem in stems else _key(name)
        return (key, repeats.get(member, 0)), name[len(key) + 1 :]

    fields = defaultdict(list)
    for name, member in shard.others:
        if name.lower().endswith(_FIELD_SUFFIXES):
            key, title = split(name, member)
            fields[key].append((title, member))
        else:
            left_out.add(skip_reason(name), os.path.join(shard.path, name))

    images = [(*split(*image[:2]), image) for image in shard.images]
    counts = Counter(key for key, title, _ in images if image_field in (None, title))
    if not counts:
        titles = sorted({title for _, title, _ in images})
        raise DataError(f"{shard} has no image field {image_field!r}; set data.file_column to one of {few(titles)}")
    for key, title, (name, member, reader) in images:
        if image_field not in (None, title):
            left_out.add("image that is not in data.file_column", os.path.join(shard.path, name))
        elif counts[key] > 1:
            titles = sorted({title for other, title, _ in images if other == key})
            fix = f"set data.file_column to one of {few(titles)}" if titles[1:] else "write it with distinct keys"
            raise DataError(f"{shard} has several images with the key {shown(key[0])}; {fix}")
        else:
            cells, problem = _cells(fields.get(key, []))
            checked = msgspec.structs.replace(member, problem=member.problem or problem)
            yield Row(shard, checked, name, cells, reader, repeat=key[1])
    left_out.add(MISSING, *(os.path.join(shard.path, key[0]) for key in fields if key not in counts))


def _repeats(shard: Shard) -> dict[Member, int]:
    """Return each member's `Row.repeat`. If names repeat, only adjacent members form a sample."""
    if len({name for name, _, _ in shard.images}) == len(shard.images):
        return {}
    repeats = {}
    seen: Counter[str] = Counter()
    for key, members in itertools.groupby(shard.listing.members, lambda member: _key(member.name)):
        repeats.update(dict.fromkeys(members, seen[key]))
        seen[key] += 1
    return repeats


def _key(name: str) -> str:
    folder, separator, base_name = name.rpartition("/")
    return folder + separator + base_name.partition(".")[0]


def _cells(fields: list[tuple[str, Member]]) -> tuple[dict[str, str], str]:
    """Return a sample's cells by title, and its `Member.problem`. Each key of a JSON object is a column."""
    cells: dict[str, str] = {}
    for title, member in fields:
        if member.problem:
            return {}, f"has a .{shown(title)} file that {member.problem}"
        try:
            text = member.read().decode("utf-8-sig", "replace" if title.endswith("txt") else "strict")
            value = json.loads(text) if title.lower().endswith("json") else text
            if title.endswith("cls") and not text.strip().isprintable():
                raise ValueError("expected one label")
        except (ValueError, RecursionError) as error:
            return {}, f"has a damaged .{shown(title)} file ({error_line(error)}); {DOWNLOAD_AGAIN}"
        if isinstance(value, dict):
            cells = {key: to_cell(one) for key, one in value.items()} | cells
        else:
            cells[title] = to_cell(value)
    return cells, ""
