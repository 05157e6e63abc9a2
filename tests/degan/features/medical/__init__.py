"""Tests of `degan.features.medical`."""
