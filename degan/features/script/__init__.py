"""A worker whose training is the user's own script, and `degan.rounds`, by which the script takes part."""
