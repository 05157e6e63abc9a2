"""The built-in modes, one file each; no algorithm imports another."""
