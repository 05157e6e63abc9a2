"""Reads the user's Python files without running them. It knows no setting: `degan.settings` interprets the results."""
