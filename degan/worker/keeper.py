"""The entry point `python -m degan.worker.keeper` of `launch.hosts.keeper`; no file of the user has this name."""

import sys

from launch.hosts.keeper import main

if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
