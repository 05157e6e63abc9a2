"""A deterministic simulator: the real code of `peers` under a virtual clock, with faults drawn from a seed."""
