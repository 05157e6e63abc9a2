"""The Redis implementation of the bus."""
