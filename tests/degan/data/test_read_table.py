"""`degan.read_table` gives the same numbers for a table however it was saved, or says what is wrong."""

import runpy

import numpy as np
import pytest

import degan
from degan.errors import UsageError
from tests.support.wheels import ROOT

COLUMNS = ["age", "body_mass"]
VALUES = np.float32([[59, 1032.5], [48, -0.125]])
PLAIN = "id,body_mass,age\nMüller,1032.5,59\nb,-0.125,48\n"
SAVED = {
    "plain": PLAIN.encode(),
    "windows": PLAIN.replace("\n", "\r\n").encode("cp1252"),
    "utf-16": PLAIN.replace(",", "\t").encode("utf-16"),
    "german": b"Export 2024\n\nID;Body Mass;AGE;\na;1.032,5;59,0;\n;;;\nb;-0,125;48;\n",
    "french": "body_mass;age\n1\u202f032,5;59\n\u22120,125;48\n".encode(),
    "quoted": b'body_mass,age\n"1,032.5",59\n-1.25E-01,48\n',
    "numbered": b'id,age,body_mass\n#1,59,1032.5\n# a note\n"#P-2",48,-.125\n',
    "numpy": b"# id,age,body_mass\n1,5.9e+01,1032.5\n2,48,-.125\n",
}


@pytest.fixture
def read(tmp_path):
    def of(content, columns=COLUMNS, **options):
        (path := tmp_path / "table.csv").write_bytes(content)
        return degan.read_table(path, columns, **options)

    return of


@pytest.mark.parametrize("form", SAVED)
def test_each_form_gives_the_same_values(read, form):
    values = read(SAVED[form])
    assert values.dtype == np.float32 and np.array_equal(values, VALUES)


@pytest.mark.parametrize(
    ("content", "named"),
    [
        (b"age,weight\n1,2\n", "body_mass.*weight"),
        (b"Age,AGE,body_mass\n1,2,3\n", "one column age"),
        (b"age,body_mass\n1,2\n3,n/a\n", "row 2.*body_mass"),
        (b"age,body_mass\n1,<5\n", "<5"),
        (b"age,body_mass\n1,32,5\n", "longer"),
        (b"age;body_mass\n1;1,032\n", "decimal"),
        (b"age;body_mass\n1;1.032\n", "decimal"),
        (b"age;body_mass\n1;1.5\n2;1,5\n3;2,5\n", "1.5"),
        (b"id,age,body_mass\na,1,2.5\nb,3,4\nSumme,4,6.5\n", "total"),
        (b"id,age,body_mass\na,1,2.5\nb,3,4\nSumme,4,6.5\nMittel,2,3.25\n", "total"),
        (b"id,age,body_mass\na,1,2.5\nb,3,4\nAlle,2,6.5\n", "total"),
        (b"age;body_mass\n1;2,5\n#WERT!;4\n", "row 2"),
        (b"age,body_mass\n", "no rows"),
    ],
)
def test_what_could_be_misread_is_refused(read, content, named):
    with pytest.raises(UsageError, match=f"table.csv.*{named}"):
        read(content)


def test_the_options(read):
    unclear = b"age;body_mass\n;1.032\n"
    assert read(unclear, [*COLUMNS, "x"], decimal=",", defaults={"age": 0, "x": 7}).tolist() == [[0, 1032, 7]]
    assert read(b"age,body_mass\n1,1.125\n").tolist() == [[1, 1.125]]
    assert read(SAVED["plain"], ["ID"], as_text=True).tolist() == [["Müller"], ["b"]]
    with pytest.raises(UsageError, match="UTF-8"):
        read(SAVED["windows"], ["id"], as_text=True)


def test_the_example_reads_a_spreadsheet_of_new_cases(tmp_path):
    (path := tmp_path / "new.csv").write_text("S5;S3;BP;BMI;Sex;Age\n4,5;38;101;32,25;2;59\n")
    inputs, targets = runpy.run_path(ROOT / "examples/regression.py")["dataset"](path)
    assert inputs.tolist() == [[59, 2, 32.25, 101, 38, 4.5]] and np.isnan(targets).tolist() == [[True]]
