"""Workers that are threads look for random generators while the others already run."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

from degan.worker.process import inherited


def test_the_search_does_not_break_a_tuple_that_another_thread_is_building():
    has_begun, has_ended = threading.Event(), threading.Event()

    def build_tuples():
        has_begun.set()
        while not has_ended.is_set():
            tuple(number for number in range(1000))

    # With so many objects the search lasts until the other thread asks for its turn.
    objects = [[] for _ in range(400_000)]
    with ThreadPoolExecutor(1) as pool:
        building = pool.submit(build_tuples)
        try:
            assert has_begun.wait(60)
            for _ in range(5):
                inherited.generators()
        finally:
            has_ended.set()
    del objects
    building.result()
