"""The entry point `python -m degan.arena`."""

import sys

from degan.features.arena.command import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
