"""MovieLens: users' star ratings of films. The classes are the ratings.

| data set | file | a row |
| --- | --- | --- |
| latest, 32M, 25M, 20M | `ratings.csv` | `userId,movieId,rating,timestamp`, below a row with these names |
| 10M, 1M | `ratings.dat` | `1::1193::5::978300760` |
| 100K | `u.data` | `196        242     3       881250949`, with tabs |

A spreadsheet may save them with other separators and decimal commas. If there is a header row, it determines the
columns.

A sample is a cell of the user-by-film table, with both numbered in the order of their IDs. Three tenths of each user's
ratings are held out for testing, the same for every seed and worker, so all users are trained on.

Source: Harper and Konstan, "The MovieLens Datasets: History and Context" (2015). The split follows decentralizepy,
but is fixed; decentralizepy redraws it in each process.
"""

import itertools
from collections.abc import Iterable, Iterator
from pathlib import Path

import numpy as np
import torch

from degan.data.base import Content, Indices, Source
from degan.data.data_set import DataSet, Part, root_of
from degan.data.names import shown
from degan.errors import DataError
from degan.settings.schema.data import Data
from degan.utils import text_files

FILES = ("ratings.csv", "ratings.dat", "u.data")
# The columns that are read, with their accepted names, ignoring case and punctuation.
_COLUMNS = {
    "userId": ("user", "userid"),
    "movieId": ("movie", "movieid", "film", "filmid", "item", "itemid"),
    "rating": ("rating", "stars"),
}
CLASSES = tuple(f"{half / 2}" for half in range(1, 11))
_LABELS = {float(name): label for label, name in enumerate(CLASSES)}
_TEST_FRACTION = 0.3
_SEED = 20234


class RatingSource(Source):
    """Ratings by cell.

    Args:
        cells: int64 `(n, 2)`, the user's row and the film's column.
        labels: int64 `(n,)`, the ratings' classes.
        table: how many users and films there are.
    """

    def __init__(self, cells: np.ndarray, labels: np.ndarray, table: tuple[int, int]) -> None:
        super().__init__(labels, CLASSES, table, people=cells[:, 0])
        self._cells = cells

    def take(self, indices: Indices) -> torch.Tensor:
        # float32 represents every integer up to 16 million exactly.
        return torch.from_numpy(self._cells[np.asarray(indices, dtype=np.int64)].astype(np.float32))

    def content(self) -> Content:
        return [self._cells]

    def sample_digests(self) -> np.ndarray:
        return np.asarray(1 + self._cells[:, 0] * self.sample_shape[1] + self._cells[:, 1], np.uint64)


def movielens(data: Data) -> DataSet:
    """Load the ratings in `data.root`. Raises DataError, which names the file, if it is missing or invalid."""
    path = _find_ratings_file(data)
    cells, labels, (users, films) = _read(path)
    is_test = _test_mask(cells[:, 0])

    def read(part: Part) -> RatingSource:
        chosen = is_test if part == "test" else ~is_test
        return RatingSource(cells[chosen], labels[chosen], (users, films))

    return DataSet(
        read,
        parts=f"three tenths of each user's ratings are held out; {users:,} users, {films:,} films",
        values="half a star to five stars",
        root=path.parent,
        content=lambda: [cells, labels],
    )


def _find_ratings_file(data: Data) -> Path:
    """Find the ratings file: `data.root` itself, or a file in it. Raises DataError."""
    expected = f"the folder that has {', '.join(FILES[:-1])} or {FILES[-1]} in it"
    root = root_of(data, expected)
    if root.is_file():
        return root
    for name in FILES:
        if (root / name).is_file():
            return root / name
    inner = next((path.parent for name in FILES for path in sorted(root.glob(f"*/{name}"))), None)
    hint = f"; set data.root to {shown(inner)}" if inner else ""
    raise DataError(f"movielens: data.root must be {expected}, but {shown(root)} has none of them{hint}")


def _read(path: Path) -> tuple[np.ndarray, np.ndarray, tuple[int, int]]:
    """Return cells int64 (n, 2) and labels int64 (n,) in file order, and the numbers of users and films."""
    where = f"movielens: {shown(path)}"
    content = text_files.read(path, where).replace("::", "\t")
    try:
        rows = _parse_ratings(text_files.rows(content, where, "\t;, "))
        ratings = np.fromiter(itertools.chain.from_iterable(rows), dtype=np.int64).reshape(-1, 3)
        if not len(ratings):
            raise ValueError("it has no ratings")
        (user_ids, users), (film_ids, films) = (np.unique(ratings[:, column], return_inverse=True) for column in (0, 1))
        cells, counts = np.unique(users * len(film_ids) + films, return_counts=True)
        if (counts > 1).any():
            user, film = divmod(int(cells[counts > 1][0]), len(film_ids))
            raise ValueError(f"user {user_ids[user]} has rated film {film_ids[film]} twice; remove one of the lines")
    except (ValueError, OverflowError) as error:
        raise DataError(f"{where} is not a MovieLens ratings file: {shown(str(error))}") from None
    return np.stack([users, films], axis=1), ratings[:, 2], (len(user_ids), len(film_ids))


def _parse_ratings(rows: Iterable[tuple[int, list[str]]]) -> Iterator[tuple[int, int, int]]:
    """Yield the user, film and class of each row. Raises ValueError, which names the line."""
    columns = None
    for line, row in rows:
        if columns is None:
            if len(row) == 1 and not row[0].isdigit():
                continue  # a title above the table
            header = _header_columns(line, row)
            columns = header or [0, 1, 2]
            if header:
                continue
        try:
            user, film, rating = (row[column] for column in columns)
            # If a column has empty cells, pandas writes 7 as 7.0.
            yield int(user.removesuffix(".0")), int(film.removesuffix(".0")), _LABELS[float(rating.replace(",", "."))]
        except ValueError, KeyError, IndexError:
            raise ValueError(
                f"line {line} is not a user, a film and a rating from 0.5 to 5 in half stars: {', '.join(row)[:60]!r}"
            ) from None


def _header_columns(line: int, row: list[str]) -> list[int]:
    """Return the column indices of user, film and rating if this is a header row; else []. Raises ValueError."""
    # Some recommender libraries write user_id:token.
    names = ["".join(filter(str.isalpha, cell.partition(":")[0].lower())) for cell in row]
    columns = [[column for column, name in enumerate(names) if name in known] for known in _COLUMNS.values()]
    if any(columns) and [len(matches) for matches in columns] != [1, 1, 1]:
        raise ValueError(f"line {line} is a header, so it must have each of {', '.join(_COLUMNS)} exactly once")
    return [column for matches in columns for column in matches]


def _test_mask(users: np.ndarray) -> np.ndarray:
    """Return the bool (n,) test mask: a random three tenths of each user's ratings, rounded down."""
    order = np.lexsort((np.random.default_rng(_SEED).random(len(users)), users))
    counts = np.bincount(users)
    # Each rating's rank among its user's ratings, in the shuffled order.
    ranks = np.arange(len(users)) - np.repeat(np.cumsum(counts) - counts, counts)
    is_test = np.zeros(len(users), dtype=bool)
    is_test[order] = ranks < np.repeat(np.floor(_TEST_FRACTION * counts), counts)
    return is_test
