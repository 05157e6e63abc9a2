"""Each promise of the docs from the settings to the output, on asymmetric data and against an independent oracle.

These tests start no process, and belong to the quick tier.
"""
