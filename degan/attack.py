"""The entry point `python -m degan.attack`."""

import sys

from degan.features.attack.command import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
