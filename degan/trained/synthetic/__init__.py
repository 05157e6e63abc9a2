"""Labelled samples of a stored generator, and the checks and the card for sharing them as a dataset."""
