"""The optimisers, their schedules, and the length of a run."""
