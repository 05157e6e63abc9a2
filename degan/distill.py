"""The entry point `python -m degan.distill`."""

import sys

from degan.features.one_shot.distill_command import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
