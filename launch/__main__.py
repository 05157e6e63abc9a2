"""`python -m launch COMMAND`; the commands are listed in `launch.commands`."""

import sys

from launch.commands import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
