"""Mutants of files as people save them: texts, tables, graphs, ratings, and lists of labels."""

from tests.mutants.mutant import Mutant

TEXT, GRAPH, LISTS = (
    "tests/degan/utils/test_text_files.py::",
    "tests/peers/graphs/test_graph.py::",
    "tests/degan/data/test_label_lists.py::",
)

MUTANTS = (
    Mutant(
        "CD4- is read for CD4+",
        "degan/data/tables/headers.py",
        "if _spelling(title) == wanted]",
        "if rough(title) == rough(name)]",
        "tests/degan/data/test_read_table.py::test_a_column_is_not_taken_for_another",
    ),
    Mutant(
        "a typed number is parsed as text",
        "degan/data/tables/numbers.py",
        "kinds = (float, int, Decimal)",
        "kinds = (int, Decimal)",
        "tests/degan/data/test_drawn_tables.py::test_a_drawn_table_is_read_back",
    ),
    Mutant(
        "a text of an old Mac is one line",
        "degan/utils/text_files.py",
        '.replace("\\r", "\\n")\n\n',
        "\n\n",
        TEXT + "test_a_text_in_any_encoding_that_is_certain_and_with_any_line_ends",
    ),
    Mutant(
        "a weight of an edge is a neighbour",
        "peers/graphs/graph_file.py",
        "        return FileEdges(edges, True)\n",
        "        return FileEdges(_parse_adjacency(rows, workers, name), False)\n",
        GRAPH + "test_the_weights_of_edges_are_no_neighbours",
    ),
    Mutant(
        "the names of columns are read, and their places are not",
        "degan/data/movielens.py",
        "columns = header or [0, 1, 2]",
        "columns = [0, 1, 2]",
        "tests/degan/data/test_movielens.py::test_the_ratings_of_every_data_set_and_as_people_save_them",
    ),
    Mutant(
        "the folders of StyleGAN's tool are classes",
        "degan/data/folder/label_lists.py",
        "if has_classes or",
        "if len(place.filled) > 1 or",
        LISTS + "test_the_labels_of_stylegans_tool",
    ),
    Mutant(
        "a label goes to the first of two pictures of a name",
        "degan/data/folder/label_lists.py",
        "for folder in folders]) > 1:",
        "for folder in folders]) < 0:",
        LISTS + "test_lists_of_parts",
    ),
)
