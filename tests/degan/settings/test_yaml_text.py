"""YAML as people mean it: the traps of YAML 1.1 are refused by their line, or read as everybody reads them."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

import degan.settings
from degan.errors import SettingsError
from degan.settings import yaml_text
from degan.settings.yaml_text import parse


def refused(text: str, where: str = "a.yaml") -> str:
    with pytest.raises(SettingsError) as caught:
        parse(text, where)
    return str(caught.value)


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("1e3", 1000),
        ("+1.5E3", 1500),
        ("5e-1", 0.5),
        ("1000e-3", 1.0),
        ("1e400", float("inf")),
        ("1_000", 1000),
        ("0x10", 16),
        ("0b11", 3),
        ("-7", -7),
        ("0", 0),
        ("0.5", 0.5),
        (".5", 0.5),
        ("1_0.5", 10.5),
        ("-.inf", float("-inf")),
        ("yes", True),
        ("Off", False),
        ("~", None),
        ("", None),
        ("2026-01-31", "2026-01-31"),
        ("12:30:4x", "12:30:4x"),
        ("127.0.0.1:6379", "127.0.0.1:6379"),
        ("1e", "1e"),
        ("=", "="),
        ("'010'", "010"),
        ('"1:30"', "1:30"),
        ("!!str 010", "010"),
    ],
)
def test_a_plain_text_is_what_people_mean(text, value):
    found = parse(f"a: {text}\n")["a"]
    assert (found, type(found)) == (value, type(value))
    assert parse(f"[{text or 'null'}]") == [value], "in one line as well"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("010", "line 3: 010 may be an octal number; write 8 or 10, or '010' in quotes for a text"),
        ("-07_1", "line 3: -07_1 may be an octal number; write 57 or 71"),
        ("0o17", "line 3: 0o17 may be an octal number; write 15 or 17"),
        ("08", "line 3: 08 may be an octal number; write 8,"),
        ("1:30", "line 3: 1:30 may be a base-60 number"),
        ("12:30:45", "line 3: 12:30:45 may be a base-60 number"),
        ("1:75", "line 3: 1:75 may be"),
        ("1:30.5", "line 3: 1:30.5 may be"),
        ("!!int x", "line 3: not a value of the kind int"),
        ("!secret x", "line 3: not valid YAML: could not determine a constructor for the tag a word"),
        ("*x", "line 3: aliases (*name) are not allowed"),
        ("{<<: {c: 1}}", "line 3: merge keys (<<) are not allowed"),
        ("[1, 2", "line 4: not valid YAML: expected ',' or ']', but got '<stream end>'"),
        ("'secret", "line 4: not valid YAML: found unexpected end of stream"),
        ('"secret\\q"', "line 3: not valid YAML: found unknown escape character 'q'"),
        ("\x07", "line 3: not valid YAML: the character U+0007 is not allowed"),
        ("1\n---\nd: 1", "line 4: not valid YAML: a second document begins"),
        ("1\n\td: 1", "line 4: not valid YAML: a tab; indent with spaces"),
        ("1\na: secret: b", "line 4: not valid YAML: mapping values are not allowed here"),
    ],
)
def test_a_trap_is_refused_by_its_line(text, message):
    found = refused(f"a:\n  b:\n    c: {text}\n")
    assert found.startswith(f"a.yaml: {message}") and "secret" not in found
    assert not refused(text.partition("\n")[0] if "\n" not in text else f"{text}\n", "--set a").startswith(
        "--set a: line 0"
    )


@pytest.mark.parametrize("text", ["010", "0o10", "1:30", "{a: 1, a: 2}", "[", "*x"])
def test_an_option_has_no_lines(text):
    assert refused(text, "--set a.b").startswith("--set a.b: ") and "line 0" not in refused(text)
    assert ": line" not in refused(text, "--set a.b")


@pytest.mark.parametrize(
    ("text", "key", "first", "second"),
    [
        ("a: 1\nb: 2\na: 1\n", "a", 1, 3),
        ("x:\n  y:\n    a: 1\n\n    a: 2\n", "a", 3, 5),
        ("x: {a: 1,\n  b: 2,\n  a: 3}\n", "a", 1, 3),
        ("- {b: 1}\n- [{a: {c: 1, c: 1}}]\n", "c", 2, 2),
        ("'a': 1\n\"a\": 2\n", "a", 1, 2),
        ("1: a\n0x1: b\n", "0x1", 1, 2),
        ("yes: a\non: b\n", "on", 1, 2),
        ("a: 1\r\nb: 1\r\na: 2\r\n", "a", 1, 3),
    ],
)
def test_a_key_given_twice_is_refused_with_both_lines(text, key, first, second):
    expected = f"a.yaml: line {second}: the key {key!r} is given twice, first in line {first}; remove one"
    assert refused(text) == expected


def test_files_of_other_systems_are_read():
    assert parse("\ufeffa: 1\r\nb: 2\r\n") == {"a": 1, "b": 2}


@pytest.mark.parametrize(
    "line",
    [
        "peers: [redis://:sEc[ret@h:1]",
        "peers: [redis://h:1?socket=/x]",
        "peers: [redis://:sEc]ret@h:1]",
        "peers: [redis://:sEc{ret@h:1]",
        "peers: ['redis://:sEcret@h:1]",
        "peers: redis://:sEc: ret@h",
        "peers: redis://:sEcret@h\n x: 1",
    ],
)
def test_an_error_never_quotes_its_line(line):
    message = refused(f"name: a\n{line}\n")
    assert "sEc" not in message and "ret@" not in message
    assert "[" not in line[9:-1] or "percent-encode" in message


TEXTS = st.one_of(
    st.text(max_size=12),
    st.from_regex(r"[-+]?0?[oOxXbB]?[0-9_]{1,4}(:[0-9]{1,2})?(\.[0-9]*)?([eE][-+]?[0-9]{1,3})?", fullmatch=True),
    st.sampled_from(["yes", "NO", "on", "~", "null", "<<", "=", ".inf", "2026-01-31", "01", "1:2", "0o7", "*a", "&a"]),
)


@pytest.mark.slow
@given(
    st.recursive(TEXTS | st.integers() | st.booleans() | st.none() | st.floats(allow_nan=False), st.lists, max_leaves=5)
)
def test_what_is_written_is_read_again(value):
    try:
        text = yaml_text.dump({"a": value})
    except UnicodeEncodeError:
        return
    found = parse(text)["a"]
    assert found == value and type(found) in (type(value), int if isinstance(value, float) else type(value))


def test_the_words_of_yaml_are_no_texts_of_settings():
    data = {"name": True, "data": {"name": "digits"}, "model": {"name": "mlp"}}
    with pytest.raises(SettingsError, match=r"name: expected text, got true \(yes, no, on and off are"):
        degan.settings.build(data)


def test_a_change_to_parsed_values_does_not_reach_the_next_reader():
    text = "run: {metrics: [fid]}"
    parse(text)["run"]["metrics"].append("kid")
    assert parse(text) == {"run": {"metrics": ["fid"]}}
