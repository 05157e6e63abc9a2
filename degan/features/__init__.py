"""Optional features, one package each. `degan.assemble` decides which of them a run has."""
