"""Tests of degan/parsing."""
