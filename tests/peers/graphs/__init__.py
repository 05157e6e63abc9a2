"""Tests of `peers.graphs`."""
