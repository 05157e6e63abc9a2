"""`python -m tests.support.oldest pins` prints the lower bounds of setup.cfg as exact versions.

`python -m tests.support.oldest check` fails unless the environment has these versions.

This module needs only the standard library.
"""

import configparser
import platform
import re
import sys
from importlib import metadata
from pathlib import Path

SETUP = Path(__file__).resolve().parents[2] / "setup.cfg"
# Each torch has one torchvision, which therefore needs no bound.
FOLLOWER = "torchvision"
# The same code as the extra `lightning`, without a web server, and by the name that the other tests do not import.
LIGHTNING = "pytorch-lightning"


def lower_bounds(setup: Path = SETUP) -> dict[str, str]:
    """The oldest version of Python and of each requirement, with Lightning. Raises ValueError if one has none."""
    parser = configparser.ConfigParser()
    parser.read(setup)
    options = parser["options"]
    bounds = {}
    lightning = parser["options.extras_require"]["lightning"].strip().replace("lightning", LIGHTNING)
    for line in ["python" + options["python_requires"], lightning, *options["install_requires"].strip().splitlines()]:
        if line == FOLLOWER:
            continue
        found = re.match(r"([\w-]+)[^;]*?>=\s*([\d.]+)", line)
        if found is None:
            raise ValueError(f"{setup}: {line} has no lower bound; add >=VERSION")
        bounds[found[1]] = found[2]
    return bounds


def pins(bounds: dict[str, str]) -> list[str]:
    return [f"{name}=={version}" for name, version in bounds.items() if name != "python"]


def others(bounds: dict[str, str]) -> list[str]:
    """The installed packages that do not have the version of their bound."""
    found = {name: platform.python_version() if name == "python" else metadata.version(name) for name in bounds}
    return [f"{name} {found[name]}" for name in bounds if not f"{found[name]}.".startswith(f"{bounds[name]}.")]


if __name__ == "__main__":
    if sys.argv[1] != "check":
        print(*pins(lower_bounds()), sep="\n")
    elif wrong := others(lower_bounds()):
        sys.exit(f"not the oldest versions of setup.cfg: {', '.join(wrong)}")
