"""The default experiment file of a command."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from degan.errors import UsageError
from degan.settings import code_option
from degan.settings.loading import FILE, find_experiment

ENV_VARIABLE = "DEGAN_CONFIG"


def chosen_file(given: str | None, environment: Mapping[str, str]) -> str:
    """The experiment file: `given`, else `$DEGAN_CONFIG`, else `experiment.yaml` in the working directory.

    Args:
        given: the file on the command line, or None.
        environment: the process's environment.

    Raises:
        UsageError: none of the three exists, or the variable is empty.
    """
    if given is not None:
        return given
    from_environment = environment.get(ENV_VARIABLE)
    if from_environment is not None:
        if not from_environment.strip():
            raise UsageError(f"{ENV_VARIABLE} is empty; set it to an experiment file, or unset it")
        try:
            find_experiment(from_environment)
        except UsageError as error:
            raise UsageError(f"{ENV_VARIABLE}: {error}") from None
        return from_environment
    if Path(FILE).exists():
        return FILE
    raise UsageError(
        f"no experiment given, and there is no {FILE} in this folder; name a file, set {ENV_VARIABLE} to one, or "
        "write one with: degan new"
    )


def file_for(given: str | None, environment: Mapping[str, str], code: str | None) -> str | None:
    """Like `chosen_file`, but None for a script unless a file is specified: a script needs no experiment file."""
    is_specified = given is not None or ENV_VARIABLE in environment
    return chosen_file(given, environment) if is_specified or not code_option.is_script(code) else None
