"""Finds the header row of a table, and the column that a name means."""

import functools
import re
import unicodedata
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, NamedTuple

from degan.data.names import few
from degan.data.tables.cells import trimmed
from degan.data.tables.numbers import is_number

# The header is searched for in this many rows, besides comments and empty ones.
SEARCH_ROWS = 30
_MAX_COMMENTS = 5000
# The advice for a name that `is_inexact`.
FULL_NAME = "to confirm, give its full name"
# Punctuation that only separates or decorates words. All other punctuation is part of a name.
_SEPARATORS = re.compile(
    r"""(?: [\s_.,:;?!"`°^()\[\]{}¿“”„«»。、・·\u00ad\u200e\u200f\ufffd]
    | (?<=[^\W_])['’-](?=[^\W_]) | (?<=[\s_])-(?=[\s_]) | ^\*+ | \*+$ )+""",
    re.VERBOSE,
)
# What a plain name may omit: a detached unit, as in `fat (%)`, and the joints in `mg/dL` and `R&D`.
_UNITS = re.compile(r"(?<![^\W_])(?:#|[%‰](?![^\W_]))|[$€£¥₹/&]")

# Those in which spreadsheets save a CSV file.
_CODE_PAGES = (*(f"cp{number}" for number in (*range(1250, 1259), 874, 932, 936, 949, 950, 850)), "mac_roman")


class Header(NamedTuple):
    """A header row: its index, its cells without trailing empty ones, and how many of the wanted names it has."""

    row: int
    titles: list[str]
    matches: int


def normalise_header(title: str) -> str:
    """Reduce a header to lower-case letters and digits. Different columns may be equal in this form; see `titled`."""
    return re.sub(r"[\W_]", "", title.casefold())


def _folded(title: str) -> str:
    """Give each letter and sign one form."""
    text = unicodedata.normalize("NFKC", title).casefold().strip()
    return re.sub("[\u2010-\u2015\u2212]", "-", text).replace("≥", ">=").replace("≤", "<=")


# Each wanted name is compared with all titles, of which a table of genes has thousands.
@functools.lru_cache(maxsize=100_000)
def _spelling(title: str) -> str:
    """Drop case and word separators, but keep what distinguishes CD4+ from CD4-, or dose 1.5 from dose 15."""
    text = re.sub(r"^'(.*)'$|^(\d+)[.,]00?$", r"\1\2", _folded(title))
    if "+" in text or text.endswith("-"):
        # Beside other signs, as in CD4-CD8+, a hyphen after a digit is a sign too.
        text = re.sub(r"(?<=\d)-", "\u2212", text)
    return re.sub(r"(?<!\d) | (?!\d)", "", _SEPARATORS.sub(" ", text)) or text


def titled(titles: Sequence[str], name: str) -> list[int]:
    """Return the columns with exactly this header, or else those that spell it differently."""
    if name in titles:
        return [column for column, title in enumerate(titles) if title == name]
    wanted = _spelling(name)
    columns = [column for column, title in enumerate(titles) if _spelling(title) == wanted]
    if columns or not re.fullmatch(r"[\w .]+", name):
        return columns
    return [column for column, title in enumerate(titles) if _spelling(_UNITS.sub(" ", title)) == wanted]


def loosely_titled(titles: Sequence[str], name: str, has_values: Callable[[int], object] = lambda _: True) -> list[int]:
    """Return the only non-empty column with the name's letters and digits, as `EF%` for `ef`; else [].

    This is for a name that `titled` does not find. One of the two may omit signs, but they may not have different ones.
    """
    key = normalise_header(name)
    columns = [column for column, title in enumerate(titles) if normalise_header(title) == key and has_values(column)]
    return columns if key and len(columns) == 1 and not _contradict(name, titles[columns[0]]) else []


def _contradict(*headers: str) -> bool:
    """Whether two headers with the same letters and digits mean different things."""
    # NEUT# and NEUT%
    signs = [set(re.findall(r"[^\w ]", _folded(_spelling(header)))) for header in headers]
    if signs[0] - signs[1] and signs[1] - signs[0]:
        return True

    # dose 1.5 and dose 15
    numbers = [re.findall(r"(?<![\w.])\d+(?:\.\d+)?", header.replace(",", ".")) for header in headers]
    if any(one != other and "." in one + other for one, other in zip(*numbers, strict=False)):
        return True

    # CD4-CD8+ and CD4+CD8-. Opposite a sign, even the hyphen of CD4-cells is one.
    gaps = [re.split(r"\w", re.sub(r"[^\w+±<=>-]|_", "", _folded(header))) for header in headers]
    return any(one and other and one != other for one, other in zip(*gaps, strict=False))


def is_inexact(name: str, title: str) -> bool:
    """Whether a name finds this header only by ignoring a sign or a unit."""
    return _spelling(name) != _spelling(title)


@functools.lru_cache(maxsize=100_000)
def rough(title: str) -> str:
    """A key that is equal for all headers which resemble each other."""
    return normalise_header(_spelling(title)) or title


def as_named(cell: str, code_page: str, is_name: Callable[[str], bool]) -> str:
    """Return the known name that a cell's bytes spell, or else the cell, which was read in `code_page`.

    A few letters among numbers do not show their code page: the same bytes are âge and āge.
    """
    if not code_page or cell.isascii() or is_name(cell):
        return cell
    content = cell.encode(code_page, "replace")
    return next(filter(is_name, (content.decode(one, "replace") for one in _CODE_PAGES)), cell)


def code_page_warning(code_page: str, texts: Iterable[str]) -> str:
    examples = few(sorted(set(texts)))
    return f"the file is not UTF-8, and is read as {code_page}; if anything is misspelt in {examples}, save it as UTF-8"


def find_header(rows: Iterable[Sequence[Any]], names: Collection[str]) -> Header | None:
    """Return the first of the longest rows that have most of the names; None if all rows are empty."""
    wanted = set(map(rough, names))
    plain: list[Header] = []
    commented: list[Header] = []
    above: list[str] = []
    count = 0
    for index, cells in enumerate(map(trimmed, rows)):
        header = Header(index, cells, len(wanted.intersection(map(rough, filter(None, cells)))))
        if cells and cells[0].startswith("#"):
            commented.append(header)
        elif cells and not (plain and _continues(cells, above)):
            plain.append(header)

        above = cells
        count += bool(cells) and not re.match(r"#(?!\d)", cells[0])
        # The rows of data may all begin with #.
        if count == SEARCH_ROWS or len(commented) == _MAX_COMMENTS:
            break

    best = max(plain, key=lambda one: (one.matches, len(one.titles)), default=None)
    comment = _commented_header(commented)
    if best is None:
        return comment
    if comment and comment.matches:
        is_data = comment.matches > best.matches and (not best.matches or any(map(is_number, best.titles)))
        is_title = len(best.titles) == 1 < len(comment.titles) and best.row < comment.row
        is_repeated = [comment.titles[0].removeprefix("# "), *comment.titles[1:]] == best.titles and any(
            comment.row < one.row < best.row and len(one.titles) == len(best.titles) for one in plain
        )
        if is_data or is_repeated or (is_title and not comment.titles[0].startswith("# ")):
            return comment

    # A row of group names may have the same names as the header below it, but it has gaps.
    below = next((one for one in plain if one.row == best.row + 1 and one.matches == best.matches), best)
    is_fuller = sum(map(bool, below.titles)) > sum(map(bool, best.titles))
    return below if is_fuller and not any(map(is_number, below.titles)) else best


def _commented_header(comments: list[Header]) -> Header | None:
    """NumPy writes the header as the last line of a comment, and `#` is also the title of a column of row numbers."""
    best = None
    for index, one in enumerate(comments):
        if best is None or one.matches > best.matches:
            best = one
        elif one.matches == best.matches > 0 and best.titles[0].startswith("# "):
            # A later comment is no header, or all rows above it would be lost.
            between = comments[comments.index(best) : index]
            if len(between) == one.row - best.row and all(row.titles[0][:2] in ("#", "# ") for row in between):
                best = one
    return best


def _continues(cells: list[str], above: list[str]) -> bool:
    """Whether a row has a number below a number of an equally long row. It is then data, whatever words it has."""
    return len(cells) == len(above) and any(is_number(a) and is_number(b) for a, b in zip(cells, above, strict=True))
