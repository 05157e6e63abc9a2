"""The entry point `python -m degan.worker.batch` of the job files for Slurm; no file of the user has this name."""

import sys

from launch.cluster.batch import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
