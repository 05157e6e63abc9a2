"""The runtime of `OnRounds` without a leader: all workers answer, all-reduce their answers, and merge."""
