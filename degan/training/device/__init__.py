"""Devices: their choice and memory, transfers, precision, and the capture of a step."""
