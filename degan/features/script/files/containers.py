"""Where a file keeps its raw tensors. Nothing is unpickled: a pickle is only read as a list of opcodes.

| format | records |
| --- | --- |
| the zip of `torch.save` or TorchScript | its storages |
| safetensors, `.npy`, `.npz` | its arrays |
| pickles, and the legacy format of `torch.save` | the storages and byte strings in them |
| any other | none; it may have checksums or derived values, so it cannot be mended |
"""

import bz2
import contextlib
import gzip
import io
import json
import lzma
import math
import pickletools
import shutil
import struct
import zipfile
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from compression import zstd
from typing import IO, Any, NamedTuple

import numpy as np
import torch

File = IO[bytes]

BLOCK_BYTES = 2**22
ZIP, ZIP_END, ZIP_DESCRIPTOR, NPY, PICKLE = b"PK\3\4", b"PK\5\6", b"PK\7\10", b"\x93NUMPY", b"\x80"
ZIP_END_BYTES, HAS_DESCRIPTOR = 22, 8
LEGACY_MAGIC, LEGACY_PICKLES = 0x1950A86A20F9469CFC6C, 5
DECOMPRESSORS: dict[bytes, Callable[[Any], Any]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ": lzma.open,
    b"\x28\xb5\x2f\xfd": zstd.open,
}
DAMAGED = (
    ValueError,
    LookupError,
    TypeError,
    OverflowError,
    MemoryError,
    EOFError,
    struct.error,
    zipfile.BadZipFile,
    NotImplementedError,
)
UNREADABLE = (*DAMAGED, OSError, RuntimeError, zlib.error, lzma.LZMAError, zstd.ZstdError)
# A longer pickle is a dataset, and would take many seconds to read.
MAX_OPCODES = 2_000_000
MAX_LABELS = 8
# Each type under its names in pickles, safetensors and NumPy. A complex number counts as two real ones.
DTYPES = {
    name: dtype
    for dtype, names in {
        torch.float32: "FloatStorage ComplexFloatStorage F32 C64 <f4 <c8",
        torch.float64: "DoubleStorage ComplexDoubleStorage F64 <f8 <c16",
        torch.float16: "HalfStorage F16 <f2",
        torch.bfloat16: "BFloat16Storage BF16",
        torch.int64: "LongStorage I64 <i8",
        torch.int32: "IntStorage QInt32Storage I32 <i4",
        torch.int16: "ShortStorage I16 <i2",
        torch.int8: "CharStorage QInt8Storage I8 |i1",
        torch.uint8: "ByteStorage QUInt8Storage BoolStorage U8 BOOL |u1 |b1",
    }.items()
    for name in names.split()
}


class Record(NamedTuple):
    """The bytes of one tensor or storage.

    Attributes:
        dtype: None if the format does not say.
        labels: the strings that precede it, among which is its key.
        is_optimiser_state: whether it is inside an optimiser's `state`.
    """

    start: int
    size: int
    dtype: torch.dtype | None = None
    labels: tuple[str, ...] = ()
    is_optimiser_state: bool = False


def read(file: File, start: int, size: int) -> bytes:
    file.seek(start)
    return file.read(size)


def blocks(file: File, start: int, size: int) -> Iterator[bytes]:
    for offset in range(0, size, BLOCK_BYTES):
        yield read(file, start + offset, min(BLOCK_BYTES, size - offset))


def records_of(file: File, decoded: File | None = None) -> list[Record] | None:
    """The records in their order of saving; None for a format that cannot be mended.

    Args:
        decoded: receives what the file holds in compressed or encoded form.
    """
    head, size = read(file, 0, 16), file.seek(0, io.SEEK_END)
    for magic, decompress in DECOMPRESSORS.items():
        if head.startswith(magic) and decoded is not None:
            file.seek(0)
            with contextlib.suppress(*UNREADABLE), decompress(file) as stream:
                shutil.copyfileobj(stream, decoded)

    records = None
    with contextlib.suppress(*DAMAGED):
        if head.startswith(ZIP):
            records = _of_zip(file, size, decoded)
        elif head.startswith(NPY):
            records = [_of_array(file, 0, size)]
        elif head[8:10] == b'{"':
            records = _of_safetensors(file)
        elif head.startswith(PICKLE):
            records = _of_pickles(file, size, decoded)
    return records if all(one.start + one.size <= size for one in records or ()) else None


def _of_safetensors(file: File) -> list[Record]:
    (length,) = struct.unpack("<Q", read(file, 0, 8))
    if length > file.seek(0, io.SEEK_END):
        raise ValueError("not a header")
    header = json.loads(read(file, 8, length))
    header.pop("__metadata__", None)
    spans = {name: one["data_offsets"] for name, one in header.items()}
    return sorted(
        Record(8 + length + first, last - first, DTYPES.get(header[name]["dtype"]), (name,))
        for name, (first, last) in spans.items()
        if last > first
    )


def _of_array(file: File, start: int, end: int, label: str = "") -> Record:
    file.seek(start)
    is_short = np.lib.format.read_magic(file) == (1, 0)
    shape, _, dtype = (np.lib.format.read_array_header_1_0 if is_short else np.lib.format.read_array_header_2_0)(file)
    size = math.prod(shape) * dtype.itemsize
    if dtype.hasobject or file.tell() + size != end:
        # A pickle, or several arrays.
        return Record(file.tell(), end - file.tell(), None, (label,))
    return Record(file.tell(), size, DTYPES.get(dtype.str), (label,))


# --- zip archives -----------------------------------------------------------------------------


def _data_start(file: File, entry: zipfile.ZipInfo) -> int:
    name_bytes, extra_bytes = struct.unpack("<HH", read(file, entry.header_offset + 26, 4))
    return int(entry.header_offset + 30 + name_bytes + extra_bytes)


def _of_zip(file: File, size: int, decoded: File | None) -> list[Record] | None:
    with zipfile.ZipFile(file) as archive:
        entries = archive.infolist()
        for entry in entries:
            if entry.compress_type != zipfile.ZIP_STORED and decoded is not None:
                with contextlib.suppress(*UNREADABLE), archive.open(entry) as stream:
                    shutil.copyfileobj(stream, decoded)
    if entries[0].header_offset or read(file, size - ZIP_END_BYTES, 4) != ZIP_END:
        # The file has more than this archive.
        return None

    stored = [entry for entry in entries if entry.compress_type == zipfile.ZIP_STORED]
    spans = {entry.filename: (_data_start(file, entry), entry.file_size) for entry in stored}
    if all(entry.filename.endswith(".npy") for entry in entries):
        return [_of_array(file, start, start + length, name[:-4]) for name, (start, length) in spans.items()]

    folder = entries[0].filename.partition("/")[0]
    if f"{folder}/data.pkl" not in spans:
        return None
    contents = _Pickles(file, decoded)
    with contextlib.suppress(*DAMAGED):
        contents.read(spans[f"{folder}/data.pkl"][0])
    storages = {f"{folder}/data/{key}": one for key, one in contents.storages.items()}
    records = [storages.get(name, Record(0, 0))._replace(start=start, size=n) for name, (start, n) in spans.items()]
    return [
        *(one for name, one in zip(spans, records, strict=True) if name.rpartition("/")[2].isdecimal()),
        *contents.records,
    ]


def renew_checksums(file: File, changed: Iterable[int]) -> None:
    """If the file is a zip archive, correct the CRCs of the entries that contain these offsets."""
    if read(file, 0, 4) != ZIP:
        return
    offsets = np.sort(np.fromiter(changed, np.int64))
    with zipfile.ZipFile(file) as archive:
        entries, position = archive.infolist(), archive.start_dir

    for entry in entries:
        start = _data_start(file, entry)
        end = start + entry.compress_size
        if offsets.searchsorted(start) < offsets.searchsorted(end):
            checksum = 0
            for block in blocks(file, start, entry.compress_size):
                checksum = zlib.crc32(block, checksum)
            local = entry.header_offset + 14
            if entry.flag_bits & HAS_DESCRIPTOR:
                local = end + 4 if read(file, end, 4) == ZIP_DESCRIPTOR else end
            for place in (local, position + 16):
                file.seek(place)
                file.write(struct.pack("<I", checksum))
        position += 46 + sum(struct.unpack("<HHH", read(file, position + 28, 6)))


# --- pickles ----------------------------------------------------------------------------------


class _Pickles:
    """Reads the pickles of a file.

    Attributes:
        storages: those that the pickles refer to, by key, without a position.
        records: the byte strings.
        atoms: the strings and names of classes since the latest storage or byte string.
        itemsizes: of the storages, by key.
    """

    def __init__(self, file: File, decoded: File | None):
        self._file, self._decoded = file, decoded
        self.storages: dict[str, Record] = {}
        self.records: list[Record] = []
        self.atoms: deque[str] = deque()
        self.itemsizes: dict[str, int] = {}
        self._opcodes = 0
        # The numbers of storages and records before the latest key "state".
        self._before_state: tuple[int, int] | None = None

    def read(self, start: int) -> list[Any]:
        """Read one pickle; returns its strings and long integers. Raises ValueError."""
        self._file.seek(start)
        memo: dict[int, str | None] = {}
        values: list[Any] = []
        top: str | None = None
        for opcode, argument, _ in pickletools.genops(self._file):
            self._opcodes += 1
            if self._opcodes > MAX_OPCODES:
                raise ValueError("too long")
            if opcode.name in ("MEMOIZE", "BINPUT", "LONG_BINPUT"):
                memo[len(memo) if argument is None else int(argument)] = top
                continue
            if opcode.name == "FRAME":
                continue

            top = None
            if opcode.name in ("BINGET", "LONG_BINGET"):
                top = memo.get(int(argument or 0))
            elif opcode.name == "STACK_GLOBAL" and self.atoms:
                top = self.atoms.pop()
                self.atoms.pop()
            elif opcode.name == "BINPERSID":
                self._add_storage()
            elif isinstance(argument, bytes | bytearray):
                self._add_bytes(argument)
            elif opcode.name == "LONG1":
                values.append(argument)
            elif isinstance(argument, str) and self.atoms and self.atoms[-1] == "_codecs encode":
                # The default protocol of `torch.save` writes the bytes of a NumPy array as text.
                if self._decoded is not None:
                    self._decoded.write(argument.encode("latin-1", "replace"))
            elif isinstance(argument, str):
                top = argument
                values.append(argument)
            if top is not None:
                self._add_atom(top)
        return values

    def _add_atom(self, atom: str) -> None:
        self.atoms.append(atom)
        if len(self.atoms) > 2 * MAX_LABELS:
            self.atoms.popleft()
        if atom == "state":
            self._before_state = len(self.storages), len(self.records)
        elif atom == "param_groups" and self._before_state is not None:
            storages, records = self._before_state
            for key in list(self.storages)[storages:]:
                self.storages[key] = self.storages[key]._replace(is_optimiser_state=True)
            self.records[records:] = [one._replace(is_optimiser_state=True) for one in self.records[records:]]
            self._before_state = None

    def _add_storage(self) -> None:
        if len(self.atoms) < 4 or self.atoms[-4] != "storage":
            # The legacy format also refers to the source code of classes.
            return
        *labels, _, kind, key, _ = self.atoms
        kind = kind.rpartition(" ")[2]
        dtype = DTYPES.get(kind)
        self.storages.setdefault(key, Record(0, 0, dtype, tuple(labels[-MAX_LABELS:])))
        self.itemsizes[key] = (dtype.itemsize if dtype else 1) * (2 if kind.startswith("Complex") else 1)
        self.atoms.clear()

    def _add_bytes(self, data: bytes | bytearray) -> None:
        if len(data) < 2:
            return
        start, labels = self._file.tell() - len(data), tuple(self.atoms)
        self.atoms.clear()
        if data.startswith(ZIP):
            # Its checksums would not be renewed.
            if self._decoded is not None:
                self._decoded.write(data)
            return
        inner = [Record(0, len(data))]
        if data.startswith(PICKLE):
            # `pickle.dump` writes each storage in the legacy format.
            with contextlib.suppress(*DAMAGED):
                inner = _of_pickles(io.BytesIO(data), len(data), self._decoded)
        self.records += [one._replace(start=start + one.start, labels=labels + one.labels) for one in inner]


def _of_pickles(file: File, size: int, decoded: File | None) -> list[Record]:
    pickles, position = _Pickles(file, decoded), 0
    storages: list[Record] = []
    while position < size:
        if read(file, position, 1) != PICKLE:
            raise ValueError("not a pickle")
        if pickles.read(position) == [LEGACY_MAGIC]:
            keys = [pickles.read(file.tell()) for _ in range(LEGACY_PICKLES - 1)][-1]
            spans = {}
            for key in keys:
                length = struct.unpack("<q", file.read(8))[0] * pickles.itemsizes[key]
                spans[key] = file.tell(), length
                file.seek(length, io.SEEK_CUR)
            storages += [one._replace(start=spans[key][0], size=spans[key][1]) for key, one in pickles.storages.items()]
            pickles.storages.clear()
        position = file.tell()
    return [*storages, *pickles.records]
