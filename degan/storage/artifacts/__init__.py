"""The products of a run: checkpoints, descriptions, images, and the files of exports."""
