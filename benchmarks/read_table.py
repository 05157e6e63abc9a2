"""`python -m benchmarks.read_table`: CPU time of `degan.read_table` against pandas, on tables of 14 columns."""

from __future__ import annotations

import argparse
import functools
import math
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pandas as pd

import degan
from benchmarks.table import finish, show

LIMIT = 5
FORMS = ("plain", "integers", "three decimals", "decimal comma", "mixed", "gzip", "parquet", "jsonl")


def write(form: str, rows: int, folder: Path) -> tuple[Path, list[str], Callable[[Path], pd.DataFrame]]:
    """Write a table; returns its path, its numeric columns, and how pandas reads it."""
    random = np.random.default_rng(0)
    frame = pd.DataFrame(random.uniform(1, 200, (rows, 14)).round(2)).add_prefix("x")
    names = list(frame)
    if form == "parquet":
        frame.to_parquet(path := folder / "table.parquet")
        return path, names, pd.read_parquet
    if form == "jsonl":
        frame.to_json(path := folder / "table.jsonl", orient="records", lines=True)
        return path, names, functools.partial(pd.read_json, lines=True)

    if form == "integers":
        frame = frame.astype(int)
    if form == "mixed":
        frame = frame.mask(random.random(frame.shape) < 0.05)
        frame["x0"] = random.choice(["Elm Road, Bath", "#1 Oak Lane", "Quay"], rows, p=[0.5, 0.01, 0.49])
        frame["x1"] = frame["x1"] > 100
        names.remove("x0")
    path = folder / ("table.csv.gz" if form == "gzip" else "table.csv")
    locale = {"sep": ";", "decimal": ","} if form == "decimal comma" else {}
    # With three decimals, no cell shows whether the point separates thousands.
    frame.to_csv(path, index=False, float_format="%.3f" if form == "three decimals" else None, **locale)
    return path, names, functools.partial(pd.read_csv, **locale)


def measure(form: str, rows: int, turns: int) -> dict:
    """The best of some interleaved turns."""
    ours_s = theirs_s = math.inf
    with tempfile.TemporaryDirectory() as folder:
        path, names, read = write(form, rows, Path(folder))
        for _ in range(turns):
            began_s = time.process_time()
            frame = read(path)
            between_s = time.process_time()
            values = degan.read_table(path, names, defaults=dict.fromkeys(names, math.nan))
            ours_s = min(ours_s, time.process_time() - between_s)
            theirs_s = min(theirs_s, between_s - began_s)
    is_equal = np.array_equal(values, frame[names].to_numpy(np.float32), equal_nan=True)
    return {"form": form, "degan, s": ours_s, "pandas, s": theirs_s, "ratio": ours_s / theirs_s, "equal": is_equal}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--turns", type=int, default=2)
    parser.add_argument("--forms", nargs="+", choices=FORMS, default=FORMS)
    arguments = parser.parse_args()

    rows = [measure(form, arguments.rows, arguments.turns) for form in arguments.forms]
    show(f"{arguments.rows:,} rows", rows)
    bars = [(f"{row['form']}: times pandas", row["ratio"], LIMIT, row["ratio"] <= LIMIT) for row in rows]
    different = sum(not row["equal"] for row in rows)
    return finish("read_table", [*bars, ("different results", different, 0, not different)], {"rows": rows})


if __name__ == "__main__":
    sys.exit(main())
