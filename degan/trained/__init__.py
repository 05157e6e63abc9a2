"""The trained models of a run, whichever feature made them: loaded by name, described, exported and used."""
