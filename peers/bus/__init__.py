"""The message bus: its interface and its Redis implementation."""
