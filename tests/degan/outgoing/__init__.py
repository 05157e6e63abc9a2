"""Tests of degan/outgoing."""
