"""One, two, four and eight workers, and DDP, in simulated time."""
