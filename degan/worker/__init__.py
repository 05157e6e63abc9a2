"""One worker process: its setup, the training loop, its records and checkpoints."""
