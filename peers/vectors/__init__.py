"""Vectors: slices, reductions, the update filter and buffers. No network I/O."""
