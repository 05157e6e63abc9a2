"""Writes a model's predictions to a file, batch by batch.

| file | has |
| --- | --- |
| .csv | the columns `file`, `prediction`, and one probability for each class under its name |
| .npz of a classifier | `files`, `predictions`, `probabilities`, `class_names` |
| .npz of any other model | `files`, `outputs`, and `outputs_KEY` for further tensors |

If the outputs of the samples differ in shape, the .npz file has `outputs/0`, `outputs/1` and so on.
"""

import contextlib
import re
import shutil
import tempfile
import zipfile
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import IO

import numpy as np
from numpy.lib import format as npy

from degan.data.names import shown
from degan.trained.prediction.predictor import PROBABILITIES, BatchOutputs

KINDS = (".csv", ".npz")
COLUMNS = ("file", "prediction")
_MONTH = r"(?:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)(?:uary|ruary|ch|il|e|y|ust|t|tember|ober|ember)?"
# A spreadsheet shows these as they are written.
_INTEGER = re.compile("0|-?[1-9][0-9]{0,10}")
# Text that a spreadsheet reads as a formula, number, time, date, boolean or error, or that starts with an apostrophe.
_NEEDS_ESCAPE = re.compile(
    r"\s*(?:[=+\-@'\uff1d\uff0b\uff0d\uff20].*|#(?:N/A|\w+[!?]|DIV/0!)|true|false"
    rf"|[($€£.,]*\d[\d\s.,:/%$€£)-]*(?:e[-+]?\d+|[ap]m)?|(?=.*\d)[\d\s./-]*{_MONTH}[\d\s.,/-]*)\s*",
    re.IGNORECASE | re.DOTALL,
)

# The names of some samples, and their predictions.
Batches = Iterable[tuple[Sequence[str], BatchOutputs]]


def escape_cell(name: str) -> str:
    """Format a name as a cell, with a leading apostrophe if a spreadsheet would otherwise reinterpret it."""
    name = name if name.isprintable() else shown(name)
    return f"'{name}" if _NEEDS_ESCAPE.fullmatch(name) and not _INTEGER.fullmatch(name) else name


def _quote(cell: str) -> str:
    """Quote a CSV cell if necessary, including for spreadsheets that split at semicolons."""
    return '"' + cell.replace('"', '""') + '"' if re.search(r'[",;]|^\s|\s$', cell) else cell


def is_other_table(file: Path) -> bool:
    """Whether a CSV file exists that holds no predictions, such as a label list. Raises OSError."""
    if file.suffix.lower() != ".csv" or not file.is_file():
        return False
    with open(file, encoding="utf-8-sig", errors="replace") as table:
        head = table.readline(1000)
    return bool(head) and not head.startswith(",".join(COLUMNS))


def write_table(file: Path, batches: Batches, classes: Sequence[str]) -> None:
    """Write a classifier's predictions as CSV. Raises OSError."""
    cells = [_quote(escape_cell(name)) for name in classes]
    headers = [f"'{cell}" if cell in COLUMNS else cell for cell in cells]
    with open(file, "w", encoding="utf-8", newline="") as table:
        table.write(",".join([*COLUMNS, *headers]) + "\n")
        for names, outputs in batches:
            for name, row in zip(names, outputs[PROBABILITIES], strict=True):
                numbers = (f"{value:.8g}" for value in row.tolist())
                table.write(",".join([_quote(escape_cell(name)), cells[row.argmax()], *numbers]) + "\n")


def write_arrays(file: Path, batches: Batches, classes: Sequence[str]) -> None:
    """Write an .npz file. Values are spooled beside it first, since a header needs their count. Raises OSError."""
    names: list[str] = []
    labels: list[int] = []
    with contextlib.ExitStack() as stack:
        spools: dict[str, _Spool] = {}
        for batch_names, outputs in batches:
            names += batch_names
            labels += outputs[PROBABILITIES].argmax(axis=1).tolist() if classes else []
            for key, array in outputs.items():
                if key not in spools:
                    spools[key] = _Spool(stack.enter_context(tempfile.TemporaryFile(dir=file.parent)))
                spools[key].add(array)

        texts = {"files": names}
        if classes:
            texts |= {"predictions": [classes[label] for label in labels], "class_names": list(classes)}
        with zipfile.ZipFile(file, "w") as archive:
            for key, values in texts.items():
                with archive.open(f"{key}.npy", "w", force_zip64=True) as member:
                    npy.write_array(member, np.array(values, dtype=str), allow_pickle=False)
            for key, spool in spools.items():
                # Skip an output whose first axis matched the batch size only in some batches, by chance.
                if spool.rows == len(names):
                    spool.write(archive, key)


class _Spool:
    """Buffers the batches of one array in a temporary file."""

    def __init__(self, stream: IO[bytes]) -> None:
        self.rows = 0
        self._stream = stream
        self._forms: list[tuple[tuple[int, ...], np.dtype[np.generic]]] = []

    def add(self, array: np.ndarray) -> None:
        self._stream.write(array.tobytes())
        self._forms.append((array.shape, array.dtype))
        self.rows += len(array)

    def write(self, archive: zipfile.ZipFile, key: str) -> None:
        self._stream.seek(0)
        row_layouts = [(shape[1:], dtype) for shape, dtype in self._forms for _ in range(shape[0])]
        if len(set(row_layouts)) == 1:
            shape, dtype = row_layouts[0]
            with archive.open(f"{key}.npy", "w", force_zip64=True) as member:
                header = {"descr": npy.dtype_to_descr(dtype), "fortran_order": False, "shape": (self.rows, *shape)}
                npy.write_array_header_1_0(member, header)
                shutil.copyfileobj(self._stream, member)
            return
        for number, (shape, dtype) in enumerate(row_layouts):
            row = np.frombuffer(self._stream.read(int(np.prod(shape)) * dtype.itemsize), dtype).reshape(shape)
            with archive.open(f"{key}/{number}.npy", "w", force_zip64=True) as member:
                npy.write_array(member, row, allow_pickle=False)
