"""Classifiers and custom models, with the user's losses and optimisers."""
