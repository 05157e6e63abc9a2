"""The runtime of `OnGraph`: the workers exchange vectors with their neighbours."""
