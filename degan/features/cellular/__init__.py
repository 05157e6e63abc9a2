"""Cellular coevolution (Lipizzaner): its runner, populations, mixtures and ensembles."""
