"""Tests of `degan.core.job`."""
