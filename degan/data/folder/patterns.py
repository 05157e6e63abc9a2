"""Matches the patterns of `data.exclude` and `data.masks`, and derives patterns that describe given files.

As in `.gitignore`, a pattern matches a file, or a folder with all its content, at any depth; with a leading `/`, only
directly in the root. `*` and `?` match within one name, `**` matches across folders, and `[0-9]` is a character class.
"""

import functools
import glob
import re
import unicodedata
from collections.abc import Iterator, Sequence

# `glob` lets `**` cross folders only where it is a whole name. Elsewhere, it passes through `glob` as a NUL.
_STARS_IN_NAME = re.compile(r"(?<=[^/*])\*\*+|\*\*+(?=[^/*])")
# Beyond this many patterns, the remaining files are listed by path.
_MAX_PATTERNS = 20


def matches(pattern: str, path: str) -> bool:
    """Whether a pattern matches this root-relative path, or one of its parent folders."""
    return _compile(pattern).match(unicodedata.normalize("NFC", path)) is not None


def infer_patterns(paths: Sequence[str], others: Sequence[str]) -> dict[str, list[str]]:
    """Return a few patterns that match all `paths` and no `others`, each with the paths that it newly matches."""
    by_pattern: dict[str, list[str]] = {}
    rest = list(paths)
    while rest and len(by_pattern) < _MAX_PATTERNS:
        exclusive = [
            one for one in dict.fromkeys(_candidates(rest[0])) if not any(matches(one, path) for path in others)
        ]
        pattern = max(exclusive, key=lambda one: sum(matches(one, path) for path in rest))
        by_pattern[pattern] = [path for path in rest if matches(pattern, path)]
        rest = [path for path in rest if not matches(pattern, path)]
    return by_pattern | {f"/{glob.escape(path)}": [path] for path in rest}


@functools.cache
def _compile(pattern: str) -> re.Pattern[str]:
    pattern = re.sub(r"^\./", "/", unicodedata.normalize("NFC", pattern))
    start = "" if pattern.startswith("/") else "**/"
    body = _STARS_IN_NAME.sub("\0", pattern.strip("/"))
    itself = glob.translate(start + body, recursive=True, include_hidden=True, seps="/")
    content = glob.translate(f"{start}{body}/**", recursive=True, include_hidden=True, seps="/")
    return re.compile(f"{itself}|{content}".replace("\0", ".*"))


def _candidates(path: str) -> Iterator[str]:
    """Yield patterns that match a path, the most readable first."""

    def general(text: str) -> str:
        return re.sub(r"\*?\d+\*?", "*", text)

    *folders, name = glob.escape(path).split("/")
    yield from reversed(folders)
    stem = re.sub(r"(?i)(\.nii\.gz|\.\w+)$", "", name)
    for word in re.finditer(r"[-_. ]?[^\W\d_]+[-_. ]?", stem):
        if word.start():
            yield general(f"*{name[word.start() :]}")
        yield f"{'*' if word.start() else ''}{word[0]}*"
    for word in re.finditer(r"[-_. ][^\W\d_]+", stem):
        yield from (general(f"*{name[word.start() :]}"), f"*{word[0]}*")
    yield from (name, general(name))
    yield from ("/" + "/".join(folders[:depth]) for depth in range(1, len(folders) + 1))
    yield "/" + "/".join([*folders, name])
