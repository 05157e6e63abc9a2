"""Lists a zip file. Its members are later read by their offsets, so that no other process parses the directory."""

import stat
import struct
import zipfile
from pathlib import Path
from typing import BinaryIO

from degan.data.archives.member import (
    DOWNLOAD_AGAIN,
    MAX_MEMBER_BYTES,
    UNPACK,
    Block,
    Listing,
    ListingOptions,
    Member,
    oversized,
)
from degan.data.names import shown
from degan.errors import DataError

_METHODS = (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED, zipfile.ZIP_BZIP2, zipfile.ZIP_LZMA, zipfile.ZIP_ZSTANDARD)
_ENCRYPTED_FLAG = 0x1
_UTF8_FLAG = 0x800
# `zipfile` decodes undeclared names with this codec. It has all 256 bytes, and no zip file uses it. So a name differs
# from that decoding exactly if Info-ZIP's extra field has replaced it.
_PLACEHOLDER = "iso8859_5"
# The values of `create_system` for FAT, NTFS (in two numberings) and VFAT.
_WINDOWS = (0, 10, 11, 14)
_CODE_PAGES = ("utf-8", "gbk", "cp950", "cp932", "cp949", "cp866", "cp850")
# The lengths of the name and of the extra field, which precede a member's data.
_LOCAL_HEADER = struct.Struct("<26xHH")


def read(path: Path, options: ListingOptions) -> Listing:
    """`zipfile` may raise any exception for a damaged file."""
    with open(path, "rb") as stream, zipfile.ZipFile(stream, metadata_encoding=_PLACEHOLDER) as archive:
        names = {one: one.filename for one in archive.infolist()}
        undeclared = {
            one: _stored_name(one)
            for one, name in names.items()
            if not (one.flag_bits & _UTF8_FLAG or name.isascii() or name != one.orig_filename)
        }
        names |= {one: _decode(raw, "utf-8") or raw.decode("cp437") for one, raw in undeclared.items()}
        # macOS writes UTF-8 without the flag.
        if all(one.create_system not in _WINDOWS and _decode(raw, "utf-8") for one, raw in undeclared.items()):
            undeclared = {}
        if encoding := options.zip_encoding:
            names |= {one: _decode(raw, encoding) for one, raw in undeclared.items()}
            if not all(names[one] for one in undeclared):
                fix = encoding_fix(list(undeclared.values()))
                raise DataError(f"the names in {shown(path)} are not in {encoding}; {fix}")

        paths = {one: name.replace("\\", "/") for one, name in names.items()}
        members = [_member(one, name.encode(), stream) for one, name in paths.items() if not name.endswith("/")]
        return Listing(members, guessed_names=[] if encoding else list(undeclared.values()))


def encoding_fix(names: list[bytes]) -> str:
    """Ask for the encoding, and show a name in each common one that can decode all `names`."""
    example = next(part for part in names[0].split(b"/") if not part.isascii())
    possible = [page for page in _CODE_PAGES if all(_decode(name, page) for name in names)]
    readings = ", ".join(f"{page} for {shown(_decode(example, page))}" for page in possible)
    return f"set data.zip_encoding ({readings}), or unpack it"


def _member(info: zipfile.ZipInfo, name: bytes, stream: BinaryIO) -> Member:
    if info.flag_bits & _ENCRYPTED_FLAG:
        return Member(name, problem=f"is encrypted; {UNPACK}")
    if info.compress_type not in _METHODS:
        return Member(name, problem=f"has an unsupported compression (method {info.compress_type}); {UNPACK}")
    if stat.S_ISLNK(info.external_attr >> 16):
        return Member(name, problem=f"is a link; {UNPACK}")
    if (size := max(info.file_size, info.compress_size)) > MAX_MEMBER_BYTES:
        return oversized(name, size)

    stream.seek(max(0, info.header_offset))
    header = stream.read(_LOCAL_HEADER.size)
    if info.header_offset < 0 or len(header) < _LOCAL_HEADER.size or not header.startswith(b"PK\3\4"):
        return Member(name, problem=f"is damaged (invalid header); {DOWNLOAD_AGAIN}")
    name_bytes, extra_bytes = _LOCAL_HEADER.unpack(header)
    # The directory has no checksum. A damaged name would change a label, and a damaged length hide the next entries.
    listed = _stored_name(info)
    if stream.read(name_bytes).replace(b"\\", b"/") != listed.replace(b"\\", b"/") or b"PK\1\2" in info.comment:
        raise ValueError(f"its directory contradicts the header at byte {info.header_offset:,}")
    offset = stream.tell() + extra_bytes
    block = Block(offset, info.compress_size, info.file_size, info.compress_type or "")
    return Member(name, info.file_size, info.CRC, block)


def _stored_name(info: zipfile.ZipInfo) -> bytes:
    return info.orig_filename.encode("utf-8" if info.flag_bits & _UTF8_FLAG else _PLACEHOLDER)


def _decode(name: bytes, encoding: str) -> str:
    """Return "" for a name that is invalid in this encoding."""
    try:
        return name.decode(encoding)
    except UnicodeError:
        return ""
