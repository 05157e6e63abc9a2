"""Coevolution without I/O: individuals, selection and replacement, and the weights of a mixture of generators."""
