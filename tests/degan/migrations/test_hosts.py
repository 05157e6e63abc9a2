"""The hosts of a stored run stay in reach."""

import json
import shutil

import pytest

from degan.migrations.hosts import known_options
from launch.hosts import agent, places

PACK = {"known": {"w0/stats.jsonl": "1"}, "is_backup": False}


def test_the_command_that_resumes_names_the_owner_of_the_hosts(tmp_path):
    record = {"address": "a", "folder": "/there", "workers": [0], "resume": [str(tmp_path), "degan", "hosts", "run"]}
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / places.FILE).write_text(json.dumps({"a": record}))
    copy = shutil.copytree(tmp_path / "run", tmp_path / "copy")

    assert [place.folder for place in places.read(tmp_path / "run")] == ["/there"]
    assert places.read(copy) == [] and places.original_of(copy) == (tmp_path / "run").resolve()


@pytest.mark.slow
@pytest.mark.parametrize(("request_name", "options"), [("pack", PACK), ("look", {"real_images": True})])
def test_an_agent_gets_only_the_options_that_it_knows(request_name, options):
    assert known_options(lambda _: agent.describe(), request_name, options) == options
    assert known_options(lambda _: {"degan": "0.4.0"}, request_name, options) == {}
