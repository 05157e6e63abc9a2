"""Data-free distillation: images synthesised from trained networks, and a student that learns from them."""
