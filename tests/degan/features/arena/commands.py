"""Small comparisons through `degan arena`."""

import csv
from pathlib import Path

from degan.features.arena.command import main
from tests.support.options import with_defaults

TINY = "--workers 4 --steps 20 --seeds 1 --rates 1 --points 1 --at-once 1 --out out --set classifier.hidden=16"


def arena(words: str) -> list[dict[str, str]]:
    """The rows of the CSV; later words take the place of the usual ones."""
    given = words.split()
    options = next((place for place, word in enumerate(given) if word.startswith("--")), len(given))
    assert main([*given[:options], *with_defaults(TINY.split(), given[options:])]) == 0
    return list(csv.DictReader(Path("out/arena.csv").read_text().splitlines()))


def ends(words: str) -> dict[str, dict[str, str]]:
    """The last row of each algorithm."""
    return {row["algorithm"]: row for row in arena(words)}
