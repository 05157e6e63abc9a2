"""The option `--share K/N` of the long checks: every Nth case, from the Kth on. N successive K cover all cases."""

import argparse


def share(text: str) -> slice:
    turn, count = map(int, text.split("/"))
    if count < 1:
        raise argparse.ArgumentTypeError(f"{text} has no shares; write K/N with N of at least 1")
    return slice(turn % count, None, count)


def of_tests(items: list, turn: slice) -> list:
    """pytest's items of one share, in their order. Each share has all that are marked `learning` or `full`."""
    others = [item for item in items if not any(map(item.get_closest_marker, ("learning", "full")))]
    left_out = set(others) - set(others[turn])
    return [item for item in items if item not in left_out]


OPTION = {"type": share, "default": slice(None), "metavar": "K/N", "help": "only every Nth case, from the Kth on"}
