"""The kinds of experiment that a site's service runs."""

TRAIN, STATS = "train", "stats"
# The module that runs each kind; its `main` takes a worker's arguments, and returns the exit code.
KINDS = {TRAIN: "degan.worker", STATS: "degan.features.study.stats"}
