"""The entry point `python -m degan.predict`."""

import sys

from degan.cli.predict import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
