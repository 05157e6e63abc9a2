"""An earlier run decodes its images as it did, whatever version its other rules had."""

import json

import pytest

from degan.migrations import histories


@pytest.mark.parametrize("version", [1, 2, 5])
@pytest.mark.parametrize(
    ("stored", "geometry", "profiles", "ct_by_header"),
    [({}, False, False, True), ({"reading": 2}, True, False, False), ({"reading": 3}, True, True, False)],
)
def test_the_decoding_follows_the_stored_reading(tmp_path, version, stored, geometry, profiles, ct_by_header):
    (file := tmp_path / "samples.json").write_text(json.dumps({"version": version} | stored))
    expected = {"applies_geometry": geometry, "applies_profiles": profiles, "ct_by_header": ct_by_header}
    assert json.loads(histories.upgrade(file))["decoding"] == expected
