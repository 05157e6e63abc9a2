"""Workers that are threads parse source files at the same time."""

from __future__ import annotations

import ast
import gc
import threading
from concurrent.futures import ThreadPoolExecutor

from degan import HOME
from degan.parsing.syntax_trees import parse_source


def test_a_collection_during_a_parse_does_not_let_another_thread_spoil_it():
    def parse_in_another_thread(phase, info):
        if threading.current_thread() is parsing:
            pool.submit(ast.parse, "x = 1").result()

    parsing, threshold = threading.current_thread(), gc.get_threshold()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()
        gc.callbacks.append(parse_in_another_thread)
        gc.set_threshold(700)
        try:
            tree = parse_source("x = [f(1), {2: 3}]\n" * 1000)
        finally:
            gc.set_threshold(*threshold)
            gc.callbacks.remove(parse_in_another_thread)
    assert len(tree.body) == 1000 and gc.isenabled()


def test_the_product_parses_in_one_place():
    files = [file for package in ("degan", "launch", "peers") for file in (HOME / package).rglob("*.py")]
    assert [file.name for file in files if "ast.parse(" in file.read_text(encoding="utf-8")] == ["syntax_trees.py"]
