"""Vectors: slices, reductions, the update filter, buffers and graphs. No network I/O."""
