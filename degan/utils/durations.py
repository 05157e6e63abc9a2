"""Formatting of durations."""


def duration(value_s: float) -> str:
    """A rounded duration: `48 s`, `12 min`, `1 h 41 min`, `3 d 2 h`."""
    rounded = round(value_s)
    if rounded < 100:
        return f"{rounded} s"
    minutes = round(value_s / 60)
    if minutes < 100:
        return f"{minutes} min"
    hours = minutes // 60
    return f"{hours} h {minutes % 60} min" if hours < 48 else f"{hours // 24} d {hours % 24} h"
