"""Workers that are threads look for random generators while the others already run."""

import subprocess
import sys

import pytest

SEARCH = """
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import torch

from degan.core.job.process import inherited

has_ended = threading.Event()
# An audit hook is Python code, so the threads can switch in each call of the module gc.
sys.addaudithook(lambda event, arguments: event.startswith("gc.") and time.sleep(0.01))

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


@pytest.mark.slow
def test_the_search_does_not_break_a_tuple_that_another_thread_is_building():
    # In a new process: an audit hook cannot be removed.
    ended = subprocess.run([sys.executable, "-c", SEARCH], capture_output=True, text=True, timeout=120)
    assert ended.returncode == 0, ended.stderr
