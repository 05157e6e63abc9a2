"""Command lines from a test's usual options and its own. A command refuses a second value of an option."""

import itertools
from collections.abc import Sequence
from typing import Any


def with_defaults(defaults: Sequence[Any], words: Sequence[Any]) -> list[Any]:
    """The pairs of option and value in `defaults` that `words` do not give again, and then `words`."""
    given = set(map(str, words)) - {"--set"}
    pairs = [pair for pair in itertools.batched(defaults, 2, strict=True) if pair[0] not in given]
    return [*itertools.chain.from_iterable(pairs), *words]
