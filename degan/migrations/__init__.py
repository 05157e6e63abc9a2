"""Converts what earlier releases stored into today's form. No other package knows of an earlier release."""
