"""Communication graphs: who exchanges with whom in a round, and with which weights. No network I/O."""
