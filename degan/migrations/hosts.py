"""Reaches what a run of an earlier release has left on its hosts.

`hosts.json` has only `folder` and `workers` up to 0.4.0, and no `owner` up to 0.5.0. A host answers with the agent that
the run has brought along, or with the installed one, which may not know today's options.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

# By request: the mark in an agent's `describe`, and the options that an agent without it does not know.
OPTIONS = {"look": ("withholds_names", {"real_images"}), "pack": ("resumes_anywhere", {"known", "is_backup"})}


def owner_of(record: dict[str, Any]) -> list[Any]:
    """The `owner` of a host's record, else the run folder in the command that resumes it.

    Raises:
        LookupError, TypeError, ValueError: the record has neither, or is damaged.
    """
    if "owner" in record:
        return list(record["owner"])
    directory, *words = record["resume"]
    return [str(Path(directory, words[words.index("hosts") + 1]).resolve())]


def known_options(ask: Callable[[str], dict[str, Any]], request: str, options: dict[str, Any]) -> dict[str, Any]:
    """Those options of a request that the agent knows. Raises as `ask` does."""
    mark, added = OPTIONS[request]
    # Only a launcher that has checked the host's version takes backups.
    if not options or options.get("is_backup") or mark in ask("describe"):
        return options
    return {name: value for name, value in options.items() if name not in added}
