"""What a large model costs: memory, and the time of its transfers."""
