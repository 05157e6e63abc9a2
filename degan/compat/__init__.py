"""Readers of what earlier releases stored or sent. Frozen: add to it, but never change what it accepts."""
