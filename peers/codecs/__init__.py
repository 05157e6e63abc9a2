"""Codecs: float32 to bytes and back. No I/O."""
