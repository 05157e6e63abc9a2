"""Words in messages: suggestions for a mistyped one, and short lists of names."""

import difflib
from collections.abc import Iterable, Sequence


def closest_match(word: str, known: Iterable[str], cutoff: float = 0.6) -> str:
    """The closest known word; "" if none is close, or if it is the word itself, which was refused for another cause."""
    closest = next(iter(difflib.get_close_matches(word, sorted(known), n=1, cutoff=cutoff)), "")
    return "" if closest == word else closest


def short_list(names: Sequence[str], limit: int = 5) -> str:
    """The first few names, and the number of the others."""
    more = f" and {len(names) - limit:,} more" if len(names) > limit else ""
    return ", ".join(names[:limit]) + more
