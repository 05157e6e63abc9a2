"""The entry points of a worker's process. The worker itself is `degan.core.job`."""
