"""Makes class names safe to use as folder names and as CSV cells.

Most names stay as they are. A name changes if a file system, a spreadsheet, torchvision, Hugging Face `datasets` or
degan's own reader would fail on it or read something else:

| name | read as | becomes |
| --- | --- | --- |
| `T-shirt/top`, `-A1`, `..` | a path, a formula | `T-shirt_top`, `class_-A1`, `class_2` (its index) |
| `007`, `1e3`, `None`, `true`, `aux` | a number, a missing value, a boolean, a device | `class_007` and so on |
| `train`, `test tube` | a dataset split | `trainclass`, `testclass tube` |
| `Cat` and `cat` | one folder on macOS and Windows | `Cat` and `cat_1` (its index) |
"""

import re
import unicodedata
from collections.abc import Sequence

from degan.data.folder.conventions import role

_PUNCTUATION = " _-.,+&'()"
_MAX_BYTES = 120
_INTEGER = re.compile("0|[1-9][0-9]{0,8}")
_NON_TEXT_VALUE = re.compile(r"NA|NULL|None|null|(?i:true|false|nan|inf|infinity|[\d_.]+e[-+]?[\d_]+)")
_RESERVED = re.compile(
    r"(con|prn|aux|nul|com\d|lpt\d)(\..*)?|readme\.md|metadata\.csv"
    r"|thumbs\.db|desktop\.ini|lost\+found|system volume information",
    re.IGNORECASE,
)
# A run of letters; camelCase is two.
_WORD = re.compile(r"(?:[^\W\d_](?<![a-z][A-Z]))+|[A-Z](?:[^\W\d_](?<![a-z][A-Z]))*")
# degan reads names such as `strain` and `contest` as splits only if a train-like and a test-like name both occur.
_LIKE_TRAIN = re.compile(r"tr|.*train(ing)?")
_LIKE_TEST = re.compile(r"ts|.*(test(ing)?|valid(ation)?)")


def safe_folder_names(names: Sequence[str]) -> list[str]:
    """Return a folder name for each class; the names are unique even if case is ignored."""
    cleaned = [_sanitise(name, index) for index, name in enumerate(names)]
    words = [word.casefold() for name in cleaned for word in _WORD.findall(name)]
    has_test = any(_LIKE_TEST.fullmatch(word) for word in words)
    folders = [_without_split_names(name, has_test) for name in cleaned]

    # A name that needs no change has priority for its folder.
    taken: set[str] = set()
    for index in sorted(range(len(names)), key=lambda index: folders[index] != names[index]):
        while folders[index].casefold() in taken:
            is_number = _INTEGER.fullmatch(folders[index])
            folders[index] = f"{'class_' if is_number else ''}{folders[index]}_{index}"
        taken.add(folders[index].casefold())
    return folders


def _sanitise(name: str, index: int) -> str:
    """Replace unsafe characters, and make sure that a CSV reader reads the name as text or as the same integer."""
    characters = [
        character if character in _PUNCTUATION or unicodedata.category(character)[0] in "LMN" else "_"
        for character in unicodedata.normalize("NFC", name)
    ]
    text = "".join(characters).encode()[:_MAX_BYTES].decode(errors="ignore").rstrip(" .")
    if not text:
        return f"class_{index}"

    is_word = text[0].isalnum() and any(map(str.isalpha, text))
    is_text = is_word and not _NON_TEXT_VALUE.fullmatch(text) and not _RESERVED.fullmatch(text)
    return text if is_text or _INTEGER.fullmatch(name) else f"class_{text}"


def _without_split_names(name: str, has_test: bool) -> str:
    """Append `class` to each word that would be read as a train, validation or test split."""

    def changed(word: re.Match[str]) -> str:
        is_part = role(word[0]) or (has_test and _LIKE_TRAIN.fullmatch(word[0].casefold()))
        return f"{word[0]}class" if is_part else word[0]

    name = _WORD.sub(changed, name)
    return f"{name}class" if role(name) else name
