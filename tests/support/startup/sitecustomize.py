"""Makes each process of the tests start and end faster. Python imports this file from PYTHONPATH when it starts.

Most commands that load torch become forks (`command_proxy`).

The garbage collector takes a third of the time of a process that only imports torch. So it rests during the import of
large libraries and at exit. In between it works as for users, because tests measure memory.
"""

import atexit
import gc
import importlib.machinery
import sys

import command_proxy

LIBRARIES = {"torch", "torch._dynamo", "torchvision", "torchmetrics", "sklearn", "lightning", "monai"}
DEFAULT_THRESHOLD = gc.get_threshold()


class Finder:
    def find_spec(self, name, path=None, target=None):
        spec = importlib.machinery.PathFinder.find_spec(name, path) if name in LIBRARIES else None
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def execute_with_few_collections(module):
            gc.set_threshold(100_000)
            try:
                execute(module)
            finally:
                gc.set_threshold(*DEFAULT_THRESHOLD)

        spec.loader.exec_module = execute_with_few_collections
        return spec


command_proxy.hand_over()
sys.meta_path.insert(0, Finder())
atexit.register(gc.freeze)
