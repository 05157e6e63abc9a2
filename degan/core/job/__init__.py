"""One worker: its setup, the training loop, its records and checkpoints."""
