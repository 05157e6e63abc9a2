"""Frozen pretrained networks, which map images to feature maps."""
