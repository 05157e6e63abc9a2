"""The built-in experiment files."""

from degan.utils.import_names import namespace_folders

# Modules in the user's own config/ folder stay importable.
__path__ = [*namespace_folders(__name__), *__path__]
