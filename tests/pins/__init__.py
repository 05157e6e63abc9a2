"""Behaviour that a refactoring must keep, pinned in golden files."""
