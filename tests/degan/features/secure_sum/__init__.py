"""Tests of `degan.features.secure_sum`."""
