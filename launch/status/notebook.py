"""The progress of a run in a Jupyter notebook: one output of the cell, updated in place."""

import html
import sys
import time
from collections.abc import Callable
from typing import Any

from launch.status.progress import ProgressBoard

REDRAW_S = 1.0


def is_kernel() -> bool:
    """Whether this process is the kernel of a notebook."""
    return "IPython" in sys.modules and hasattr(sys.modules["IPython"].get_ipython(), "kernel")


class NotebookDisplay:
    """A progress bar above the text that `describe` returns; both are removed at the end."""

    def __init__(self, board: ProgressBoard, describe: Callable[[], str]) -> None:
        self._board = board
        self._describe = describe
        self._drawn_s = time.monotonic()
        self._handle: Any = None

    def __enter__(self) -> NotebookDisplay:
        self._handle = sys.modules["IPython.display"].display(self._content(), raw=True, display_id=True)
        return self

    def __exit__(self, *error: object) -> None:
        self._board.update()
        self._handle.update({"text/plain": "", "text/html": ""}, raw=True)

    def update(self) -> None:
        """Read new log records and redraw, at most every `REDRAW_S` seconds."""
        if time.monotonic() - self._drawn_s >= REDRAW_S:
            self._drawn_s = time.monotonic()
            self._board.update()
            self._handle.update(self._content(), raw=True)

    def _content(self) -> dict[str, str]:
        progress = self._board.progress()
        text = self._describe()
        bar = f'<progress value="{progress.step}" max="{progress.total}" style="width: 24em"></progress>'
        return {"text/plain": text, "text/html": f"{bar}<pre>{html.escape(text)}</pre>"}
