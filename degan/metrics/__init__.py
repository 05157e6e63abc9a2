"""Model quality: the evaluators, their feature networks, and one function for each metric."""
