"""The section on graphs: it has every kind, the figures of today, and an example that is a graph."""

import re
from pathlib import Path

from benchmarks import ROOT
from degan.settings.graph import graph_of
from docs import graphs
from peers.graphs.graph import KINDS
from tests.support.gossips import settings_of

GOSSIP = (Path(graphs.__file__).parent / "modes" / "gossip.md").read_text(encoding="utf-8")
PAGE = GOSSIP.partition("\n## Graphs\n")[2].partition("\n## ")[0]


def test_the_figures_are_those_of_the_command():
    page = (ROOT / "benchmarks" / "algorithms" / "README.md").read_text(encoding="utf-8")
    assert graphs.table() in page, "run python -m docs.graphs and copy its table"


def test_the_page_has_every_kind():
    assert set(re.findall(r"^\| `(\w+)` \|", PAGE, re.MULTILINE)) == set(KINDS)


def test_the_file_of_the_page_is_a_graph(tmp_path):
    path = tmp_path / "sites.txt"
    path.write_text(re.search(r"```text\n(.*?)```", PAGE, re.DOTALL)[1])
    graph = graph_of(settings_of(6, graph={"kind": "file", "path": str(path)}))
    assert graph.neighbours(2) == (0, 1, 3) and graph.diameter == 3
