"""Serves `python -m degan.report`, `import degan.report` and the like, without a file for each command."""

from importlib.abc import InspectLoader, MetaPathFinder
from importlib.machinery import ModuleSpec

_IN_CLI = "compare", "completion", "evaluate", "examples", "export", "fetch", "generate", "predict", "record", "report"
# The module that has the `main` of each entry point.
TARGETS = {
    **{f"degan.{name}": f"degan.cli.{name}" for name in _IN_CLI},
    **{f"degan.{name}": f"degan.features.{name}.command" for name in ("arena", "attack", "privacy")},
    "degan.distill": "degan.features.one_shot.distill_command",
    "degan.ensemble": "degan.features.cellular.ensemble.command",
}
_SOURCE = """import sys
from {target} import main
if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
"""


class CommandModules(MetaPathFinder, InspectLoader):
    """For `sys.meta_path`."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        # `python -m` puts the origin into `sys.argv[0]` and `__main__.__file__`.
        return ModuleSpec(name, self, origin=__file__) if name in TARGETS else None

    def get_source(self, name: str) -> str | None:
        return _SOURCE.format(target=TARGETS[name]) if name in TARGETS else None
