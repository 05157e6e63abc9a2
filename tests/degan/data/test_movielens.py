"""MovieLens' ratings: cells and classes, the parts, and files that are something else."""

import numpy as np
import pytest
import torch

from degan.data.base import stars
from degan.data.movielens import CLASSES
from degan.datasets import load, prepare
from degan.errors import DataError, UsageError
from degan.settings.schema.data import Data
from tests.support.people import movielens as make

COLUMNS = "userId,movieId,rating,timestamp"


def data(root):
    return Data(name="movielens", root=str(root))


def written(root, *rows, head=COLUMNS):
    (root / "ratings.csv").write_text("\n".join([head, *rows]) + "\n", encoding="utf-8")
    return data(root)


def test_a_rating_is_a_cell_and_a_class(tmp_path):
    rows = ["7,900,5.0,1", "7,30,0.5,2", "2,900,3.5,3"]
    source = load(written(tmp_path, *rows), 0, "train")
    assert source.sample_shape == (2, 2) and not source.is_image and source.people.tolist() == [1, 1, 0]
    batch = source.batch([0, 1, 2])
    assert batch.samples.tolist() == [[1, 1], [1, 0], [0, 1]] and batch.samples.dtype == torch.float32
    assert stars(batch.labels).tolist() == [5.0, 0.5, 3.5] == [float(source.classes[n]) for n in batch.labels]


def test_three_tenths_of_each_users_ratings_are_held_out(tmp_path):
    found = data(make(tmp_path, users=5, films=30, ratings=19))
    train, test = (load(found, 0, part) for part in ("train", "test"))
    assert np.bincount(train.people).tolist() == [14, 13, 12, 15, 14], "of 20, 18, 17, 21 and 20"
    assert np.bincount(test.people).tolist() == [6, 5, 5, 6, 6]
    cells = [{tuple(cell) for cell in part.take(np.arange(len(part))).tolist()} for part in (train, test)]
    assert len(cells[0]) == 68 and len(cells[1]) == 28 and not cells[0] & cells[1]
    held = [{film for user, film in cells[1] if user == number} for number in range(5)]
    assert any(one != held[0] for one in held), "they are drawn anew for each user"
    assert train.sample_shape == test.sample_shape == (5, 30)


def test_the_record(tmp_path):
    found = prepare(data(make(tmp_path)))
    assert found.classes == CLASSES and (sum(found.train), sum(found.test)) == (60, 20)
    assert found.parts == "three tenths of each user's ratings are held out; 8 users, 12 films"
    path = tmp_path / "ratings.csv"
    assert prepare(data(tmp_path)) == found and any("0.5 " in line for line in found.lines())
    text = path.read_text()
    for change in ((",3.0,", ",3.5,", 1), ("\n8,", "\n9,", 1)):
        path.write_text(text.replace(*change))
        assert prepare(data(tmp_path)).digest != found.digest


@pytest.mark.parametrize(
    ("rows", "why"),
    [
        ((), "it has no ratings"),
        (("", ""), "it has no ratings"),
        (("1,2,3.0,4", "1,3"), "line 3 is not a user, a film and a rating from 0.5 to 5"),
        *(
            ((row,), "line 2 is not a user, a film and a rating")
            for row in (
                "1,2,good,4",
                "1,2,5.5,4",
                "1,2,0.0,4",
                "1,2,3.25,4",
                "1,2,nan,4",
                "1,2,inf,4",
                "1.5,2,3.0,4",
                "1,2,,4",
                '1,"2,000",3.0,4',
                "1,1.000,3.0,4",
            )
        ),
        ((f"{10**30},2,3.0,4",), "too large"),
        (("1,2,3.0,4", "1,2,4.0,5"), "user 1 has rated film 2 twice; remove one of the lines"),
    ],
)
def test_a_file_that_is_something_else_is_named_in_one_line(tmp_path, rows, why):
    with pytest.raises(DataError) as caught:
        prepare(written(tmp_path, *rows))
    assert str(caught.value).startswith(f"movielens: {tmp_path}/ratings.csv ")
    assert why in str(caught.value) and "\n" not in str(caught.value)


def test_other_files_are_named(tmp_path):
    with pytest.raises(DataError, match=r"data\.root .*not set.*ratings\.csv"):
        prepare(Data(name="movielens"))
    with pytest.raises(DataError, match="ratings.csv, ratings.dat or u.data .*none of them$"):
        prepare(data(tmp_path))
    make(tmp_path / "ml-latest-small")
    with pytest.raises(DataError, match=f"data.root to {tmp_path}/ml-latest-small$"):
        prepare(data(tmp_path))
    for head in ("movieId,title,genres", "userId,userId,movieId,rating"):
        with pytest.raises(DataError, match="line 1 .*userId, movieId, rating"):
            prepare(written(tmp_path, "1,2,Toy Story", head=head))
    (tmp_path / "ratings.csv").write_bytes("Note\nBewertungen für 2024\n".encode("cp1252"))
    with pytest.raises(UsageError, match=r"ratings\.csv: .*line 2.*0xfc"):
        prepare(data(tmp_path))


ROWS = [(7, 900, 5.0), (7, 30, 0.5), (2, 900, 3.5)]


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("ratings.dat", "7::900::5::978300760\n7::30::0.5::978302109\n2::900::3.5::978301968\n"),
        ("u.data", "7\t900\t5\t881250949\n7\t30\t0.5\t891717742\n2\t900\t3.5\t878887116\n"),
        (
            "ratings.csv",
            "\ufeffUSERID;movieid;Rating;Timestamp\r\n7;900;5;1\r\n\r\n7;30;0,5;2\r\n2;900;3,5;3\r\n;;;\r\n",
        ),
        (
            "ratings.csv",
            'Our ratings,,,\n"Movie ID","User ID","Rating"\n"900","7","5,0"\n"30","7","0,5"\n"900","2","3,5"\n',
        ),
        ("ratings.csv", ",userId,movieId,rating,timestamp\n0,7,900.0,5.0,a\n1,7,30.0,0.5,b\n2,2,900.0,3.5,\n"),
        ("ratings.csv", "user_id:token\titem_id:token\trating:float\n7\t900\t5\n7\t30\t.5\n2\t900\t3.50\n"),
        ("ratings.csv", "# ours\r7,900,5,2000-07-30 18:45:03\r7,30,0.5,2000-07-30 18:45:03\r2,900,3.5,\r"),
        ("u.data", " 7   900  5 881250949\n7 30 0.5 891717742 \n2 900 3.5 878887116\n"),
    ],
    ids=["10M", "100K", "spreadsheet", "quoted", "pandas", "recbole", "mac", "blanks"],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_the_ratings_of_every_data_set_and_as_people_save_them(tmp_path, name, content, encoding):
    expected = prepare(written(tmp_path, *(f"{user},{film},{stars},1" for user, film, stars in ROWS)))
    (tmp_path / "ratings.csv").unlink()
    (tmp_path / name).write_bytes(content.encode(encoding))
    assert prepare(data(tmp_path)) == expected == prepare(data(tmp_path / name))
