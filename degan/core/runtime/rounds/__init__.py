"""The runtime of `OnRounds`: a leader asks a cohort and merges its answers."""
