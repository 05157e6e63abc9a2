"""Imports `cpu_values` after torch, in each process that imports torch."""

import importlib.util
import sys


class AfterTorch:
    def find_spec(self, name, path, target=None):
        if name != "torch":
            return None
        sys.meta_path.remove(self)
        spec = importlib.util.find_spec(name)
        load = spec.loader.exec_module

        def load_both(module):
            load(module)
            importlib.import_module("cpu_values")

        spec.loader.exec_module = load_both
        return spec


sys.meta_path.insert(0, AfterTorch())
