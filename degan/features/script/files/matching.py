"""Finds the shared tensors in a file by their content, and accounts for the file.

1. A record that equals a whole tensor in some form is that tensor. A constant also needs its key, or its neighbour.
2. The other records are searched for the missing tensors, which may be concatenated or split.
3. What is left is checked for weights that no copy of bytes can mend: converted ones, and those of an earlier step.

A file may have any part of the model. A further copy beside it, such as a teacher, is the script's business.
"""

import bisect
import enum
import io
import tempfile
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch

from degan.features.script.files import containers, forms
from degan.features.script.files.containers import File, Record, read
from degan.features.script.files.forms import FLOATS, Form, Forms, as_bytes, as_values, is_varied, readings
from degan.features.script.files.search import NEEDLE_BYTES, Search
from degan.features.script.weight_history import WINDOW_VALUES, Origin, WeightHistory, window_start

# Quantised or rescaled values have a higher correlation with their source. Fewer values may have it by chance.
MIN_CORRELATION, MIN_CORRELATED_VALUES = 0.9, 16
# Decompressed contents of up to this size stay in memory.
MAX_SPOOLED_BYTES = 2**24


class Problem(enum.Enum):
    """Why a file with this site's weights cannot be mended; each value continues a sentence about the file."""

    FORMAT = "has this site's weights in a format in which degan cannot replace them"
    CONVERTED = "has this site's weights in a converted form, which degan cannot replace"
    EARLIER = "has a copy of this site's own weights from an earlier step, for which there is no joint model"
    OPEN = "has this site's weights, and is still open at the end of the pass"


class Region(NamedTuple):
    """So many bytes of a file, which are those of a form from its byte `first` on."""

    start: int
    size: int
    form: Form
    first: int = 0


class Finding(NamedTuple):
    """What a file has of this site's weights; by default nothing."""

    regions: tuple[Region, ...] = ()
    problem: Problem | None = None


def examine(file: File, history: WeightHistory, live: Forms | None, swapped: Collection[str] = ()) -> Finding:
    """Account for a file.

    Args:
        live: the shared tensors, if they have this site's own values now.
        swapped: the EMAs that the script has copied into their networks.
    """
    with tempfile.SpooledTemporaryFile(MAX_SPOOLED_BYTES) as decoded:
        records = containers.records_of(file, decoded)
        opaque: list[File] = [decoded] if records is not None else [file, decoded]
        opaque = [one for one in opaque if one.seek(0, io.SEEK_END)]

        origins = {name: list(_origins(name, history, file, records or [], opaque)) for name in history.names}
        if any(_is_earlier_copy(found, is_in_pass=live is not None) for found in origins.values()):
            return Finding(problem=Problem.EARLIER)
        found = [one for group in origins.values() for one in group]
        has_trained = any(one.is_live and not one.is_joint for one in found)
        if live is None or (not has_trained and any(one.is_joint and not one.is_live for one in found)):
            return Finding()

        search = Search(_needles(live, live.tensors if opaque else (), FLOATS))
        if any(any(search.find(one, 0, one.seek(0, io.SEEK_END))) for one in opaque):
            return Finding(problem=Problem.FORMAT)
    return _Matcher(file, records or [], live, swapped).finding(history, has_trained)


def _origins(
    name: str, history: WeightHistory, file: File, records: Sequence[Record], opaque: Sequence[File]
) -> Iterator[Origin]:
    """Those of the values in a file that may be a sentinel's."""
    count = history.count(name)
    length = min(count, WINDOW_VALUES)
    places = [
        (file, record.start + window_start(count) * dtype.itemsize, dtype)
        for record in records
        if not record.is_optimiser_state
        for dtype, values in readings(record)
        if values == count and dtype in FLOATS
    ]
    for one in opaque:
        if (size := one.seek(0, io.SEEK_END)) < 2 * count:
            continue
        windows = history.windows(name)
        windows = windows[windows[:, 0] != windows[:, -1]]
        needles: dict[bytes, torch.dtype] = {}
        for dtype in (dtype for dtype in FLOATS if len(windows) and length * dtype.itemsize >= NEEDLE_BYTES):
            heads = as_bytes(windows[:, : NEEDLE_BYTES // dtype.itemsize].to(dtype))
            needles |= dict.fromkeys(heads.view(f"V{NEEDLE_BYTES}").tolist(), dtype)
        places += [(one, offset, needles[needle]) for needle, offset in Search(needles).find(one, 0, size)]

    for source, offset, dtype in places:
        data = read(source, offset, length * dtype.itemsize)
        if len(data) == length * dtype.itemsize and is_varied(window := as_values(data, dtype)):
            yield history.origin(name, window)


def _is_earlier_copy(origins: Sequence[Origin], is_in_pass: bool) -> bool:
    """Whether a file has a sentinel's own values from the past, and not beside the model itself."""
    has_model = any(one.is_joint or (one.is_live and (is_in_pass or not one.is_own)) for one in origins)
    return not has_model and any(one.is_own for one in origins)


def _needles(live: Forms, names: Iterable[str], dtypes: Iterable[torch.dtype]) -> dict[bytes, list[Form]]:
    needles = defaultdict(list)
    for form in (form for dtype in dtypes for name in names for form in live.of(name, dtype)):
        if len(needle := live.needle(form)) == NEEDLE_BYTES and len(set(needle)) > NEEDLE_BYTES // 3:
            needles[needle].append(form)
    return dict(needles)


def _common_ending(name: str, label: str) -> int:
    """The number of trailing components that a tensor's name shares with a key."""
    pairs = zip(reversed(name.split(".")), reversed(label.replace("/", ".").split(".")), strict=False)
    return next((index for index, (ours, theirs) in enumerate([*pairs, ("", ".")]) if ours != theirs))


class _Matcher:
    """Compares the records of one file with the live tensors."""

    def __init__(self, file: File, records: Sequence[Record], live: Forms, swapped: Collection[str]):
        self._file, self._records, self._live, self._swapped = file, records, live, swapped
        names = list(live.tensors)
        self._next = dict(zip(names, names[1:], strict=False))
        self._previous = {after: name for name, after in self._next.items()}

    def finding(self, history: WeightHistory, has_trained: bool) -> Finding:
        whole = self._without_coincidences(self._match_records())
        regions = [Region(self._records[index].start, self._records[index].size, form) for index, form in whole.items()]
        rest = [one for index, one in enumerate(self._records) if index not in whole and not one.is_optimiser_state]
        pieces, is_traced = self._search(rest, self._missing(regions))
        regions += pieces
        starts = sorted(one.start for one in pieces)
        rest = [one for one in rest if bisect.bisect_left(starts, one.start) == bisect.bisect(starts, _last(one))]

        missing = set(self._missing(regions))
        similar = list(self._similar(rest, missing))
        is_converted = is_traced or any(dtype not in FLOATS for _, dtype in similar)
        if has_trained or is_converted:
            is_converted |= bool(similar) or self._names_missing_layer(rest, regions, missing)
        elif any(name in history.names for name, _ in similar):
            # Neither the live model nor a joint one that this process knows.
            return Finding(problem=Problem.EARLIER if history.is_complete else None)
        elif regions:
            is_converted = history.is_complete and (bool(similar) or self._names_missing_layer(rest, regions, missing))
        return Finding(problem=Problem.CONVERTED) if is_converted else Finding(tuple(regions))

    def _missing(self, regions: Sequence[Region]) -> list[str]:
        found = {one.form.name for one in regions}
        return [name for name, one in self._live.tensors.items() if name not in found and one.is_floating_point()]

    def _payload(self, form: Form) -> np.ndarray:
        return forms.payload(self._live.tensors[form.name], form)

    def _holds(self, start: int, data: np.ndarray) -> bool:
        offsets = range(0, len(data), containers.BLOCK_BYTES)
        return all(
            block == data[offset : offset + containers.BLOCK_BYTES].tobytes()
            for offset, block in zip(offsets, containers.blocks(self._file, start, len(data)), strict=True)
        )

    # --- whole records ------------------------------------------------------------------------

    def _match_records(self) -> dict[int, Form]:
        """The form that each record is, by its index."""
        matches: dict[int, Form] = {}
        uses: Counter[str] = Counter()
        for index, record in enumerate(self._records):
            expected = self._next.get(matches[index - 1].name) if index - 1 in matches else None
            ranked = [
                (self._is_swapped(form), self._fit(form, record), form.name == expected, -uses[form.name], form)
                for form in self._candidates(record)
            ]
            for _, fit, is_expected, _, form in sorted(ranked, key=lambda one: one[:4], reverse=True):
                is_known = fit or (is_expected and not record.is_optimiser_state) or is_varied(self._live.sample(form))
                if is_known and self._holds(record.start, self._payload(form)):
                    matches[index] = form
                    uses[form.name] += 1
                    break
        return matches

    def _candidates(self, record: Record) -> Iterator[Form]:
        for dtype, count in readings(record):
            if by_needle := self._live.of_size(dtype, count):
                offset = window_start(count) * dtype.itemsize
                needle = read(self._file, record.start + offset, min(NEEDLE_BYTES, record.size - offset))
                yield from by_needle.get(needle, ())

    def _is_swapped(self, form: Form) -> bool:
        return form.name.partition(".")[0] in self._swapped

    def _fit(self, form: Form, record: Record) -> int:
        names = self._live.aliases[form.name]
        return max((_common_ending(name, label) for name in names for label in record.labels), default=0)

    def _without_coincidences(self, matches: dict[int, Form]) -> dict[int, Form]:
        """Leave out the tensors of a further copy that equal the model's, because this site has not trained them."""
        sizes = {name: one.numel() for name, one in self._live.tensors.items()}

        def is_in_other_copy(index: int) -> bool:
            name = matches[index].name
            for step, neighbours in ((-1, self._previous), (1, self._next)):
                position, expected = index + step, neighbours.get(name)
                while position in matches and matches[position].name == expected:
                    position, expected = position + step, neighbours.get(matches[position].name)
                if expected is not None and position not in matches and 0 <= position < len(self._records):
                    other = self._records[position]
                    is_named = any(_common_ending(expected, label) for label in other.labels)
                    if is_named and any(count == sizes[expected] for _, count in readings(other)):
                        return True
            return False

        uses = Counter(form.name for form in matches.values())
        suspects = {index for index, form in matches.items() if uses[form.name] > 1 and is_in_other_copy(index)}
        certain = {form.name for index, form in matches.items() if index not in suspects}
        return {index: form for index, form in matches.items() if index not in suspects or form.name not in certain}

    # --- concatenated and split tensors -------------------------------------------------------

    def _search(self, records: Sequence[Record], missing: Sequence[str]) -> tuple[list[Region], bool]:
        """The regions of missing tensors in these records, and whether some have left only a trace."""
        if not records or not missing:
            return [], False
        dtypes = {dtype for one in records for dtype, _ in readings(one) if dtype in FLOATS}
        needles = _needles(self._live, missing, dtypes)
        search = Search(needles)
        regions: list[Region] = []
        traces: dict[Form, None] = {}
        for record in records:
            inside = []
            for needle, offset in list(search.find(self._file, record.start, record.size)):
                ranked = sorted(needles[needle], key=self._is_swapped, reverse=True)
                if region := next(filter(None, (self._around(offset, form, record) for form in ranked)), None):
                    inside.append(region)
                else:
                    traces |= dict.fromkeys(ranked)
            regions += [*inside, *self._in_gaps(record, inside, missing)]

        for form in traces:
            if form.name in self._missing(regions):
                regions += self._pieces(form, records)
        return regions, not {form.name for form in traces}.isdisjoint(self._missing(regions))

    def _around(self, offset: int, form: Form, record: Record) -> Region | None:
        """The whole tensor, whose needle is at this offset."""
        data = self._payload(form)
        start = offset - window_start(len(data) // form.dtype.itemsize) * form.dtype.itemsize
        fits = record.start <= start <= record.start + record.size - len(data)
        return Region(start, len(data), form) if fits and self._holds(start, data) else None

    def _in_gaps(self, record: Record, inside: Sequence[Region], missing: Collection[str]) -> Iterator[Region]:
        """The tensors of a flat vector that no search finds, tiny or constant ones, by their neighbours."""
        taken = {one.form.name for one in inside}
        for found in inside:
            for is_forward, neighbours in ((True, self._next), (False, self._previous)):
                region, name = found, neighbours.get(found.form.name)
                while name is not None and name not in taken:
                    for form in self._live.of(name, found.form.dtype)[:1] if name in missing else ():
                        data = self._payload(form)
                        start = region.start + region.size if is_forward else region.start - len(data)
                        if record.start <= start <= record.start + record.size - len(data) and self._holds(start, data):
                            region = Region(start, len(data), form)
                            taken.add(name)
                            yield region
                    name = neighbours.get(name)

    def _pieces(self, form: Form, records: Sequence[Record]) -> list[Region]:
        """The records into which a tensor is split; none unless they have all of it."""
        data = self._payload(form)
        heads = defaultdict(list)
        for record in records:
            if NEEDLE_BYTES <= record.size < len(data) and record.dtype in (None, form.dtype):
                heads[read(self._file, record.start, NEEDLE_BYTES)].append(record)
        pieces = {
            record.start: Region(record.start, record.size, form, first)
            for head, first in Search(heads).find(io.BytesIO(data), 0, len(data))
            for record in heads[head]
            if first + record.size <= len(data) and self._holds(record.start, data[first : first + record.size])
        }
        is_whole = sum({one.first: one.size for one in pieces.values()}.values()) >= len(data)
        return list(pieces.values()) if is_whole else []

    # --- converted tensors --------------------------------------------------------------------

    def _similar(self, records: Sequence[Record], missing: Collection[str]) -> Iterator[tuple[str, torch.dtype]]:
        """Each missing tensor that a record resembles, with the record's type; not if it resembles a found one too."""
        for record in records if missing else ():
            for dtype, count in readings(record):
                names, rows = self._live.standardised(count) if count >= MIN_CORRELATED_VALUES else ([], None)
                if rows is None or not names:
                    continue
                start = record.start + window_start(count) * dtype.itemsize
                values = as_values(read(self._file, start, rows.shape[1] * dtype.itemsize), dtype)
                is_close = (rows @ forms.standardise(values) > MIN_CORRELATION).tolist()
                close = {name for name, is_one in zip(names, is_close, strict=True) if is_one}
                if all(name in missing for name in close):
                    yield from ((name, dtype) for name in close)

    def _names_missing_layer(self, records: Sequence[Record], regions: Sequence[Region], missing: set[str]) -> bool:
        """Whether a record has the key of a layer whose weight is missing, as a packed or quantised layer has."""
        networks = {one.form.name.partition(".")[0] for one in regions}
        weights = [name.split(".") for name in missing if self._live.tensors[name].ndim > 1]
        layers = {".".join(parts[1:-1]) for parts in weights if parts[0] in networks and len(parts) > 2}
        for record in records if layers else ():
            is_packed = record.dtype is not None and not record.dtype.is_floating_point
            if is_packed and any(f".{layer}." in f".{label}" for label in record.labels for layer in layers):
                return True
        return False


def _last(record: Record) -> int:
    return record.start + record.size - 1
