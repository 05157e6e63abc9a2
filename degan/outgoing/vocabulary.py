"""Removes the names of a site's files, patients and labels from text that leaves the site.

Any message may quote the data, also one of a library, so the words that stay are listed and not those that go. A word
stays if degan's messages, the run's settings or the user's code contain it: the reader has these already. A number
stays if it is a count, a step or a measurement, that is, if it is short and stands between such words, or if it
stands in parentheses where one of degan's messages formats a count.

    data: left out: 1 no image (tumour/Erika_Mustermann.pdf)   ->   data: left out: 1 no image (***)
"""

import functools
import os
import re
from collections.abc import Iterable
from pathlib import Path

from degan.utils.logs import strip_timestamp

MASK = "***"
PACKAGES = ("degan", "launch", "peers")
# Longer numbers are kept only after these words, and no number after those that may introduce an identifier.
COUNTERS = ("step", "round", "pass", "epoch", "line")
IDENTIFIERS = ("patient", "label", "class", "folder", "file", "value", "id")

_WORD = re.compile(r"""(?:[^\s,;:()\[\]{}"'`=.]|\.(?=\w)|(?<=\d),(?=\d{3}\b))+""")
_LITERAL = re.compile(r'""".*?"""|"((?:[^"\\\n]|\\.)*)"', re.DOTALL)
_SHORT_NUMBER = re.compile(r"-?(0|[1-9]\d{0,2})(,\d{3})*(\.\d+)?(e[-+]?\d+)?%?")
_STEP = re.compile(r"[\d,]+(/[\d,]+)?")
_NUMBER_LIST = re.compile(r"\b\d[\d.]*(, \d[\d.]*)+")
_TERM = re.compile(r"w\d{1,3}|[A-Za-z_.]*(Error|Exception|Warning)")
_FRAME = re.compile(r'\s*File "[^"]+\.py", line \d+, in [\w<>]+|Traceback \(most recent call last\):')
_ERROR_LINE = re.compile(r"degan\.worker: |[A-Za-z_.]*(Error|Exception)\b")
# In a message's source: up to two words, and a count in parentheses. Only counts have a thousands separator.
_COUNT_FIELD = re.compile(r"((?:[\w.]+ )?[\w.]+ \()\{[^{}]+:,\}\)")
_MASKS = re.compile(rf"{re.escape(MASK)}([ ,]+{re.escape(MASK)})+")


@functools.cache
def _degan_messages() -> tuple[frozenset[str], tuple[str, ...]]:
    """The words of degan's strings, without its docstrings, and the phrases that introduce a count in parentheses."""
    root = Path(__file__).resolve().parents[2]
    sources = (path.read_text(encoding="utf-8") for name in PACKAGES for path in (root / name).rglob("*.py"))
    literals = "\n".join(literal for source in sources for literal in _LITERAL.findall(source))
    return frozenset(_WORD.findall(literals)), tuple(set(_COUNT_FIELD.findall(literals)))


class Vocabulary:
    """The words that may leave a site.

    Args:
        settings: the text of the run's settings.
        known: other texts that the reader has, such as the user's code.
        keeps_counts: False masks all numbers but those of steps and lines.
    """

    def __init__(self, settings: str, known: Iterable[str] = (), keeps_counts: bool = True) -> None:
        self._keeps_counts = keeps_counts
        words = {word for text in (settings, *known) for word in _WORD.findall(text)}
        degan_words, self._count_phrases = _degan_messages()
        self._words = degan_words.union(words, map(os.path.expanduser, words))
        self._keys = set(re.findall(r"(\w+):", settings))

    def censor(self, text: str) -> str:
        """Replace all other words by `MASK`."""
        return "\n".join(map(self._censor_line, text.split("\n")))

    def censor_log(self, text: str, only_errors: bool = False) -> str:
        """Like `censor`, for complete lines of a log. What user code has printed is left out, except for errors."""
        lines = []
        for line in text.splitlines():
            message = strip_timestamp(line)
            if (message != line and not only_errors) or _ERROR_LINE.match(message) or _FRAME.fullmatch(line):
                lines.append(line.removesuffix(message) + self._censor_line(message) + "\n")
        return "".join(lines)

    def _censor_line(self, line: str) -> str:
        if _FRAME.fullmatch(line):
            return line
        line = _NUMBER_LIST.sub(MASK, line)
        words = list(_WORD.finditer(line))
        by_start = {word.start(): word[0] for word in words}
        by_end = {word.end(): word[0] for word in words}

        def censored(word: re.Match[str]) -> str:
            is_enclosed = line.endswith(self._count_phrases, 0, word.start()) and line.startswith(")", word.end())
            if is_enclosed and self._keeps_counts and _SHORT_NUMBER.fullmatch(word[0]):
                return word[0]
            before = by_end.get(word.start() - 1, "") if line.endswith(" ", 0, word.start()) else ""
            after = by_start.get(word.end() + 1, "") if line.startswith(" ", word.end()) else ""
            return word[0] if self._is_known(word[0]) or self._is_count(before, word[0], after) else MASK

        return _MASKS.sub(MASK, _WORD.sub(censored, line))

    def _is_known(self, word: str) -> bool:
        if _STEP.fullmatch(word) or _SHORT_NUMBER.fullmatch(word):
            return False
        is_setting = self._keys.issuperset(word.split("."))
        return is_setting or word in self._words or word.removesuffix("s") in self._words or bool(_TERM.fullmatch(word))

    def _is_count(self, before: str, word: str, after: str) -> bool:
        if before in COUNTERS and _STEP.fullmatch(word):
            return True
        if not self._keeps_counts or before.lower() in IDENTIFIERS or not _SHORT_NUMBER.fullmatch(word):
            return False
        neighbours = [one for one in (before, after) if one]
        return bool(neighbours) and all(map(self._is_known, neighbours))
