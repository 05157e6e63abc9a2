"""Tests of `degan.core.worker`."""
