"""Mutants of the workers' graph: its edges, weights, figures, and the refusal of bad input."""

from tests.mutants.mutant import Mutant

GRAPH = "tests/peers/graphs/test_graph.py::"

MUTANTS = (
    Mutant(
        "an absent neighbour's weight is lost",
        "peers/graphs/graph.py",
        "rest = np.where(neighbours, share - matrix, 0.0).sum(axis=1)",
        "rest = np.where(neighbours & (matrix > 0), share - matrix, 0.0).sum(axis=1)",
        f"{GRAPH}test_where_two_workers_miss_each_other_the_sum_over_all_stays",
    ),
    Mutant(
        "Metropolis weights look at the smaller degree",
        "peers/graphs/graph.py",
        "np.maximum(own_degrees, round_edges.degrees)",
        "np.minimum(own_degrees, round_edges.degrees)",
        f"{GRAPH}test_metropolis_weights_of_a_star",
    ),
    Mutant(
        "readers and neighbours of a directed graph are exchanged",
        "peers/graphs/edges.py",
        "(ids + np.fromiter(",
        "(ids - np.fromiter(",
        f"{GRAPH}test_one_peer_a_round_at_growing_distances",
    ),
    Mutant(
        "an epidemic worker may draw a recipient twice",
        "peers/graphs/edges.py",
        "        distance[(distances[:k] == distance).any(axis=0)] = last\n",
        "",
        f"{GRAPH}test_an_epidemic_worker_sends_to_as_many_as_it_should",
    ),
    Mutant(
        "an edge that is drawn twice stays one edge",
        "peers/graphs/edges.py",
        "for bad in np.flatnonzero(~is_good):",
        "for bad in np.flatnonzero(ends[:, 0] == ends[:, 1]):",
        f"{GRAPH}test_a_regular_graph_is_regular",
    ),
    Mutant(
        "a graph in pieces is taken",
        "peers/graphs/graph.py",
        "        graph_edges = draw(random)\n        if len(edges.connected_components(graph_edges)) == 1:\n",
        "        graph_edges = draw(random)\n        if len(graph_edges):\n",
        f"{GRAPH}test_a_draw_in_pieces_is_drawn_again",
    ),
    Mutant(
        "every round draws the same edges",
        "peers/graphs/graph.py",
        "SeedSequence([seed, round, _SEED_SALT])",
        "SeedSequence([seed, 0, _SEED_SALT])",
        f"{GRAPH}test_every_worker_computes_the_same_rounds_in_any_order",
    ),
    Mutant(
        "a small world keeps the edge that it moves",
        "peers/graphs/edges.py",
        "        taken[worker].discard(old)\n        taken[old].discard(worker)\n",
        "",
        f"{GRAPH}test_a_small_world_is_a_ring_with_some_edges_elsewhere",
    ),
    Mutant(
        "a message passes two workers in a round",
        "peers/graphs/graph.py",
        "            rounds += 1\n        return rounds\n",
        "            rounds += 1\n        return (rounds + 1) // 2\n",
        f"{GRAPH}test_the_diameter_is_the_longest_way_of_a_message",
    ),
    Mutant(
        "the gap forgets negative eigenvalues",
        "peers/graphs/graph.py",
        "np.sort(np.abs(np.linalg.eigvalsh(np.sqrt(weights * weights.T))))",
        "np.sort(np.linalg.eigvalsh(np.sqrt(weights * weights.T)))",
        f"{GRAPH}test_a_negative_eigenvalue_counts_by_its_modulus",
    ),
    Mutant(
        "a worker may follow only the neighbours of the first round",
        "peers/graphs/graph.py",
        "        if self._period is None:\n",
        "        if False:\n",
        f"{GRAPH}test_an_undirected_graph_is_symmetric_and_connected_in_every_round",
    ),
    Mutant(
        "an odd sum of degrees is accepted",
        "peers/graphs/graph.py",
        'if kind == "regular" and workers * degree % 2:',
        'if kind == "regular" and workers * degree < 0:',
        f"{GRAPH}test_a_graph_that_cannot_be_is_refused_with_one_line",
    ),
    Mutant(
        "a file without some workers is a graph",
        "peers/graphs/graph_file.py",
        "    if not is_listed.all():\n",
        "    if not is_listed.any():\n",
        f"{GRAPH}test_a_file_that_is_no_graph_is_refused_with_one_line",
    ),
)
