"""The arena: compares algorithms on simulated workers."""
