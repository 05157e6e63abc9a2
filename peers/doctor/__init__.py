"""Diagnostic checks of a Redis node."""
