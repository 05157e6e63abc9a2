"""Rounds with a leader: the leader announces each round and gathers the cohort's answers."""
