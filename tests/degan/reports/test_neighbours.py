"""The neighbours of a gossip run in its page: the graph with its bytes, and a bound on the distance to the mean."""

import json

import numpy as np
import pytest

from degan.cli import report
from degan.reports.figures import MAX_CURVES, band
from degan.reports.sections import neighbours
from degan.storage.runs.folder import read_run
from degan.storage.runs.records import SeriesPoint
from peers.graphs import graph
from tests.degan.reports.reading import fields_of
from tests.support.run_folders import Page, make_run

WORKERS = 6


def noted(found: graph.Graph, vectors: np.ndarray, worker: int) -> dict:
    """What a worker of a static graph writes about its neighbours."""
    weights = found.weights(worker, 1)
    near = {peer: np.linalg.norm(vectors[peer] - vectors[worker]) for peer in weights}
    return {
        "distance": float(np.sqrt(sum(weights[peer] * near[peer] ** 2 for peer in near))),
        "gap": found.spectral_gap(),
        "neighbours": {
            str(peer): {"states": 2, "received_bytes": 1000 * (1 + worker), "staleness": 2 * (peer == 3)}
            for peer in found.neighbours(worker, 1)
        },
    }


@pytest.fixture
def run(tmp_path):
    """A function that makes a run folder with the records of a graph, and returns it with the workers' vectors."""

    def make(found: graph.Graph):
        vectors = np.random.default_rng(found.spectral_gap().as_integer_ratio()[0] % 97).normal(size=(WORKERS, 5))
        folder = make_run(tmp_path / "run", f"peers={WORKERS}")
        for worker in range(WORKERS):
            (folder / f"w{worker}").mkdir(exist_ok=True)
            line = {"step": 10, "time_s": 1.0, **noted(found, vectors, worker)}
            (folder / f"w{worker}" / "stats.jsonl").write_text(json.dumps(line) + "\n")
        return folder, vectors

    return make


@pytest.mark.parametrize("kind", ["ring", "complete", "star", "exponential"])
def test_the_bound_is_never_below_the_distance_to_the_mean(run, kind):
    """On the complete graph all directions shrink alike, so there the two are equal."""
    folder, vectors = run(graph.build(kind, WORKERS))
    ((_, _, most),) = neighbours.consensus_distance_bound(read_run(folder))
    distance = np.sqrt(np.mean(np.sum((vectors - vectors.mean(axis=0)) ** 2, axis=1)))
    assert most >= distance * (1 - 1e-9)
    if kind == "complete":
        assert most == pytest.approx(distance)


@pytest.mark.slow
def test_the_page_shows_each_edge_with_its_bytes_and_the_age_of_its_states(run):
    folder, _ = run(graph.build("ring", WORKERS))
    html = report.write_report(folder).read_text(encoding="utf-8")
    fields = fields_of(folder, "Traffic between workers")
    assert len(fields) == 2 * WORKERS
    assert fields["1 to 0: 1 kB, 0 rounds old"] == 0.17 and fields["0 to 5: 6 kB, 0 rounds old"] == 1.0
    assert [tip[0] for tip in fields if tip.endswith("1 rounds old")] == ["3", "3"]
    assert "at most" in Page(html).text


@pytest.mark.slow
def test_a_damaged_record_shows_what_is_left(run):
    folder, _ = run(graph.build("ring", WORKERS))
    for worker, damaged in enumerate(
        [{"neighbours": 3}, {"neighbours": {"x": {}, "99": {}, "1": None}}, {"gap": None}]
    ):
        path = folder / f"w{worker}" / "stats.jsonl"
        path.write_text(json.dumps(json.loads(path.read_text()) | damaged) + "\n")
    html = report.write_report(folder).read_text(encoding="utf-8")
    assert len(fields_of(folder, "Traffic between workers")) == 2 * (WORKERS - 2) and "at most" not in Page(html).text


def test_many_workers_are_a_band():
    series = [
        (worker, [SeriesPoint(1, 1.0, float(worker)), SeriesPoint(2, 2.0, None)]) for worker in range(MAX_CURVES + 1)
    ]
    # Few workers have reached the last step.
    series[0][1].append(SeriesPoint(3, 3.0, 9.0))
    medians, spread = band(dict(series))
    assert medians == [SeriesPoint(1, 1.0, MAX_CURVES / 2), SeriesPoint(2, 2.0, None)]
    assert spread == [(1, 1.0, 0.0, float(MAX_CURVES))]
