"""A page that is sent on has none of the user's real images, unless the user asks for them."""

import base64
import json

import numpy as np
import pytest

from degan.cli import report
from degan.reports.pages.compare_page import write_comparison
from degan.reports.pages.notebook import cell_output
from degan.storage.artifacts.image_grids import save_png
from degan.storage.runs.folder import read_run
from tests.support.run_folders import make_run

pytestmark = pytest.mark.slow

OWN = ("data={name: folder, root: scans}",)
CLASSIFIER = ("model=null", "classifier={name: mlp}", "mode={name: federated}")


def with_images(folder, *overrides):
    """A run, and its real images as a page has them."""
    make_run(folder, *overrides)
    save_png(folder / "fakes-001000.png", np.zeros((8, 8, 3), np.uint8))
    if "model=null" in overrides:
        for path in folder.glob("**/fakes*.png"):
            path.unlink()
    reals = [folder / "reals.png", folder / "w0" / "nearest.png"]
    for shade, path in enumerate(reals, start=77):
        save_png(path, np.full((8, 8, 3), shade, np.uint8))
    return folder, [base64.b64encode(path.read_bytes()).decode() for path in reals]


@pytest.mark.parametrize("networks", [(), CLASSIFIER], ids=["gan", "classifier"])
def test_a_report_has_the_users_images_only_on_request(tmp_path, networks):
    run, reals = with_images(tmp_path / "run", *OWN, *networks)
    assert report.main([str(run)]) == 0
    page = (run / "report.html").read_text(encoding="utf-8")
    assert not any(image in page for image in reals) and "--real-images" in page
    assert ("data:image/png" in page) == (not networks), "generated samples stay"

    assert report.main([str(run), "--real-images"]) == 0
    assert all(image in (run / "report.html").read_text(encoding="utf-8") for image in reals)


@pytest.mark.parametrize(("data", "is_shown"), [(OWN, False), ((), True)], ids=["own", "public"])
def test_only_a_public_dataset_is_shown_unasked(tmp_path, data, is_shown):
    (one, reals), (other, _) = (with_images(tmp_path / name, *data) for name in ("one", "other"))
    write_comparison([one, other], tmp_path / "compare.html")
    for page in (tmp_path / "compare.html", report.write_report(one)):
        assert (reals[0] in page.read_text(encoding="utf-8")) == is_shown


@pytest.mark.parametrize(("share", "is_shown"), [(0.01, True), (0.5, False)])
def test_no_page_shows_the_samples_of_a_generator_that_copies(tmp_path, share, is_shown):
    run, reals = with_images(tmp_path / "run", *OWN)
    values = {"copies256_training": share, "copies256_training_floor": 0.01}
    with (run / "metrics.jsonl").open("a") as file:
        for name, value in values.items():
            print(json.dumps({"step": 1000, "worker": 0, "metric": name, "value": value}), file=file)

    other, _ = with_images(tmp_path / "other", *OWN)
    for path in other.glob("**/fakes*.png"):
        path.unlink()
    write_comparison([run, other], tmp_path / "compare.html")
    pages = [path.read_text(encoding="utf-8") for path in (report.write_report(run), tmp_path / "compare.html")]
    for page in (*pages, cell_output(read_run(run))):
        assert ("data:image/png" in page) == is_shown and reals[0] not in page
