"""`degan.read_table` gives the same numbers for a table however it was saved, or says what is wrong."""

import math
import runpy
import sys
import zipfile

import numpy as np
import openpyxl
import pytest

import degan
from degan.data.tables import delimited
from degan.data.tables.headers import titled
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
    assert read(SAVED["windows"], ["id"], as_text=True).tolist() == [["Müller"], ["b"]]


def test_a_code_page_is_noticed_far_into_a_file(read):
    rows = "name;x\n" + "abcdefghijklmnopqrstuvwxyz;1\n" * 8000 + "Müller;2\n"
    assert read(rows.encode(), ["name"], as_text=True)[-1] == "Müller"
    assert read(rows.encode("cp1252"), ["x"])[-1] == 2
    assert read(rows.encode("cp1252"), ["name"], as_text=True)[-1] == "Müller"


@pytest.mark.parametrize(
    ("encoding", "age", "missing"),
    [
        *(
            ("cp1250", "Věk", "výška"),
            ("cp1251", "Возраст", "рост"),
            ("cp932", "年齢", "身長"),
            ("gbk", "年龄", "身高"),
        ),
        *(("mac_roman", "Âge", "Größe"), ("cp1252", "âge", "µg"), ("cp1253", "TNFβ", "TNFα"), ("cp949", "나이", "키")),
    ],
)
def test_a_column_is_found_in_any_code_page_and_only_a_missing_one_takes_its_default(read, encoding, age, missing):
    content = f"id;{age}\r\n1;59\r\n2;48\r\n".encode(encoding)
    assert read(content, [age, missing], defaults={age: 0, missing: 7}).tolist() == [[59, 7], [48, 7]]


@pytest.mark.parametrize(("title", "encoding"), [("Größe", "cp1252"), ("x", "cp932")])
def test_the_numbers_of_a_table_in_a_code_page(read, title, encoding):
    assert read(f"{title},note\n7,“、”\n".encode(encoding, "ignore"), [title]).item() == 7


def test_the_example_reads_a_spreadsheet_of_new_cases(tmp_path):
    (path := tmp_path / "new.csv").write_text("S5;S3;BP;BMI;Sex;Age\n4,5;38;101;32,25;2;59\n")
    inputs, targets = runpy.run_path(ROOT / "examples/regression.py")["dataset"](path)
    assert inputs.tolist() == [[59, 2, 32.25, 101, 38, 4.5]] and np.isnan(targets).tolist() == [[True]]


@pytest.mark.parametrize(
    ("name", "title"),
    [
        *(("NEUT#", "NEUT%"), ("NEUT #", "NEUT (%)"), ("CD4+", "CD4-"), ("CD4\u2212", "CD4+"), ("CD4-T", "CD4+T")),
        *(("age<65", "age>65"), ("dose 1.5", "dose 15"), ("a*b", "a/b"), ("cost $", "cost €"), ("ER-PR+", "ER+PR+")),
        *(("CD4-CD8+", "CD4+CD8-"), ("age<65", "age<=65"), ("CD4 (-)", "CD4 (+)")),
    ],
)
def test_a_column_is_not_taken_for_another(read, caplog, name, title):
    content = f"id,{title}\n1,55\n".encode()
    with pytest.raises(UsageError, match="columns="):
        read(content, [name])
    assert read(content, ["id", name], defaults={name: 7}).tolist() == [[1, 7]] and title in caplog.text
    assert read(f"{title},{name}\n55,8\n".encode(), [name.swapcase()]).tolist() == [[8]]


@pytest.mark.parametrize(
    ("name", "title"),
    [
        *(("ef", "EF%"), ("EF%", "EF"), ("HER-2", "HER2+"), ("CD4", "CD4\u2212"), ("pm25", "PM2.5"), ("E", "E'")),
        *(("cd4+", "CD4+ (%)"), ("temp", "Temp ℃"), ("mg-dl", "mg/dL")),
    ],
)
def test_the_only_column_that_fits_is_read_and_named(read, caplog, name, title):
    for defaults in ({}, {name: 7}):
        caplog.clear()
        assert read(f"id,{title}\n1,55\n".encode(), [name], defaults=defaults).item() == 55 and title in caplog.text
    assert read(f"{title},{name}\n55,8\n".encode(), [name.swapcase()]).item() == 8


def test_a_name_without_its_sign_needs_a_column_of_its_own(read, tmp_path):
    for content, names in ((b"CD4+,CD4-\n1,2\n", ["cd4"]), (b"id,CD4\n1,2\n", ["CD4+", "CD4-"])):
        with pytest.raises(UsageError, match="columns="):
            read(content, names)
    assert read(b"CD4+,CD4-\n,2\n", ["cd4"]).item() == 2
    assert read(b"id,NEUT%\n1,2\n", ["neut", "neut%"], defaults={"neut": 7}).tolist() == [[7, 2]]
    path = workbook(tmp_path / "t.xlsx", A=[["id", "EF%", "x"], [1, 2, 3]], B=[["id", "EF"], [4, 5]])
    assert [degan.read_table(path, ["ef", name]).tolist() for name in ("id", "x")] == [[[5, 4]], [[2, 3]]]


def test_other_spellings_of_a_header_are_found(read):
    content = b"IL-6,Weight (kg),Fat [%],NA,x.log,T\n1,2,3,4,5,6\n"
    names = ["il6", "weight_kg", "fat", "Na", "x_log", "T", "t"]
    assert read(content, names, defaults={"t": 7}).tolist() == [[1, 2, 3, 4, 5, 6, 7]]


@pytest.mark.parametrize("block_rows", [1, 2, 2000])
@pytest.mark.parametrize(
    ("content", "options", "expected", "warning"),
    [
        ("a,x\nElm,10\n#1 Oak Lane,20\n# 2 Main St,4\n", {}, [10, 20, 4], "#1 Oak Lane"),
        ("a,x\n#1,10\n#2,20\n", {}, [10, 20], ""),
        ("a,b,x\nElm,1,2\n#seen by Bob,2024\n", {}, [2], "comments"),
        ("# a,x\n1,2\na,x\n3,4\n", {}, [2, 4], "headers"),
        ("a;x\nb;1.0\nc;2,5\n", {}, [1, 2.5], ""),
        ("a;x\nb;1,0\nc;2,125\n", {}, [1, 2.125], ""),
        ("a,x\nElm,1\n# Oak,2\n#seen by Bob, today\n", {}, [1], "comments"),
        ("a,x\nElm,1\n# Oak,2\n", {"keep": ["comments"]}, [1, 2], ""),
        ("a,x\n#1 Oak Lane,20\n# note\nElm,6\n", {}, [20, 6], "would skip both"),
        ("a,x\nElm,1\n#Oak,2\n", {"skip": ["comments"]}, [1], ""),
        ("a,x\n1,2\nNA,NA\n", {"defaults": {"x": 9}}, [2, 9], "missing"),
        ("a,x\n1,2\nNA,NA\n", {}, [2], "missing"),
        ("a,x\n1,2\nNA,NA\n", {"defaults": {"x": 9}, "skip": ["missing"]}, [2], ""),
        ("x,a\n1,2\n,#DIV/0!\n", {}, [1], "missing"),
        ("x,a\n1,2\n,#N/A\n3,4\n,N/A\n,\n#N/A,#N/A\n", {"defaults": {"x": 9}}, [1, 9, 3], "missing"),
        ("x,a\n1,2\n,#DIV/0!\n", {"defaults": {"x": 9}, "keep": ["missing"]}, [1, 9], ""),
        ("a,x\n1,2\n,\n3,4\n,\n", {"defaults": {"x": 9}}, [2, 9, 4], "empty"),
        ("a,x\n1,2\n\n,\n", {"defaults": {"x": 9}, "keep": ["empty"]}, [2, 9], ""),
        ("a,x\n1,2\n,\n3,4\n", {"defaults": {"x": 9}, "skip": ["empty"]}, [2, 4], ""),
        ("a,x\n1,2\n,\n3,4\n", {}, [2, 4], "empty"),
        ("a,x\n1,2\na,x\n3,4\n", {}, [2, 4], "headers"),
        ("#,x\n1,2\n#,x\n3,4\n", {}, [2, 4], "headers"),
        ("# about\n# a x\n1 2\n", {}, [2], ""),
        ('"#" "x"\n1 2\n', {}, [2], ""),
        ("a x b\n1 2\n", {}, [2], "NA"),
        ('a, x\n"b\nc", "2"\n"d\n", 3\n', {}, [2, 3], ""),
        ("a,x\nAnn,1\nBob,2\nCy,3\n", {}, [1, 2, 3], "totals"),
        ("a,x\nALL,1\nAML,2\nALL,3\n", {}, [1, 2, 3], ""),
        ("a,x\nBP,1\nEni,2\nTotal,3\n", {"keep": ["totals"]}, [1, 2, 3], ""),
        ('x\n1,5\n""\n2\n', {"defaults": {"x": 9}}, [1.5, 9, 2], "missing"),
        ("x\nTrue\nFALSE\n-inf\n", {}, [1, 0, -math.inf], "infinite"),
        ("a;x\nb;1.125\nc;7\nd;2,5\n", {}, [1125, 7, 2.5], ""),
        ("a;x\n2,5;1.125\n", {}, [1125], "decimal="),
        (
            "x\n250.00\n007\n1E+03\n#1 Oak Lane\n",
            {"as_text": True, "keep": ["comments"]},
            ["250.00", "007", "1E+03", "#1 Oak Lane"],
            "",
        ),
    ],
)
def test_each_row_is_read_or_reported(read, caplog, monkeypatch, block_rows, content, options, expected, warning):
    monkeypatch.setattr(delimited, "BLOCK_ROWS", block_rows)
    assert read(content.encode(), ["x"], **options).ravel().tolist() == expected
    assert warning in caplog.text and bool(warning) == bool(caplog.text)


@pytest.mark.parametrize(
    ("content", "options", "named"),
    [
        ("a,x\n1,2\nNA,NA\n", {"keep": ["missing"]}, "defaults"),
        ("x\n1\nNA\n2\n", {}, "defaults"),
        ("a;x\nb;1.0\nc;1.125\nd;2,5\n", {}, "not a number"),
        ('a,x\n"11,12",1.015\n', {}, "decimal="),
        ("a,b\n1,y\n2,x\n3,y\n", {"as_text": True}, "one column x"),
        ("x\n10²\n", {}, "not a number"),
        ("x\n1_0\n", {}, "not a number"),
        ("x\n1e39\n", {}, "float32"),
        ('x,a\n1,"b\n2,c\n', {}, "quotation"),
        ("x\n1\n", {"sheet": 0}, "sheet="),
        ("x\n1\n", {"keep": "empty"}, "keep="),
    ],
)
def test_a_refusal_names_its_cause(read, content, options, named):
    with pytest.raises(UsageError, match=named):
        read(content.encode(), ["x"], **options)


def workbook(path, **sheets):
    book = openpyxl.Workbook(write_only=True)
    for name, rows in sheets.items():
        sheet = book.create_sheet(name)
        for row in rows:
            sheet.append(row)
    book.save(path)
    return path


def test_a_typed_number_keeps_its_value_beside_decimal_commas(tmp_path):
    (lines := tmp_path / "t.jsonl").write_text('{"x": 1.015, "y": "11,12"}\n{"x": "2,5", "y": true}\n')
    for path in (lines, workbook(tmp_path / "t.xlsx", A=[["x", "y"], [1.015, "11,12"], ["2,5", True]])):
        assert np.array_equal(degan.read_table(path, ["x", "y"]), np.float32([[1.015, 11.12], [2.5, 1]]))


def test_the_columns_or_the_argument_select_a_sheet(tmp_path):
    path = workbook(tmp_path / "t.xlsx", A=[["x"], [1]], B=[["x", "y"], [2, 3]])
    assert degan.read_table(path, ["x", "y"]).tolist() == [[2, 3]]
    assert [degan.read_table(path, ["x"], sheet=sheet).item() for sheet in (0, "B")] == [1, 2]
    for sheet in (None, "C"):
        with pytest.raises(UsageError, match="sheet=.*A.*B"):
            degan.read_table(path, ["x"], sheet=sheet)


@pytest.mark.parametrize("defaults", [{}, {"x": 9, "y": 9}])
def test_a_formula_below_the_data_adds_no_rows(tmp_path, defaults):
    path = workbook(tmp_path / "t.xlsx", A=[["x", "y"], [1, 2], [None, "#DIV/0!"], [None, "=1/A4"]])
    assert degan.read_table(path, ["x", "y"], defaults=defaults).tolist() == [[1, 2]]


def calculated(tmp_path, rows):
    """Write a workbook in which each formula has the stored value 0."""
    path = workbook(tmp_path / "t.xlsx", A=[["a", "b", "c"], *rows])
    with zipfile.ZipFile(path) as old, zipfile.ZipFile(saved := tmp_path / "saved.xlsx", "w") as new:
        for name in old.namelist():
            new.writestr(name, old.read(name).replace(b"</f>", b"</f><v>0</v>"))
    return saved


def test_a_formula_that_gives_zero_below_the_data_adds_no_rows(tmp_path, caplog):
    path = calculated(tmp_path, [[1, 2, 3], [None, None, "=A3"], [None, None, "=A4"]])
    assert degan.read_table(path, ["c"], keep=["formulas"]).tolist() == [[3], [0], [0]]
    assert degan.read_table(path, ["c"], skip=["formulas"]).tolist() == [[3]] and not caplog.text
    assert degan.read_table(path, ["a", "b"], defaults={"a": -1, "b": -1}).tolist() == [[1, 2]]
    assert 'keep=["formulas"]' in caplog.text


@pytest.mark.parametrize("first", [[["=0", "=0"]], [[1, 2]], [["=0", "=0"], ["=0", "=0", "a note"]]])
def test_a_sheet_of_formulas_is_data(tmp_path, caplog, first):
    path = calculated(tmp_path, [*first, ["=0", "=0"]])
    assert len(degan.read_table(path, ["a", "b"])) == len(first) + 1 and not caplog.text


def test_a_default_names_the_similar_columns(read, caplog):
    assert read(b"CD4-,CD4+\n1,55\n", ["cd4"], defaults={"cd4": 0}).tolist() == [[0]]
    assert "(CD4-, CD4+), give its full name" in caplog.text


def test_a_record_without_values_is_reported(tmp_path, caplog):
    (path := tmp_path / "t.jsonl").write_text('{"x": 1, "land": "DE"}\n{"land": "NA"}\n{}\n')
    assert degan.read_table(path, ["x"]).tolist() == [[1]] and "skipped" in caplog.text
    assert degan.read_table(path, ["x"], defaults={"x": 9}).tolist() == [[1], [9], [9]] and "kept" in caplog.text
    assert degan.read_table(path, ["land"], as_text=True).tolist() == [["DE"], ["NA"]]


def test_a_formula_needs_a_stored_value(tmp_path):
    path = workbook(tmp_path / "t.xlsx", A=[["x", "y"], [1, "=A2*2"], [5, "=T(1)"]])
    assert degan.read_table(path, ["x"]).tolist() == [[1], [5]]
    for as_text in (False, True):
        with pytest.raises(UsageError, match="column y.*formula"):
            degan.read_table(path, ["y"], defaults={"y": 0}, as_text=as_text)

    # As a spreadsheet program stores a number and an empty string.
    with zipfile.ZipFile(path) as old, zipfile.ZipFile(saved := tmp_path / "saved.xlsx", "w") as new:
        for name in old.namelist():
            new.writestr(name, old.read(name).replace(b"2</f>", b"2</f><v>2</v>").replace(b'"B3"', b'"B3" t="str"'))
    assert degan.read_table(saved, ["y"], defaults={"y": 9}).tolist() == [[2], [9]]


@pytest.mark.parametrize("name", ["t.csv.gz", "t.zip", "t.parquet", "t.xlsx"])
def test_a_damaged_file_is_refused(tmp_path, name):
    (tmp_path / name).write_bytes(b"\x1f\x8b")
    with pytest.raises(UsageError, match=name):
        degan.read_table(tmp_path / name, ["x"])


def test_only_parquet_needs_its_extra(read, tmp_path, monkeypatch):
    for module in ("pandas", "pyarrow", "pyarrow.parquet"):
        monkeypatch.setitem(sys.modules, module, None)
    assert np.array_equal(read(SAVED["german"]), VALUES)
    with pytest.raises(UsageError, match=r"pip install 'pyarrow"):
        degan.read_table(tmp_path / "t.parquet", ["x"])


@pytest.mark.parametrize(("name", "columns"), [("CD4 CD8+", []), ("CD4CD8-", []), ("cd4- cd8+", [0])])
def test_a_minus_within_a_header_of_signs_counts(name, columns):
    assert titled(["CD4-CD8+", "CD4-CD8-"], name) == columns
