"""The entry point `python -m degan.batch`, which the job files for Slurm call. No file of the user has this name."""

import sys

from launch.cluster.batch import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
