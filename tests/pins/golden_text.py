"""Compares text with its golden file. After an intended change, run the test with `DEGAN_REWRITE_PINS=1`."""

import difflib
import os
from pathlib import Path

FOLDER = Path(__file__).parent / "golden"


def assert_pinned(name: str, lines: list[str]) -> None:
    path = FOLDER / f"{name}.txt"
    if os.environ.get("DEGAN_REWRITE_PINS"):
        path.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
    pinned = path.read_text(encoding="utf-8").splitlines()
    assert lines == pinned, "\n".join(difflib.unified_diff(pinned, lines, path.name, "found", lineterm=""))
