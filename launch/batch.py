"""The entry point `python -m launch.batch`, which the job files of earlier releases call."""

import sys

from launch.cluster.batch import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
