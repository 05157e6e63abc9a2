"""Workers that are threads look for random generators while the others already run."""

from __future__ import annotations

import subprocess
import sys

SEARCH = """
import threading
from concurrent.futures import ThreadPoolExecutor

import torch

from degan.worker.process import inherited

has_ended = threading.Event()

def build_tuples():
    while not has_ended.is_set():
        tuple(number for number in range(1000))

with ThreadPoolExecutor(1) as pool:
    building = pool.submit(build_tuples)
    try:
        for _ in range(5):
            inherited.generators()
    finally:
        has_ended.set()
building.result()
"""


def test_the_search_does_not_break_a_tuple_that_another_thread_is_building():
    # In a new process: the audit hooks that other tests leave behind would let the threads switch within the search.
    ended = subprocess.run([sys.executable, "-c", SEARCH], capture_output=True, text=True, timeout=120)
    assert ended.returncode == 0, ended.stderr
