"""The privacy accountant of gossip noise."""
