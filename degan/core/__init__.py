"""The core: a worker's life and the runtime of its algorithm. It imports no feature."""
