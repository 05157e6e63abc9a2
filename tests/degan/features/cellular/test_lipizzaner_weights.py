"""The weights of an imported mixture."""

import pytest

from degan.errors import UsageError
from degan.features.cellular.ensemble import lipizzaner


def test_weights_that_are_all_zero_are_refused(tmp_path):
    (tmp_path / "mixture.yml").write_text("a.pkl: 0\nb.pkl: 0.0\n")
    with pytest.raises(UsageError, match="all are 0"):
        lipizzaner.import_ensemble(tmp_path, tmp_path / "out")
    assert not (tmp_path / "out").exists()
