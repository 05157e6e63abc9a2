"""Reads a shard's batches ahead, and brings them to the device."""
