"""The products of a run: checkpoints, saved generators, mixtures, images, exports."""
