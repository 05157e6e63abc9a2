"""Lists a tar file. A compressed one has no random access, so its members are copied."""

import os
import posixpath
import tarfile
import zlib
from pathlib import Path
from typing import IO, cast

import msgspec

from degan.data.archives.member import MAX_MEMBER_BYTES, UNPACK, Block, Copy, Listing, Member, oversized


def read(path: Path, copy: Copy) -> Listing:
    """`tarfile` and the codecs may raise any exception for a damaged file."""
    members = []
    links = []
    end = 0
    with open(path, "rb") as stream, tarfile.open(fileobj=stream) as archive:
        is_compressed = archive.fileobj is not stream
        for info in archive:
            name = os.fsencode(posixpath.normpath(info.name))
            if info.islnk() or info.issym():
                target = posixpath.join(posixpath.dirname(info.name) if info.issym() else "", info.linkname)
                links.append((name, os.fsencode(posixpath.normpath(target))))
            elif info.size > MAX_MEMBER_BYTES:
                members.append(oversized(name, info.size))
            elif (file := archive.extractfile(info)) is not None:
                content = file.read()
                needs_copy = is_compressed or info.issparse()
                block = copy(content) if needs_copy else Block(info.offset_data, info.size, info.size)
                members.append(Member(name, info.size, zlib.crc32(content), block))
            end = info.offset_data + (0 if info.issparse() else info.size)
        _check_end(cast(IO[bytes], archive.fileobj), end)

    by_name = {member.raw_name: member for member in members}
    unresolved = Member(b"", problem=f"is a link, but not to a file in the archive; {UNPACK}")
    members += [msgspec.structs.replace(by_name.get(to, unresolved), raw_name=name) for name, to in links]
    return Listing(members)


def _check_end(stream: IO[bytes], end: int) -> None:
    """Require zeros after the last member: `tarfile` takes a missing or damaged header for the archive's end."""
    if stream.tell() < end + -end % tarfile.BLOCKSIZE + tarfile.BLOCKSIZE:
        raise ValueError("it is truncated")
    while rest := stream.read(2**20):
        if rest.strip(b"\0"):
            raise ValueError(f"invalid header after byte {end:,}")
