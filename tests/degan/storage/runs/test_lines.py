"""JSON Lines files: whole, growing, cut off, and written in any pieces."""

import json
import os

import pytest
from hypothesis import given
from hypothesis import strategies as st

from degan.storage.runs.journal import Journal
from degan.storage.runs.lines import Tail, last_bytes, read_lines, read_object


def read(tail: Tail, is_ended: bool = False) -> list[dict]:
    return [line for batch in tail.batches(is_ended) for line in batch]


@pytest.mark.parametrize("end", ["\n", ""])
@pytest.mark.parametrize("count", [0, 3, 700, 5000])
def test_the_last_lines_of_a_file(tmp_path, count, end):
    file = tmp_path / "log.txt"
    text = "\n".join(f"line {number}" for number in range(2000)) + end
    file.write_text(text)
    start, data = last_bytes(file, count)
    # A line without its end comes on top.
    assert data.decode().splitlines() == text.splitlines()[max(0, 2000 - count - (not end)) :]
    assert text[start:] == data.decode() and last_bytes(tmp_path / "missing", count) == (0, b"")


def test_a_long_file_comes_in_batches_of_whole_lines(tmp_path, monkeypatch):
    monkeypatch.setattr("degan.storage.runs.lines.BATCH_BYTES", 30)
    file = tmp_path / "stats.jsonl"
    file.write_bytes(b'{"step": 1}\n' * 9 + b'{"x": NaN, "y": "\xff"}\n{"st')
    batches = list(Tail(file).batches())
    assert [len(batch) for batch in batches] == [3, 3, 3, 1] and batches[-1][0]["y"] == "\ufffd"


def test_a_tail_waits_for_the_end_of_a_line(tmp_path):
    file = tmp_path / "stats.jsonl"
    tail = Tail(file)
    assert read(tail) == []
    file.write_bytes(b'{"step": 1}\nbroken\n{"st')
    assert read(tail) == [{"step": 1}] and tail.unreadable == 1
    with open(file, "ab") as more:
        more.write(b'ep": 2}\n')
    assert read(tail) == [{"step": 2}] and read(tail) == []


def test_a_worker_loses_no_line_behind_half_a_line(tmp_path):
    """A full disk or a crash leaves half a line."""
    (tmp_path / "w0").mkdir()
    for file in (tmp_path / "metrics.jsonl", tmp_path / "w0" / "stats.jsonl"):
        file.write_text('{"step": 1}\n{"st')
    journal = Journal(tmp_path, 0, print)
    for step in (2, 3):
        journal.stats({"step": step})
        journal.metric(step, 0, "fid", 1.0, 0.1)
    assert [row["step"] for row in read_lines(tmp_path / "metrics.jsonl")] == [1, 2, 3]
    assert (tmp_path / "w0" / "stats.jsonl").read_text() == '{"step": 1}\n{"st\n{"step": 2}\n{"step": 3}\n'


def test_a_file_that_became_shorter_is_read_from_its_beginning(tmp_path):
    file = tmp_path / "stats.jsonl"
    file.write_text('{"step": 1}\n{"step": 2}\n{"step": 3}\n')
    tail = Tail(file)
    assert [row["step"] for row in read(tail)] == [1, 2, 3]
    file.write_text('{"step": 1}\n[4]\n')
    assert read(tail) == [{"step": 1}]


def test_a_file_that_was_replaced_is_read_from_its_beginning(tmp_path):
    """A worker that resumes writes the kept lines into a new file, which may soon be as long as the old one."""
    file = tmp_path / "stats.jsonl"
    file.write_text('{"step": 1}\n{"step": 2}\n')
    tail = Tail(file)
    assert len(read(tail)) == 2 and tail.generation == 0
    (tmp_path / "new").write_text('{"step": 1}\n{"step": 9}\n')
    os.replace(tmp_path / "new", file)
    assert read(tail) == [{"step": 1}, {"step": 9}] and read(tail) == [] and tail.generation == 1


def test_a_last_line_without_its_end_counts_where_the_file_has_ended(tmp_path):
    file = tmp_path / "stats.jsonl"
    file.write_text('{"step": 1}\n\n{"step": 2}')
    assert read(Tail(file)) == [{"step": 1}, {"step": 2}], "a whole object needs no line end"
    tail = Tail(file)
    assert read(tail, is_ended=True) == read_lines(file) == [{"step": 1}, {"step": 2}] and tail.unreadable == 0
    file.write_text('{"step": 1}\n{"step": 2')
    tail = Tail(file)
    assert read(tail, is_ended=True) == read_lines(file) == [{"step": 1}] and tail.unreadable == 1


@pytest.mark.parametrize("content", [b"", b"\xff\xfe\x00 {[", b"[" * 100_000, b"null", b"[1]", b"7"])
def test_a_line_of_no_object_is_empty(tmp_path, content):
    (tmp_path / "file").write_bytes(content)
    assert read_object(tmp_path / "file") == {} and read_lines(tmp_path / "file") == []
    assert read_object(tmp_path / "missing") == {}
    with pytest.raises(OSError):
        read_lines(tmp_path / "missing")


ROWS = st.lists(st.dictionaries(st.text(max_size=5), st.integers() | st.text(max_size=9), max_size=3), max_size=9)


@pytest.mark.slow
@given(rows=ROWS, cuts=st.lists(st.integers(0, 400), max_size=5))
def test_in_any_pieces_the_same(rows, cuts, tmp_path_factory):
    """A line that is cut anywhere, in the middle of a character too, is read once it is whole."""
    file = tmp_path_factory.mktemp("tail") / "stats.jsonl"
    data = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows).encode(errors="replace")
    tail, found, start = Tail(file), [], 0
    for cut in [*sorted(min(cut, len(data)) for cut in cuts), len(data)]:
        with open(file, "ab") as more:
            more.write(data[start:cut])
        start = cut
        found += read(tail)
    assert found == read_lines(file) and len(found) == len(rows) and tail.unreadable == 0
