"""The entry point `degan COMMAND`. It runs `launch.commands`, and makes hints in messages use this command name."""

from __future__ import annotations

import os
import sys

from degan.utils.command_names import VARIABLE
from launch import commands


def main(argv: list[str] | None = None) -> int:
    """Run the command in `argv` (by default `sys.argv`), and return the exit code."""
    if argv is None:
        argv = sys.argv[1:]
        os.environ.setdefault(VARIABLE, "python -m degan" if sys.argv[0].endswith("__main__.py") else "degan")
    return commands.main(argv)


if __name__ == "__main__":
    sys.exit(main())
