"""Tests of degan.migrations."""
