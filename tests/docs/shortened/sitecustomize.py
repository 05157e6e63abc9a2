"""Shortens every run that a code block starts. Python imports this file from PYTHONPATH when it starts.

The settings are first built and checked as the page has them. Only then are the counts below lowered. The small
classifiers of the metrics also train for fewer steps.
"""

import importlib.machinery
import runpy
import sys
from pathlib import Path

# Python imports only one `sitecustomize`.
runpy.run_path(str(Path(__file__).parents[2] / "support" / "startup" / "sitecustomize.py"))

LIMITS = {
    "run": {"steps": 4, "evaluate_every": 4, "snapshot_every": 4, "evaluate_samples": 64},
    "regularisation": {"warm_start": 1},
    "mode": {
        "local_steps": 2,
        "batches": 4,
        "record": {"every": 2},
        "mixture": {"samples": 64, "generations": 2},
    },
}


def lowered(block, limits):
    from msgspec.structs import replace

    changes = {}
    for name, limit in limits.items():
        value = getattr(block, name, None)
        if isinstance(limit, dict) and hasattr(value, "__struct_fields__"):
            changes[name] = lowered(value, limit)
        elif isinstance(value, int):
            changes[name] = min(value, limit)
        elif name == "evaluate_samples":
            changes[name] = limit
    return replace(block, **changes)


def shorten_runs(module):
    build = module.build

    def shortened(*words, **named):
        settings = build(*words, **named)
        # A script has its own loop and evaluation, and refuses these settings.
        return settings if settings.is_script else lowered(settings, LIMITS)

    module.build = shortened


AFTER_IMPORT = {
    "degan.settings.loading": shorten_runs,
    "degan.models.pretrained": lambda module: module.DIGESTS.clear(),
    "degan.metrics.utility": lambda module: setattr(module, "STEPS", 10),
    "degan.metrics.feature_classifier": lambda module: setattr(module, "_EPOCHS", (1, 1)),
}


class Finder:
    def find_spec(self, name, path=None, target=None):
        if name not in AFTER_IMPORT:
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def execute_and_change(module):
            execute(module)
            AFTER_IMPORT[name](module)

        spec.loader.exec_module = execute_and_change
        return spec


sys.meta_path.insert(0, Finder())
