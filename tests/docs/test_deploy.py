"""The example in deploy/ is what the launcher writes today, and valid."""

import shutil
import subprocess
import sys

import kubernetes_validate
import pytest
import yaml

from docs import deployed

pytestmark = pytest.mark.slow


def test_the_example_is_up_to_date():
    there = {
        str(path.relative_to(deployed.FOLDER)): path.read_text(encoding="utf-8")
        for path in deployed.FOLDER.rglob("*")
        if path.is_file() and path.name != "README.md" and "__pycache__" not in path.parts
    }
    # The one file that no command writes.
    del there["site/Dockerfile"]
    assert there == deployed.files(), "the launcher writes something else: run python -m docs.generate"


def test_the_manifests_are_valid_by_their_schemas():
    for document in yaml.safe_load_all((deployed.FOLDER / "kubernetes.yaml").read_text()):
        kubernetes_validate.validate(document, "1.29", strict=True)
    checker = ["check_jsonschema", "--builtin-schema", "vendor.compose-spec", deployed.FOLDER / "compose/compose.yaml"]
    said = subprocess.run([sys.executable, "-m", *checker], capture_output=True, text=True)
    assert said.returncode == 0, said.stdout


def test_the_programs_can_be_read():
    compile((deployed.FOLDER / "grid5000.py").read_text(), "grid5000.py", "exec")
    assert subprocess.run(["bash", "-n", deployed.FOLDER / "slurm.sh"]).returncode == 0


@pytest.mark.skipif(shutil.which("shellcheck") is None, reason="needs shellcheck")
def test_the_script_by_shellcheck():
    said = subprocess.run(["shellcheck", deployed.FOLDER / "slurm.sh"], capture_output=True, text=True)
    assert said.returncode == 0, said.stdout
