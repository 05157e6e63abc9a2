"""The built-in experiment files, and re-exports of `degan.settings` that keep its original import path working."""

import pkgutil

from degan.settings import (
    Experiment,
    SettingsError,
    UsageError,
    agreed,
    build,
    changed,
    chosen_file,
    dump,
    find_experiment,
    load,
    parse,
)
from degan.utils.import_names import namespace_folders

__all__ = [
    "Experiment",
    "SettingsError",
    "UsageError",
    "agreed",
    "build",
    "changed",
    "chosen_file",
    "dump",
    "find_experiment",
    "load",
    "parse",
]

# Modules in the user's own config/ folder take precedence, even over the names imported above.
__path__ = [*namespace_folders(__name__), *__path__]
for _module in pkgutil.iter_modules(__path__):
    globals().pop(_module.name, None)
