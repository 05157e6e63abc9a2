"""Texts as people save them: encodings, line ends, and experiment files typed in another way."""

import pytest

import degan.settings
from degan.errors import UsageError
from degan.settings.security import read_secrets
from degan.utils import text_files

WORDS = "name: é\n\nseed: 3\n"


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"], ids=["linux", "windows", "mac"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_a_text_in_any_encoding_that_is_certain_and_with_any_line_ends(tmp_path, encoding, end):
    path = tmp_path / "text"
    path.write_bytes(WORDS.replace("\n", end).encode(encoding))
    assert text_files.read(path, "here") == WORDS


def test_an_order_of_bytes_is_certain_by_its_mark():
    for mark, encoding in ((b"\xff\xfe", "utf-16-le"), (b"\xfe\xff", "utf-16-be")):
        assert text_files.decode_text(mark + "é\n".encode(encoding), "here") == "é\n"
    assert text_files.decode_text(b"", "here") == ""


def test_files_with_a_mark_each_that_were_joined_to_one():
    assert text_files.decode_text(b"\xef\xbb\xbfa\n\xef\xbb\xbfb\n", "here") == "a\nb\n"


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("a\r\rb: é".encode("cp1252"), "here: cannot read line 3: the byte 0xe9 is not UTF-8; the file is in a legacy"),
        ("a\n数据".encode("gbk"), "here: cannot read line 2: the byte 0xca is not UTF-8"),
        (b"\xef\xbb\xbfa\r\n\xff", "here: cannot read line 2: the byte 0xff is not UTF-8"),
        (b"\xff\xfea\0b", "damaged; save the file as UTF-8"),
        (b"\x89PNG\x01\0\0\0", "here: this is not text"),
        ("数a".encode("utf-16-le"), "UTF-8"),
    ],
)
def test_a_text_that_cannot_be_read_for_certain_is_refused_with_the_fix(content, message):
    with pytest.raises(UsageError) as caught:
        text_files.decode_text(content, "here")
    assert message in str(caught.value) and "\n" not in str(caught.value)


def test_files_that_are_missing_too_large_or_none(tmp_path):
    (tmp_path / "text").write_bytes(b"12345")
    assert text_files.read(tmp_path / "text", "here", 5) == "12345"
    for path, most, message in (
        (tmp_path / "text", 4, "^here: .*4 bytes"),
        (tmp_path / "none", -1, "^here: .*no such file"),
        (tmp_path, -1, "^here: .*not a file"),
    ):
        with pytest.raises(UsageError, match=message):
            text_files.read(path, "here", most)


def test_the_rows_of_a_table():
    table = 'a; "b;c" ;\n\n;;\n# ours\n1,5;"2\n3"\n#REF!;4\n'
    assert list(text_files.rows(table, "here")) == [(1, ["a", "b;c"]), (5, ["1,5", "2\n3"]), (7, ["#REF!", "4"])]
    assert list(text_files.rows("sep=,\na,b c\n", "here")) == [(2, ["a", "b c"])]
    assert list(text_files.rows(" a\t b  c\n", "here", ",\t ")) == [(1, ["a", "b", "c"])]
    assert not list(text_files.rows("", "here"))
    assert list(text_files.rows("1,5;2,5\n", "here")) == [(1, ["1,5", "2,5"])]
    assert list(text_files.rows("sep=;\na,b,c;d\n", "here")) == [(2, ["a,b,c", "d"])]


def test_an_unclosed_quote_swallows_no_rows():
    with pytest.raises(UsageError, match="^here, line 2"):
        list(text_files.rows('a,b\nc,"d\ne,f\n', "here"))
    assert list(text_files.rows('a,b\nc,"d\n\n', "here")) == [(1, ["a", "b"]), (2, ["c", "d"])]


# --- secrets ---------------------------------------------------------------------------------------


def test_a_password_that_an_editor_of_windows_has_saved(tmp_path):
    path = tmp_path / "password"
    path.touch(mode=0o600)
    for content in (b"\xef\xbb\xbfs3cret\r\n", "s3cret\r\n".encode("utf-16")):
        path.write_bytes(content)
        assert read_secrets(str(tmp_path), 0).password == "s3cret"
    for content, why in (("gehäim".encode(), "has no password in it"), ("gehäim".encode("cp1252"), "the byte 0xe4")):
        path.write_bytes(content)
        with pytest.raises(UsageError, match=why) as caught:
            read_secrets(str(tmp_path), 0)
        assert "geh" not in str(caught.value)


# --- experiment files ------------------------------------------------------------------------------


def test_a_non_breaking_space_is_a_space_where_yaml_needs_one(tmp_path):
    path = tmp_path / "ours.yaml"
    path.write_text(
        "name:\xa0ours\ndata:\n\xa0 name: folder\n  root: '/my\xa0data' #\xa0ours\nmodel: {name:\u3000mlp}\n"
    )
    loaded = degan.settings.load(path)
    assert (loaded.name, loaded.data.root) == ("ours", "/my\xa0data")
    root = "/データ\u3000\u3000三つ"
    assert degan.settings.load("smoke", [f"data.root={root}"]).data.root == root
    assert degan.settings.parse(f"a:\u3000 \xa0{root}\xa0\nb: [1,\xa02]\xa0# ours\n") == {"a": root, "b": [1, 2]}


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("optimiser.generator_lr='0,0002'", "expected number, got text '0,0002'; write 0.0002"),
        ("seed='3'", "expected whole number, got text '3'; write 3"),
        ("run.steps=1,000", "; write 1000"),
        ("run.steps=1.000.000", "; write 1000000"),
        ("optimiser.generator_lr=1,500", "; write 1500 or 1.500"),
        ("optimiser.generator_lr=0,001", "; write 0.001"),
        ("optimiser.mixed_precision=half", "true, false"),
        ("mode.parts=many", "known: auto, a number"),
        ("seed=many", "expected whole number, got text 'many'"),
    ],
)
def test_a_number_that_is_typed_as_a_text_is_named_with_the_right_one(setting, message):
    with pytest.raises(degan.settings.SettingsError) as caught:
        degan.settings.load("smoke", [setting])
    assert str(caught.value).endswith(message)
