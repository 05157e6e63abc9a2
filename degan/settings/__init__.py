"""Settings: YAML in, frozen typed structs out. Importing the package loads neither torch nor Redis."""

from degan.errors import SettingsError, UsageError
from degan.settings.default_file import chosen_file, file_for
from degan.settings.loading import agreed, between_workers, build, changed, dump, find_experiment, load
from degan.settings.schema.experiment import Experiment
from degan.settings.yaml_text import parse

__all__ = [
    "Experiment",
    "SettingsError",
    "UsageError",
    "agreed",
    "between_workers",
    "build",
    "changed",
    "chosen_file",
    "file_for",
    "dump",
    "find_experiment",
    "load",
    "parse",
]
