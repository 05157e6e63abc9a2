"""A process that is killed between two file operations, without a process."""

import sys
import threading
from collections.abc import Callable, Iterator

# The operations that change a folder, besides opening a file for writing.
OPERATIONS = ("os.rename", "os.remove", "os.rmdir", "os.mkdir", "os.truncate", "shutil.rmtree")


class Killed(BaseException):
    """The process is dead."""


class _Deaths:
    """Counts the file operations of one thread, and forbids them from one on."""

    def __init__(self) -> None:
        self.thread, self.left = 0, 0
        self._is_listening = False

    def note(self, event: str, arguments: tuple) -> None:
        if self.thread != threading.get_ident():
            return
        begins_a_file = event == "open" and isinstance(arguments[1], str) and "w" in arguments[1]
        if event not in OPERATIONS and not begins_a_file:
            return
        if self.left == 0:
            if begins_a_file:
                # The file is open, and nothing is written.
                self.thread = 0
                open(arguments[0], "wb").close()
                self.thread = threading.get_ident()
            raise Killed
        self.left -= 1

    def listen(self) -> None:
        """An audit hook stays until the end of the process, so there is one."""
        if not self._is_listening:
            sys.addaudithook(self.note)
            self._is_listening = True


_deaths = _Deaths()


def at_each_operation(begin: Callable[[], object], act: Callable[[], object]) -> Iterator[int]:
    """Do `act` again and again; each time it is killed one file operation later, until it comes to its end.

    Args:
        begin: makes the state before `act`.

    Yields:
        The number of file operations that were done before the death, after each of them.
    """
    _deaths.listen()
    for operations in range(1000):
        begin()
        _deaths.thread, _deaths.left = threading.get_ident(), operations
        try:
            act()
            return
        except Killed:
            pass
        finally:
            _deaths.thread = 0
        yield operations
    raise AssertionError("it never ends")
