"""The status of a script's experiment file, which has neither data nor networks."""

import pytest

from degan.errors import UsageError
from degan.features.study.status.study_run import run_of


@pytest.mark.slow
def test_a_scripts_file_needs_only_its_name_and_nodes(tmp_path, redis_url):
    file = tmp_path / "experiment.yaml"
    file.write_text(f"name: watched\npeers: ['{redis_url}']\nrun: {{steps: 7}}")
    (snapshot,) = run_of(str(file)).looks()
    assert (snapshot["steps"], snapshot["workers"][0]["state"]) == (7, "missing")

    file.write_text(f"peers: ['{redis_url}']")
    with pytest.raises(UsageError, match="name"):
        run_of(str(file))
