"""Settings of two workers that divide one small file of images."""

import degan.settings
from degan.settings.dotted import with_values
from tests.wiring.relay import CLASSES, patients_of, write_data

SITE = 9
# For training.
IMAGES = 2 * patients_of(SITE)


def settings_of(folder, values: dict):
    """`values` may have dotted keys."""
    data = {"name": "folder", "root": write_data(folder / "images.npz", SITE, False), "classes": CLASSES}
    data |= {"channels": 1, "batch_size": 3, "split": {"kind": "iid"}}
    run = {"evaluate_every": 0, "baseline": False}
    return degan.settings.build(with_values({"name": "a", "peers": 2, "data": data, "run": run}, values))
