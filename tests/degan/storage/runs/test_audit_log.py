"""The record of what leaves a worker: complete at every moment, and of bounded size."""

import datetime
import hashlib
import os

import pytest

from degan.cli.record import main as record_command
from degan.storage.runs.audit_log import AuditLog
from degan.storage.runs.lines import read_lines

# As the first release wrote them.
STORED = "".join(
    f'{{"day": "2026-01-02", "kind": "{kind}", "to": "all", "messages": 1200, "bytes": 5, "sha256": "0", '
    '"incarnation": "old"}\n'
    for kind in ("part", "hello", "generator.exp_avg", "facts")
)


def sums(path):
    return [(line["kind"], line["messages"], line["bytes"]) for line in read_lines(path)]


def test_each_message_is_in_the_file_at_once(tmp_path):
    record = AuditLog(tmp_path / "sent.jsonl", "a")
    record.note("part", "all", "weights", b"abc", header_bytes=10)
    record.note("lease", "all", "a heartbeat", b"x")
    record.note("part", "all", "weights", memoryview(b"defg").cast("f"))
    assert sums(record.path) == [("part", 2, 17), ("lease", 1, 1)]
    assert read_lines(record.path)[0]["sha256"] == hashlib.sha256(b"abcdefg").hexdigest()
    record.close()


def test_heartbeats_add_one_line_a_day(tmp_path):
    day = datetime.date(2026, 1, 1)
    record = AuditLog(tmp_path / "sent.jsonl", "a", lambda: day)
    sizes = []
    for beats in (1, 10, 1000):
        day += datetime.timedelta(days=1)
        for _ in range(beats):
            record.note("lease", "all", "a heartbeat", b"x")
        sizes.append(record.path.stat().st_size)
    record.close()
    assert sums(record.path) == [("lease", 1, 1), ("lease", 10, 10), ("lease", 1000, 1000)]
    assert sizes == [sizes[0], 2 * sizes[0], 3 * sizes[0]]


def test_writers_keep_each_others_lines_and_pass_half_a_line(tmp_path):
    path = tmp_path / "sent.jsonl"
    path.write_text(STORED + '{"day": "20')
    first, second = AuditLog(path, "a"), AuditLog(path, "b")
    for record in (first, second, first):
        record.note("part", "all", "weights", b"x")
    first.close(), second.close()
    assert path.read_text().startswith(STORED)
    assert sums(path)[4:] == [("part", 2, 2), ("part", 1, 1)]


@pytest.mark.parametrize("harm", [os.remove, lambda path: os.truncate(path, 0)], ids=["deleted", "truncated"])
def test_a_lost_file_gets_the_lines_of_the_day_again(tmp_path, harm):
    record = AuditLog(tmp_path / "sent.jsonl", "a")
    record.note("hello", "all", "", b"x")
    record.note("part", "all", "", b"x")
    harm(record.path)
    record.note("part", "all", "", b"x")
    record.close()
    assert sums(record.path) == [("hello", 1, 1), ("part", 2, 2)]


def test_a_message_that_was_not_recorded_is_not_counted_later(tmp_path, monkeypatch):
    record = AuditLog(tmp_path / "sent.jsonl", "a")
    record.note("part", "all", "", b"a")
    with monkeypatch.context() as patched, pytest.raises(OSError, match="No space"):
        patched.setattr(os, "pwrite", lambda *given: 0)
        record.note("part", "all", "", b"b")
    record.note("part", "all", "", b"c")
    record.close()
    (line,) = read_lines(record.path)
    assert (line["messages"], line["sha256"]) == (2, hashlib.sha256(b"ac").hexdigest())


def test_a_stored_record_is_shown_and_a_site_without_the_account_hears_of_its_noise(tmp_path, capsys):
    (tmp_path / "w1").mkdir()
    (tmp_path / "w1" / "sent.jsonl").write_text(STORED + '{"kind": 3}\n')
    (tmp_path / "experiment.yaml").write_text(
        "{name: old, peers: 2, data: {name: digits}, classifier: {name: mlp}, "
        "mode: {name: gossip, noise: {kind: gaussian, std: 1}}}"
    )
    assert record_command([str(tmp_path)]) == 0
    shown = capsys.readouterr().out
    for words in ("1,200", "gradients or weights", "how many samples", "generator.exp_avg: weights", "had noise"):
        assert words in shown
