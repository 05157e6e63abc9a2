"""Whole pages, composed of the sections of `degan.reports` and of the features."""
