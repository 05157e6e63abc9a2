"""The file with the graph of a run, as people and other programs save it."""

import logging

import pytest

from degan.errors import UsageError
from degan.settings.graph import MAX_FILE_BYTES, graph_of
from tests.support.gossips import Fleet, settings_of


def graph_in(path, workers=4):
    return graph_of(settings_of(workers, graph={"kind": "file", "path": str(path)}))


@pytest.mark.parametrize(
    "content",
    [
        b"\xef\xbb\xbf# a path\r\n\r\n0 1\r\n1 2  # again\r\n2 3\r\n3\r\n",
        "# un réseau\n0 1\n1 2\n2 3\n".encode("utf-16"),
        b"0, 1\r1, 0, 2\r2, 3\r",
        b"sep=;\n0;1;;\n1;2;;\n2;3;;\n;;;\n",
        b"0\t1\n1\t2\n2\t3\n\n\n",
        "0\N{NO-BREAK SPACE}1 \n  1   2\n2 3 ".encode(),
        b'"Source","Target"\n"0","1"\n"1","2"\n"2","3"\n',
    ],
    ids=["windows", "utf-16", "commas", "semicolons", "tabs", "blanks", "quoted"],
)
def test_a_graph_as_people_save_it(tmp_path, content, caplog):
    (tmp_path / "graph").write_bytes(content)
    graph = graph_in(tmp_path / "graph")
    assert [graph.neighbours(worker) for worker in range(4)] == [(1,), (0, 2), (1, 3), (2,)] and not caplog.records


@pytest.mark.parametrize("text", ["0 1 0.5\n1 2 1\n", "0;1;0,5\n1;2;1\n", "source,target,weight\n0,1,2\n1,2,0\n"])
def test_a_weight_is_said_to_be_ignored_once(tmp_path, text, caplog):
    (tmp_path / "graph").write_text(text)
    with caplog.at_level(logging.WARNING):
        graphs = [graph_in(tmp_path / "graph", 3) for _ in range(3)]
    assert graphs[2].neighbours(0) == (1,)
    (line,) = caplog.messages
    assert line.startswith(f"mode.graph: {tmp_path}/graph: ") and line.endswith("ignored")


@pytest.mark.parametrize(
    ("content", "line"),
    [
        (b"\x89PNG\x00", "this is not text"),
        ("0 1\n# Zürich\n".encode("cp1252"), "cannot read line 2: the byte 0xfc is not UTF-8"),
        (b"0 1\n" * (MAX_FILE_BYTES // 4 + 1), f"larger than {MAX_FILE_BYTES} bytes"),
        (b"0 1\n\n1 x\n", "line 3: 'x' is not a worker number"),
    ],
    ids=["binary", "legacy", "large", "word"],
)
def test_a_file_that_is_no_graph_is_refused_with_one_line(tmp_path, content, line):
    (tmp_path / "graph").write_bytes(content)
    with pytest.raises(UsageError) as caught:
        graph_in(tmp_path / "graph")
    assert str(caught.value).startswith(f"mode.graph: {tmp_path}/graph") and line in str(caught.value)


def test_a_file_that_is_not_there(tmp_path):
    for path, why in ((tmp_path, "this is not a file"), (tmp_path / "none", "no such file"), ("a\0b", "null byte")):
        with pytest.raises(UsageError, match=f"mode.graph: .*{why}"):
            graph_in(path)


def test_chebyshev_on_a_large_graph_warns_once_of_its_slow_start(monkeypatch, caplog):
    monkeypatch.setattr("peers.graphs.graph.LARGE", 4)
    for workers, gossip in ((4, "chebyshev"), (5, "plain"), (6, "chebyshev"), (6, "chebyshev")):
        graph_of(settings_of(workers, gossip=gossip, averaging_rounds=2))
    (line,) = caplog.messages
    assert line.startswith("mode.gossip:") and "6 workers" in line


@pytest.mark.slow
@pytest.mark.parametrize(("large", "gossip"), [(4, "plain"), (3, "plain"), (3, "chebyshev")])
def test_a_large_graph_trains_without_its_gap_unless_chebyshev_needs_it(monkeypatch, large, gossip):
    monkeypatch.setattr("peers.graphs.graph.LARGE", large)
    fleet = Fleet(settings_of(4, graph={"kind": "ring"}, gossip=gossip, averaging_rounds=2))
    fleet.run(1)
    assert ("gap" in fleet.modes[0].stats()) == (large == 4 or gossip == "chebyshev")
    figures = "gap 0.667, diameter 2;" if large == 4 else "too large for its gap, diameter at most 4;"
    assert any(figures in line for line in fleet.lines[0]), fleet.lines[0]
