"""The entry point `python -m degan.privacy`."""

import sys

from degan.features.privacy.command import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
