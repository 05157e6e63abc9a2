"""The entry points `degan COMMAND` and `python -m degan COMMAND`; the commands are listed in `launch.commands`."""

import os
import sys

from degan.utils.command_names import VARIABLE
from launch import commands


def main(argv: list[str] | None = None) -> int:
    """Run the command in `argv` (by default `sys.argv`), and return the exit code."""
    return commands.main(sys.argv[1:] if argv is None else argv)


if __name__ == "__main__":
    os.environ.setdefault(VARIABLE, "python -m degan")
    sys.exit(main())
