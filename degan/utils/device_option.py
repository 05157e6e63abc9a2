"""The option `--device` of the commands that use a trained model.

`degan.training.device.choice.pick_for_command` reads it.
"""

import argparse
import re


def add_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--device",
        type=_parse_device,
        metavar="DEVICE",
        help="auto, cpu, cuda, cuda:1, mps, ... (default: the run's if this host has it, else auto)",
    )


def _parse_device(text: str) -> str:
    if not re.fullmatch(r"[a-z_]+(:[0-9]{1,4})?", text):
        raise argparse.ArgumentTypeError("expected auto, cpu, or an accelerator such as cuda, cuda:1 or mps")
    return text
