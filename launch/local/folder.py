"""Creates and fills the run folder, and rolls it back if the start fails."""

import contextlib
import shutil
import tempfile
from collections.abc import Iterable
from pathlib import Path

from degan.errors import UsageError, is_out_of_space
from degan.storage.runs.folder import SETTINGS
from degan.utils.atomic import write_atomically


class RunFolder:
    """The run folder, under the path that the user gave."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._created: list[Path] = []
        self._original_contents: dict[Path, bytes | None] = {}

    @property
    def settings(self) -> Path:
        """The resolved settings."""
        return self.path / SETTINGS

    def open(self) -> None:
        """Create the folder if it is missing, and check that it can be written.

        Raises:
            UsageError: the folder cannot be created or written.
        """
        try:
            self._make(self.path)
            with tempfile.TemporaryFile(dir=self.path):
                pass
        except OSError as error:
            self.discard()
            fix = "free some space" if is_out_of_space(error) else "choose another --out"
            raise UsageError(f"cannot write to {self.path}: {error.strerror or error}; {fix}") from None

    def worker(self, number: int) -> Path:
        """Worker `number`'s folder, created if it is missing."""
        return self.folder(f"w{number}")

    def folder(self, name: str) -> Path:
        """A folder inside the run folder, created if it is missing."""
        self._make(self.path / name)
        return self.path / name

    def write(self, name: str, text: str) -> Path:
        """Write a file atomically."""
        path = self.track(name)
        write_atomically(path, text)
        return path

    def track(self, name: str) -> Path:
        """Remember the current content of the file `name`, for `discard`."""
        path = self.path / name
        if path not in self._original_contents:
            self._original_contents[path] = path.read_bytes() if path.is_file() else None
        return path

    def restore(self, *names: str) -> None:
        """Give these files their content from before `open`, as far as possible."""
        self._restore([self.track(name) for name in names])

    def _restore(self, paths: Iterable[Path]) -> None:
        with contextlib.suppress(OSError):
            for path in paths:
                if (original := self._original_contents[path]) is None:
                    path.unlink(missing_ok=True)
                else:
                    path.write_bytes(original)

    def discard(self) -> None:
        """Restore the state before `open`, as far as possible."""
        self._restore(self._original_contents)
        for created in reversed(self._created):
            if created == self.path or self.path in created.parents:
                shutil.rmtree(created, ignore_errors=True)
            else:
                with contextlib.suppress(OSError):
                    created.rmdir()
        self._created.clear()
        self._original_contents.clear()

    def _make(self, path: Path) -> None:
        missing = []
        while not path.exists():
            missing.append(path)
            path = path.parent
        for folder in reversed(missing):
            folder.mkdir()
            self._created.append(folder)
        if not path.is_dir():
            raise NotADirectoryError(20, "not a folder")
