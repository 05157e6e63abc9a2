"""Tests of degan/features/attack."""
