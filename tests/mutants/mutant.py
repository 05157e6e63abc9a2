"""One mutant: a realistic bug as a replacement of text in one file, and the tests that must fail with it."""

import ast
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Mutant:
    """A bug that could have been written.

    Attributes:
        name: the bug in a few words; unique in its table.
        path: the file, relative to the repository.
        old: text that stands exactly once in that file.
        new: the text of the bug in its place.
        tests: pytest's names of the tests that must fail, separated by spaces; only their cases in CI count.
        harmless: the reason why no test can see this bug, for the few such bugs; empty for all others.
    """

    name: str
    path: str
    old: str
    new: str
    tests: str
    harmless: str = ""

    def problem(self, root: Path) -> str:
        """Why the mutant does not fit the code in `root`; empty if it does."""
        if not (root / self.path).is_file():
            return f"there is no {self.path}"
        text = (root / self.path).read_text(encoding="utf-8")
        if text.count(self.old) != 1:
            return f"{self.path} has {self.old!r} {text.count(self.old)} times; expected once"
        if self.new == self.old or not self.tests.split():
            return "it changes nothing, or names no test"
        if self.path.endswith(".py"):
            try:
                ast.parse(text.replace(self.old, self.new))
            except SyntaxError as error:
                return f"the mutated file is not Python: {error}"

        for test in self.tests.split():
            path, _, function = test.partition("[")[0].partition("::")
            source = (root / path).read_text(encoding="utf-8") if (root / path).is_file() else ""
            if not source or (function and f"def {function}(" not in source):
                return f"there is no {test}"
        return ""

    def apply(self, root: Path) -> None:
        """Write the bug into a copy of the repository."""
        file = root / self.path
        file.write_text(file.read_text(encoding="utf-8").replace(self.old, self.new), encoding="utf-8")
