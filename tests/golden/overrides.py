"""The overrides that the new files of earlier releases accepted, for photos and for drawings.

Each line of recipes/accepted_overrides.jsonl has the kinds of images, and the values of `--set`. The lines for 0.3.0 to
0.7.0 come from each release's own `degan new` and loader. At a release, `python -m tests.golden.overrides` adds those
values of surface.json that today's files accept. It removes none, and neither should you.
"""

import json
import tempfile
from pathlib import Path

import degan.settings
from degan.errors import SettingsError
from degan.planning.inputs import Options
from degan.planning.plan import plan
from degan.settings import recipes
from launch.new_text import experiment_text
from tests.support.plans import MACHINES, images

FOLDER = Path(__file__).parent
FILE = FOLDER / "recipes" / "accepted_overrides.jsonl"
# The images and the minutes. A short plan for few images shares its discriminator, and has the cheapest evaluation.
PLANS = {"short": (200, 0.5), "long": (400_000, 60)}


def new_file(folder, kind, length):
    """Write the file of `degan new` for four workers."""
    count, minutes = PLANS[length]
    data = {"name": "folder", "root": "images", "classes": ["a", "b"], "channels": 3}
    options = Options(name="a", data=data, workers=4, minutes=minutes)
    file = folder / f"{kind}.yaml"
    file.write_text(experiment_text(plan(options, images(count, 32, kind), MACHINES["16 cores"]).blocks))
    return file


def accepted():
    """The kinds of images, by the overrides that their files accepted."""
    lines = [json.loads(line) for line in FILE.read_text().splitlines()]
    return {tuple(overrides): set(kinds.split()) for kinds, *overrides in lines}


def refusal(file, overrides):
    try:
        degan.settings.load(file, overrides)
    except SettingsError as error:
        return str(error)
    return ""


def candidates():
    """The small values of each setting. Those of another mode come with its name."""
    for key, entry in json.loads((FOLDER / "surface.json").read_text())["settings"].items():
        block, *inner = key.split(".")
        selection = []
        if block in ("mode", "model") and len(inner) > 1:
            tag = inner.pop(0)
            if tag not in ("partial_exchange", *recipes.MODELS.values()):
                selection = [f"{block}.name={tag}"]
        for value in entry.get("takes", ()):
            if not isinstance(value, int | float) or value <= 256:
                yield (*selection, f"{'.'.join([block, *inner])}={json.dumps(value)}")


def main():
    known = accepted()
    with tempfile.TemporaryDirectory() as folder:
        for kind in recipes.MODELS:
            file = new_file(Path(folder), kind, "long")
            for overrides in candidates():
                if not refusal(file, overrides):
                    known.setdefault(overrides, set()).add(kind)
    lines = [json.dumps([" ".join(sorted(kinds)), *overrides]) for overrides, kinds in sorted(known.items())]
    FILE.write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    main()
