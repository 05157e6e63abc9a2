"""Graphs: the promise of each kind, weights that keep the sum, equal edges on every host, one line for bad input."""

import hashlib
import itertools
import math
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import networkx as nx
import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from peers.errors import SetupError
from peers.graphs import edges
from peers.graphs.graph import KINDS, LARGE, RANDOM_KINDS, ROUNDS, Graph, GraphError, build
from peers.graphs.graph_file import parse_edges

UNDIRECTED = tuple(kind for kind in KINDS if kind not in ("one_peer_exponential", "epidemic", "file"))


@st.composite
def graphs(draw, weights="metropolis"):
    """An undirected graph of 4 to 24 workers; an even number, so that every degree and every torus is possible."""
    kind, workers = draw(st.sampled_from(UNDIRECTED)), 2 * draw(st.integers(2, 12))
    options = {
        "regular": {"degree": draw(st.integers(2, workers - 1))},
        "small_world": {"degree": 2 * draw(st.integers(1, (workers - 1) // 2)), "p": draw(st.floats(0, 1))},
        "erdos_renyi": {"p": draw(st.floats(0.5, 1))},
    }.get(kind, {})
    if kind in RANDOM_KINDS:
        options |= {"is_dynamic": draw(st.booleans())}
    return build(kind, workers, seed=draw(st.integers(0, 99)), weights=weights, **options)


def seen(graph, round=0):
    """The graph as networkx has it, from what each worker knows of itself."""
    found = nx.Graph()
    found.add_nodes_from(range(graph.workers))
    found.add_edges_from((worker, peer) for worker in range(graph.workers) for peer in graph.neighbours(worker, round))
    return found


# --- edges -----------------------------------------------------------------------------------------


@pytest.mark.slow
@given(graphs(), st.integers(0, 50))
def test_an_undirected_graph_is_symmetric_and_connected_in_every_round(graph, round):
    for worker in range(graph.workers):
        neighbours = graph.neighbours(worker, round)
        assert neighbours == graph.readers(worker, round) == tuple(sorted(set(neighbours) - {worker}))
        assert graph.degree(worker, round) == len(neighbours)
        assert set(neighbours) <= set(graph.all_neighbours(worker))
    assert nx.is_connected(seen(graph, round))


@given(st.integers(3, 40), st.integers(2, 12), st.integers(0, 99), st.booleans())
def test_a_regular_graph_is_regular(workers, degree, seed, is_dynamic):
    degree = min(degree, workers - 1)
    degree -= workers * degree % 2
    graph = build("regular", workers, degree=degree, seed=seed, is_dynamic=is_dynamic)
    assert {graph.degree(worker, seed) for worker in range(workers)} == {degree}


@pytest.mark.slow
def test_regular_graphs_prefer_no_edge():
    """Each of the pairs is an edge in `degree / (workers - 1)` of the graphs, up to five deviations."""
    for workers, degree in ((7, 2), (8, 3), (8, 5)):
        count = 500
        graph = build("regular", workers, degree=degree, is_dynamic=True)
        share = sum(graph.matrix(round) > 0 for round in range(count)) / count
        expected = degree / (workers - 1)
        off = np.abs(share[~np.identity(workers, dtype=bool)] - expected)
        assert off.max() < 5 * math.sqrt(expected * (1 - expected) / count)


@pytest.mark.parametrize(("kind", "degree", "p"), [("erdos_renyi", None, 0.2), ("small_world", 2, 1.0)])
def test_a_draw_in_pieces_is_drawn_again(kind, degree, p):
    """About every second of these draws is in pieces."""
    graph = build(kind, 16, degree=degree, p=p, is_dynamic=True)
    assert all(nx.is_connected(seen(graph, round)) for round in range(25))


def test_the_edges_of_small_graphs():
    def neighbours(kind, workers, **options):
        graph = build(kind, workers, **options)
        return [graph.neighbours(worker) for worker in range(workers)]

    for kind in ("ring", "torus", "complete", "star", "exponential", "one_peer_exponential"):
        assert neighbours(kind, 1) == [()]
    for kind in ("ring", "complete", "star", "exponential", "one_peer_exponential"):
        assert neighbours(kind, 2) == [(1,), (0,)]
    assert neighbours("regular", 2, degree=1) == [(1,), (0,)]
    for kind in ("ring", "complete", "exponential"):
        assert neighbours(kind, 3) == [(1, 2), (0, 2), (0, 1)]
    assert neighbours("small_world", 3, degree=2, p=1.0) == [(1, 2), (0, 2), (0, 1)]
    assert neighbours("star", 4) == [(1, 2, 3), (0,), (0,), (0,)]
    assert neighbours("ring", 5)[0] == (1, 4)
    assert neighbours("exponential", 11)[0] == (1, 2, 4, 7, 9, 10)
    # Rows of 4: 0 1 2 3, 4 5 6 7, 8 9 10 11.
    assert neighbours("torus", 12)[0] == (1, 3, 4, 8)
    assert neighbours("torus", 12, shape=(6, 2))[0] == (1, 5, 6)
    assert neighbours("torus", 7, shape=(7, 1)) == neighbours("ring", 7)


def test_a_small_world_is_a_ring_with_some_edges_elsewhere():
    lattice = build("small_world", 40, degree=4, p=0.0)
    assert lattice.neighbours(0) == (1, 2, 38, 39)
    graph = build("small_world", 40, degree=4, p=0.25, seed=3)
    kept = sum(len(set(graph.neighbours(worker)) & set(lattice.neighbours(worker))) for worker in range(40)) / 160
    assert sum(graph.degree(worker) for worker in range(40)) == 160
    assert 0.6 < kept < 0.9
    assert graph.diameter < lattice.diameter


def test_erdos_renyi_has_the_share_of_edges():
    graph = build("erdos_renyi", 100, p=0.3, seed=1)
    assert sum(graph.degree(worker) for worker in range(100)) / 9900 == pytest.approx(0.3, abs=0.03)


@pytest.mark.parametrize("p", [0.1, 0.45, 1.0])
def test_the_chance_of_a_connected_graph_is_that_of_all_graphs(p):
    pairs, chance = list(itertools.combinations(range(4), 2)), 0.0
    for present in itertools.product([False, True], repeat=len(pairs)):
        graph = nx.Graph(list(itertools.compress(pairs, present)))
        if len(graph) == 4 and nx.is_connected(graph):
            chance += math.prod(p if is_there else 1 - p for is_there in present)
    assert edges.connected_probability(4, p) == pytest.approx(chance)


def test_an_epidemic_worker_sends_to_as_many_as_it_should():
    graph = build("epidemic", 20, degree=3, seed=5)
    assert graph.is_dynamic and graph.is_directed and graph.all_neighbours(4) == (*range(4), *range(5, 20))
    heard = set()
    for round in range(60):
        assert all(len(graph.readers(worker, round)) == 3 for worker in range(20))
        heard |= set(graph.neighbours(4, round))
    assert heard == set(graph.all_neighbours(4)), "each of the others sends to worker 4 in some round"
    worker = next(worker for worker in range(20) if graph.degree(worker) == 4)
    assert set(graph.weights(worker).values()) == {1 / 5}


def test_one_peer_a_round_at_growing_distances():
    graph = build("one_peer_exponential", 6)
    assert [graph.neighbours(5, round) for round in range(5)] == [(0,), (1,), (3,), (0,), (1,)]
    assert graph.readers(0) == (5,) and graph.all_neighbours(5) == (0, 1, 3)
    assert graph.weights(5) == {0: 0.5, 5: 0.5}


# --- the same on every host ------------------------------------------------------------------------


@pytest.mark.slow
@settings(max_examples=12, deadline=None)
@given(st.integers(0, 99), st.sampled_from([*RANDOM_KINDS, "epidemic"]))
def test_every_worker_computes_the_same_rounds_in_any_order(seed, kind):
    options = {"degree": 4, "p": 0.4, "seed": seed, "is_dynamic": True}
    here, there = build(kind, 12, **options), build(kind, 12, **options)
    # More rounds than are kept, forwards and backwards.
    forwards = [here.neighbours(3, round) for round in range(2 * ROUNDS)]
    assert forwards == [there.neighbours(3, round) for round in reversed(range(2 * ROUNDS))][::-1]
    assert here.digest == there.digest != build(kind, 12, **options | {"seed": seed + 1}).digest
    assert len(set(forwards)) > 1, "rounds differ"


def test_the_edges_are_those_of_every_other_version():
    """Two hosts may have other versions of numpy. A change here is a change of what workers agree on."""
    found = {
        kind: build(kind, 16, degree=4, p=0.4, seed=7, is_dynamic=is_dynamic).digest
        for kind, is_dynamic in (("regular", False), ("small_world", False), ("erdos_renyi", True), ("epidemic", True))
    }
    assert found == {
        "regular": "97ef0caf920aded1",
        "small_world": "54da2f0e04898381",
        "erdos_renyi": "07e229e40fe00c50",
        "epidemic": "d608dca814fd9188",
    }


def test_threads_share_a_graph():
    graph, alone = (build("regular", 32, degree=4, is_dynamic=True) for _ in range(2))
    rounds = [round for round in range(40) for _ in range(4)]
    with ThreadPoolExecutor(4) as pool:
        found = list(pool.map(lambda round: graph.neighbours(0, round), rounds))
    assert found == [alone.neighbours(0, round) for round in rounds]


# --- weights ---------------------------------------------------------------------------------------


@pytest.mark.slow
@given(graphs(), st.randoms(use_true_random=False), st.floats(0, 1))
def test_where_two_workers_miss_each_other_the_sum_over_all_stays(graph, random, share):
    lost = {frozenset(edge) for edge in seen(graph, 2).edges if random.random() < share}
    weights = np.zeros((graph.workers, graph.workers))
    for worker in range(graph.workers):
        present = [peer for peer in range(graph.workers) if frozenset((worker, peer)) not in lost]
        found = graph.weights(worker, 2, present)
        assert list(found) == sorted({worker, *graph.neighbours(worker, 2)} & {worker, *present})
        weights[worker, list(found)] = list(found.values())
    assert (weights.diagonal() > 0).all()
    np.testing.assert_array_equal(weights, weights.T)
    np.testing.assert_allclose(weights.sum(axis=0), 1, rtol=1e-12)
    if not lost:
        np.testing.assert_array_equal(weights, graph.matrix(2))


@pytest.mark.slow
@given(graphs(weights="uniform"), st.sets(st.integers(0, 23)))
@example(build("star", 5, weights="uniform"), {0, 1})
def test_uniform_weights_are_equal_but_for_those_that_are_absent(graph, present):
    for worker in range(graph.workers):
        neighbours, found = set(graph.neighbours(worker)), graph.weights(worker, 0, present)
        share = 1 / (1 + len(neighbours))
        assert {found[peer] for peer in found if peer != worker} <= {share}
        assert found[worker] == pytest.approx(share * (1 + len(neighbours - present)))
        assert set(found) == neighbours & present | {worker}


def test_metropolis_weights_of_a_star():
    graph = build("star", 5)
    assert graph.weights(0) == pytest.approx(dict.fromkeys(range(5), 1 / 5))
    assert graph.weights(3) == pytest.approx({0: 1 / 5, 3: 4 / 5})
    assert build("star", 5, weights="uniform").weights(3) == {0: 1 / 2, 3: 1 / 2}


@pytest.mark.parametrize("workers", [*range(1, 12), 49, 128])
def test_a_complete_graph_gives_all_the_same_mean_to_the_last_bit(workers):
    assert set(build("complete", workers).matrix().ravel()) == {1 / workers}


# --- how fast the states come together -------------------------------------------------------------


@pytest.mark.parametrize("workers", [3, 4, 9, 16, 33])
def test_the_figures_of_known_graphs(workers):
    ring = build("ring", workers)
    assert ring.diameter == workers // 2
    assert ring.spectral_gap() == pytest.approx(1 - (1 / 3 + 2 / 3 * math.cos(2 * math.pi / workers)))
    complete = build("complete", workers)
    assert (complete.diameter, complete.spectral_gap()) == (1, pytest.approx(1))
    star = build("star", workers)
    assert (star.diameter, star.spectral_gap()) == (2, pytest.approx(1 / workers))


@pytest.mark.slow
@given(graphs(), st.integers(0, 20))
def test_the_diameter_is_the_longest_way_of_a_message(graph, round):
    if graph.is_dynamic:
        heard, start = [{worker} for worker in range(graph.workers)], round
        while min(map(len, heard)) < graph.workers:
            heard = [
                set.union(heard[worker], *(heard[peer] for peer in graph.neighbours(worker, round)))
                for worker in range(graph.workers)
            ]
            round += 1
        assert graph.broadcast_rounds(start) == round - start
        assert start >= ROUNDS or graph.diameter >= round - start
    else:
        assert graph.diameter == graph.broadcast_rounds(round) == nx.diameter(seen(graph))


def test_the_diameter_of_a_graph_that_changes_counts_every_round():
    graph = build("regular", 8, degree=3, seed=1, is_dynamic=True)
    assert graph.diameter == 3 > graph.broadcast_rounds(0)


def test_the_diameter_of_more_workers_than_a_word_has_bits():
    assert build("ring", 131).diameter == 65
    assert build("one_peer_exponential", 128).diameter == 7


@pytest.mark.slow
@given(graphs(), st.integers(0, 99))
def test_a_round_takes_the_share_of_the_gap_away(graph, seed):
    states = np.random.default_rng(seed).standard_normal((graph.workers, 3))
    after = graph.matrix() @ states
    np.testing.assert_allclose(after.mean(axis=0), states.mean(axis=0), atol=1e-12)
    assert np.linalg.norm(after - after.mean(axis=0)) <= (
        (1 - graph.spectral_gap() + 1e-9) * np.linalg.norm(states - states.mean(axis=0))
    )


@given(graphs(weights="uniform"))
def test_the_gap_is_that_of_the_eigenvalues(graph):
    moduli = sorted(abs(np.linalg.eigvals(graph.matrix())))
    assert graph.spectral_gap() == pytest.approx(1 - moduli[-2], abs=1e-6)


def test_a_negative_eigenvalue_counts_by_its_modulus():
    """Six workers in two groups, each connected with all of the other group: 1, four times 1/4, and -1/2."""
    assert Graph(6, lambda round: edges.circulant(6, [1, 3, 5])).spectral_gap() == pytest.approx(1 / 2)


def test_the_mean_gap_counts_rounds_together():
    """Four rounds of one peer give 16 workers the exact mean, though one of these rounds takes nothing away."""
    peers = build("one_peer_exponential", 16)
    product = np.linalg.multi_dot([peers.matrix(round) for round in range(4)])
    np.testing.assert_allclose(product, 1 / 16)
    assert peers.mean_gap() == pytest.approx(1, abs=1e-3) and peers.spectral_gap(3) == pytest.approx(0)
    assert 0.1 < build("one_peer_exponential", 12).mean_gap() < 0.9
    static, dynamic = (build("regular", 32, degree=4, is_dynamic=is_dynamic) for is_dynamic in (False, True))
    assert static.mean_gap() == static.spectral_gap() < dynamic.mean_gap() < 1
    assert 0.3 < build("epidemic", 32, degree=4).mean_gap() < 1


@given(st.sampled_from(["metropolis", "uniform"]).flatmap(graphs))
def test_symmetric_weights_are_told_without_the_matrix(graph):
    assert graph.is_symmetric == (not graph.is_dynamic and np.allclose(graph.matrix(), graph.matrix().T))


@pytest.mark.slow
@pytest.mark.parametrize("kind", [kind for kind in UNDIRECTED if kind != "complete"])
def test_a_large_graph_takes_memory_by_its_edges(kind):
    """A matrix of its workers has 16 MiB at one byte a pair."""
    workers = 2 * LARGE
    tracemalloc.start()
    graph = build(kind, workers, degree=4, p=0.003)
    assert graph.is_large and graph.is_symmetric and graph.digest and graph.diameter > 1
    assert (
        graph.rendezvous_peers(7)
        == graph.all_neighbours(7)
        == graph.readers(7)
        == tuple(sorted(graph.weights(7).keys() - {7}))
    )
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak_bytes < workers**2


@pytest.mark.slow
@given(graphs())
def test_the_diameter_of_a_large_graph_is_a_bound(graph):
    with mock.patch("peers.graphs.graph.LARGE", 3):
        bound = graph.diameter
    assert graph.is_dynamic or nx.diameter(seen(graph)) <= bound <= 2 * nx.diameter(seen(graph))


# --- pieces ----------------------------------------------------------------------------------------


def test_the_pieces_of_a_graph():
    assert edges.connected_components(edges.circulant(6, [1, -1])) == [(0, 1, 2, 3, 4, 5)]
    assert edges.connected_components(edges.Edges(6, [5, 2], [0, 3]).to_undirected()) == [(0, 5), (1,), (2, 3), (4,)]


def test_the_workers_that_meet_at_the_start_are_connected():
    """A static graph has its neighbours for that; a dynamic one only as many rounds as it takes."""
    ring, peers = build("ring", 6), build("one_peer_exponential", 6)
    assert [ring.rendezvous_peers(worker) for worker in range(6)] == [ring.neighbours(worker) for worker in range(6)]
    assert [peers.rendezvous_peers(worker) for worker in range(6)] == [ring.neighbours(worker) for worker in range(6)]
    epidemic = build("epidemic", 30, degree=1, seed=1)
    met = nx.Graph([(worker, peer) for worker in range(30) for peer in epidemic.rendezvous_peers(worker)])
    assert len(met) == 30 and nx.is_connected(met)
    assert all(set(met[worker]) == set(epidemic.rendezvous_peers(worker)) for worker in range(30))


def test_many_pieces_are_cut_short():
    assert edges.format_components([(0, 1, 2), (3, 4)]) == "2 components: 0, 1, 2 | 3, 4"
    assert edges.format_components([tuple(range(9)), (9,)]) == "2 components: 0, 1, 2, 3, 4, 5, 6, 7, ... | 9"
    assert edges.format_components([(n,) for n in range(20)]) == "20 components: 0 | 1 | 2 | 3 | 4 | 5 | 6 | 7 | ..."


# --- files -----------------------------------------------------------------------------------------


def edges_in(text: str, workers: int):
    """The edges in a text with blanks between its words."""
    lines = enumerate((line.partition("#")[0].split() for line in text.splitlines()), 1)
    return parse_edges([(number, words) for number, words in lines if words], workers, "FILE")


@pytest.mark.slow
@given(graphs())
def test_a_file_of_networkx_is_the_same_graph(tmp_path_factory, graph):
    path = tmp_path_factory.mktemp("graph") / "graph.txt"
    for write in (nx.write_adjlist, nx.write_edgelist, lambda *of: nx.write_edgelist(*of, data=False)):
        write(seen(graph), path)
        found = build("file", graph.workers, listed=edges_in(path.read_text(), graph.workers).edges)
        np.testing.assert_array_equal(found.matrix(), graph.matrix())


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("0 1\n2 3 # two pairs\n", "has 2 components: 0, 1 | 2, 3; add an edge between them"),
        ("0 1 2\n1 2\n", "3 of the 4 workers, and no worker 3"),
        ("", "0 of the 4 workers, and no worker 0"),
        ("# a ring\n0 1\n1 4\n", "line 3: worker 4 is outside 0..3"),
        ("0 1\n2 2\n", "line 2: worker 2 is its own neighbour"),
        (
            "kind: ring\n",
            "line 1: 'kind:'",
        ),
        ("0 -1\n", "line 1: '-1'"),
        (
            "0 " + 5000 * "1",
            "line 1: '11111111111111111111' ",
        ),
        ("0 1 2\n1 2 3\n2 3 0\n", "line 1: 2 could be a neighbour"),
    ],
    ids=["pieces", "missing", "empty", "outside", "itself", "yaml", "negative", "long", "weight or neighbour"],
)
def test_a_file_that_is_no_graph_is_refused_with_one_line(text, line):
    with pytest.raises(GraphError) as caught:
        edges_in(text, 4)
    message = str(caught.value)
    assert line in message and message.startswith("graph: FILE") and "\n" not in message


def test_a_file_may_have_an_edge_twice():
    found = edges_in("0 1 2 3\n1 0\n3\n", 4)
    assert build("file", 4, listed=found.edges).digest == build("star", 4).digest and not found.has_more


@pytest.mark.parametrize(
    "text",
    [
        "0 1 0.5\n1 2 1.0\n2 3 .25\n",
        "0 1 0,5\n1 2 1\n2 3 2\n",
        "0 1 1\n1 2 1\n2 3 1\n",
        "0 1 12\n1 2 3\n2 3 9\n",
        "0 1 {'weight': 3}\n1 2 {'weight': 2}\n2 3 {'weight': 0}\n",
        "Source Target Weight\n0 1 2\n1 2 3\n2 3 1\n",
    ],
    ids=["fractions", "decimal commas", "ones", "whole", "attributes", "titles"],
)
def test_the_weights_of_edges_are_no_neighbours(text):
    found = edges_in(text, 4)
    assert found.has_more
    assert build("file", 4, listed=found.edges).neighbours(2) == (1, 3) and len(found.edges) == 6


def test_a_worker_with_two_neighbours_in_each_row_has_no_weights():
    for text in ("0 1 3\n1 0 2\n2 1 3\n3 2 0\n", "0 1 2\n0 3 1\n"):
        found = edges_in(text, 4)
        assert not found.has_more and 3 in found.edges.of(0)


def test_a_graph_of_a_file_needs_its_edges():
    with pytest.raises(GraphError, match="kind file"):
        build("file", 4)


# --- bad input -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "workers", "options", "line"),
    [
        ("rings", 4, {}, "kind 'rings'"),
        ("ring", 4, {"weights": "equal"}, "weights 'equal'"),
        ("ring", 0, {}, "1 worker, not 0"),
        (
            "ring",
            4,
            {"is_dynamic": True},
            "regular, small_world, erdos_renyi can be dynamic",
        ),
        (
            "regular",
            5,
            {"degree": 3},
            "degree 2 or 4",
        ),
        ("regular", 6, {"degree": 6}, "at least 7 workers"),
        ("regular", 6, {"degree": 1}, "degree 1 the 6 workers"),
        ("regular", 6, {}, "regular needs a degree"),
        ("epidemic", 6, {"degree": 0}, "epidemic needs a degree"),
        ("epidemic", 1, {"degree": 1}, "at least 2 workers"),
        ("small_world", 6, {"degree": 3, "p": 0.1}, "even, not 3"),
        ("small_world", 6, {"degree": 2}, "small_world needs a probability p"),
        ("erdos_renyi", 6, {"p": math.nan}, "erdos_renyi needs a probability p"),
        ("erdos_renyi", 64, {"p": 0.01}, "at least 0.06"),
        ("torus", 13, {}, "13 is prime"),
        ("torus", 12, {"shape": (5, 2)}, "shape 5 x 2"),
        ("torus", 12, {"shape": (-3, -4)}, "shape -3 x -4"),
    ],
)
def test_a_graph_that_cannot_be_is_refused_with_one_line(kind, workers, options, line):
    with pytest.raises(GraphError) as caught:
        build(kind, workers, **options)
    assert str(caught.value).startswith("graph: ") and line in str(caught.value) and "\n" not in str(caught.value)
    assert isinstance(caught.value, SetupError), "a worker ends with exit code 2"


def test_the_least_chance_that_a_message_names_is_accepted():
    for workers in (2, 5, 30, 200):
        with pytest.raises(GraphError, match="p must be at least") as caught:
            build("erdos_renyi", workers, p=0.0)
        build("erdos_renyi", workers, p=float(str(caught.value).split()[-1])).neighbours(0)


def test_the_digest_is_that_of_the_whole_matrix():
    graph = build("regular", 131, degree=4)
    is_edge = (graph.matrix() > 0) & ~np.identity(131, dtype=bool)
    assert graph.digest == hashlib.sha256(b"131" + np.packbits(is_edge).tobytes()).hexdigest()[:16]


def test_a_worker_that_is_not_there():
    graph = build("complete", 3)
    for worker in (-1, 3):
        for method in (graph.neighbours, graph.readers, graph.all_neighbours, graph.degree, graph.weights):
            with pytest.raises(ValueError, match=r"outside 0\.\.2"):
                method(worker)
