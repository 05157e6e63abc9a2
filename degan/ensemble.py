"""The entry point `python -m degan.ensemble`."""

import sys

from degan.features.cellular.ensemble.command import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
