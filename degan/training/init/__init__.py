"""Initial weights from another run: fine-tuning, other classes, and growing."""
