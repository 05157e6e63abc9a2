"""Tests of `degan.core`."""
