"""The organiser's pages of a study: figures, methods and files for a paper, and the comparison of experiments."""
