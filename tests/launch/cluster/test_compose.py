"""A folder for Docker Compose: valid by its schema, with a whole degan, and secrets that only its owner can read."""

import os
import re
import shlex
import subprocess
import sys
import tarfile

import pytest
import yaml

import degan.settings
from degan.errors import UsageError
from launch.cluster import compose
from launch.hosts import protected
from peers.bus.redis.secret import RunSecret
from tests.support.secured import tls_server
from tests.support.servers import free_port


def write(out, workers: int = 8, mounts=(), gpus: int = 0, code=None) -> int:
    return compose.run("smoke", str(out), workers, [], mounts, gpus, code)


@pytest.mark.costly
def test_eight_workers_by_the_schema(tmp_path, capsys):
    out = tmp_path / "eight"
    own = tmp_path / "mine.py"
    own.write_text("def at_sync(point): pass")
    assert write(out, mounts=["/pictures:/data"], gpus=2, code=f"{own}:at_sync=at_sync") == 0
    assert capsys.readouterr().out == f"docker compose --project-directory {out} up --build\n"
    file, checker = out / "compose.yaml", ["check_jsonschema", "--builtin-schema", "vendor.compose-spec"]
    said = subprocess.run([sys.executable, "-m", *checker, file], capture_output=True, text=True)
    assert said.returncode == 0, said.stdout + said.stderr
    text = file.read_text()
    found = yaml.safe_load(text)
    settings = degan.settings.load(out / "experiment.yaml")
    password = (out / "experiment.secret").read_text().strip()
    assert password not in text and settings.security.secret == "/run/secrets/experiment.secret"
    assert settings.peers[7] == "rediss://redis-7:6379" and out.stat().st_mode & 0o077 == 0
    worker = found["services"]["worker-7"]
    assert worker["command"][0] == "7" and "/project/mine.py:at_sync=at_sync" in worker["command"]
    assert (out / "project/mine.py").read_text() == own.read_text() and "/pictures:/data:ro" in worker["volumes"]
    # Every file that a service gets is there.
    assert all((out / secret["file"]).is_file() for secret in found["secrets"].values())
    assert set(worker["secrets"]) | set(found["services"]["redis-7"]["secrets"]) == set(found["secrets"])


@pytest.mark.skipif(tls_server() is None, reason="no redis-server >= 7 with TLS on PATH")
def test_a_server_starts_with_the_folders_files_and_becomes_healthy(tmp_path):
    port, secret = free_port(), RunSecret("secret")
    texts = compose.files(degan.settings.load("smoke"), "secret")
    _, check = yaml.safe_load(texts["compose.yaml"])["services"]["redis-0"]["healthcheck"]["test"]
    check = check.replace("/run/secrets", str(tmp_path)).replace("--tls", f"--tls -p {port}")
    conf = texts["redis.conf"].replace("/run/secrets", str(tmp_path)).replace(" 6379", f" {port}")
    files = {"redis.conf": f"{conf}bind 127.0.0.1\n", "node.pem": texts["node.pem"]}
    with protected.running(protected.find_program(), tmp_path, files, f"rediss://127.0.0.1:{port}", secret):
        assert subprocess.run(["sh", "-c", check]).returncode == 0
    assert subprocess.run(["sh", "-c", check]).returncode


def content_of(setting: str, gpus: int = 0) -> dict:
    return yaml.safe_load(compose.files(degan.settings.load("smoke", [setting]), "secret", gpus=gpus)["compose.yaml"])


def devices(service: dict) -> list[str]:
    (found,) = service["deploy"]["resources"]["reservations"]["devices"]
    return found["device_ids"]


def test_each_worker_has_gpus_of_its_own_and_one_builds_the_image(tmp_path):
    for gpus, torch in ((0, "cpu"), (2, "cu132")):
        services = content_of("peers=3", gpus)["services"]
        workers = [services[f"worker-{number}"] for number in range(3)]
        assert workers[0]["build"]["args"] == {"TORCH": torch} and "pull_policy" not in workers[0]
        # The others wait for its image, which is in no registry.
        assert all("build" not in one and one["pull_policy"] == "never" for one in workers[1:])
        assert len({one["image"] for one in workers}) == 1
    assert [devices(one) for one in workers] == [["0", "1"], ["2", "3"], ["4", "5"]]


@pytest.mark.costly
def test_the_packages_are_a_whole_degan(tmp_path):
    assert write(tmp_path / "run") == 0
    with tarfile.open(tmp_path / "run" / "degan.tar.gz") as archive:
        archive.extractall(tmp_path / "there")
    code = "import importlib.metadata as m, degan, launch.hosts.agent as a; print(m.version('degan'), a.__file__)"
    there = os.environ | {"PYTHONPATH": str(tmp_path / "there"), "PYTHONSAFEPATH": "1"}
    said = subprocess.run([sys.executable, "-c", code], env=there, cwd=tmp_path, capture_output=True, text=True)
    assert str(tmp_path / "there") in said.stdout and said.returncode == 0, said.stderr
    words = ["-m", "degan.worker", "0", "--config", "smoke", "--dry-run"]
    said = subprocess.run([sys.executable, *words], env=there, cwd=tmp_path, capture_output=True, text=True)
    assert "worker 0 of 3" in said.stdout + said.stderr and said.returncode == 0, said.stderr


def test_a_wrong_mount_or_folder_is_one_line(tmp_path):
    for mount in ("pictures", "/pictures", "pictures:/data", "/a:/b:/c"):
        with pytest.raises(UsageError, match=f"--mount {mount}"):
            write(tmp_path / "new", mounts=[mount])
    with pytest.raises(UsageError, match="--out"):
        write(tmp_path)
    with pytest.raises(UsageError, match="--gpus -1"):
        write(tmp_path / "new", gpus=-1)
    assert not (tmp_path / "new").exists()


def test_a_name_that_compose_does_not_take():
    found = content_of("name=My.Run")
    assert found["name"] == "my-run" and found["services"]["worker-0"]["image"] == "degan-my-run"


@pytest.mark.slow
def test_names_and_paths_that_yaml_would_read_as_something_else(tmp_path):
    assert [content_of(f"name='{name}'")["name"] for name in ("no", "007", "1e3")] == ["no", "007", "1e3"]
    assert write(tmp_path / "run", mounts=["/my #1 {pictures}:/data, all"]) == 0
    worker = yaml.safe_load((tmp_path / "run" / "compose.yaml").read_text())["services"]["worker-1"]
    assert worker["volumes"] == ["./runs:/runs", "/my #1 {pictures}:/data, all:ro"]


def test_compose_substitutes_no_variable_in_a_path():
    text = compose.files(degan.settings.load("smoke"), "secret", ["/share/scans$/$HOME:/data"])["compose.yaml"]
    assert yaml.safe_load(text)["services"]["worker-1"]["volumes"][1] == "/share/scans$$/$$HOME:/data:ro"


def test_every_worker_has_shared_memory_for_its_loaders():
    services = content_of("peers=3")["services"]
    assert [services[f"worker-{number}"]["shm_size"] for number in range(3)] == ["8gb"] * 3


def test_the_image_reads_medical_formats_and_has_no_other_extra():
    lines = compose.files(degan.settings.load("smoke"), "secret")["Dockerfile"].splitlines()
    words = [word for line in lines if line.startswith("RUN pip install") for word in shlex.split(line)]
    names = {re.split("[>[]", word)[0] for word in words}
    assert {"redis", "pydicom", "imagecodecs", "pylibjpeg", "pylibjpeg-openjpeg", "nibabel", "openpyxl"} <= names
    assert not names & {"pytest", "onnx"} and not any("extra" in word for word in words)
