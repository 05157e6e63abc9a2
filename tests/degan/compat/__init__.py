"""Tests of `degan.compat`."""
