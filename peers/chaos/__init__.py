"""Scripted faults and attacks, for tests and benchmarks."""
