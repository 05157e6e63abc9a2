"""Ensembles: the best mixture of the generators of a whole grid."""
