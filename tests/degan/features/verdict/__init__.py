"""Tests of `degan.features.verdict`."""
