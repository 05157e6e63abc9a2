"""Gossip on a graph: in each round, every worker posts a state (its named vectors) and reads its neighbours' states."""
