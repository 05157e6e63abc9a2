"""The manifests of a run: valid by the schemas of Kubernetes, and what a worker finds in them."""

import os
import subprocess

import kubernetes_validate
import pytest
import yaml

import degan.settings
from degan.errors import UsageError
from launch.cluster import kubernetes
from launch.hosts import protected
from peers.bus.redis.secret import RunSecret


def write(out, name: str = "eight", mounts=(), gpus: int = 0, workers: int = 8, code=None) -> int:
    return kubernetes.run("smoke", "me/degan:1", str(out), workers, [f"name={name}"], mounts, gpus, code)


@pytest.mark.slow
@pytest.mark.parametrize("version", ["1.29", kubernetes_validate.latest_version().rpartition(".")[0]])
def test_eight_workers_by_the_schemas(tmp_path, capsys, version):
    out = tmp_path / "eight.yaml"
    assert write(out, mounts=["pictures:/data", "kept:/runs"], gpus=1) == 0
    assert capsys.readouterr().out == f"kubectl apply -f {out}\n" and out.stat().st_mode & 0o077 == 0
    documents = list(yaml.safe_load_all(out.read_text()))
    for document in documents:
        kubernetes_validate.validate(document, version, strict=True)
    secret, service, policy, job = documents
    (tmp_path / "mine.yaml").write_text(secret["stringData"]["experiment.yaml"])
    urls = degan.settings.load(tmp_path / "mine.yaml").peers
    password = secret["stringData"]["experiment.secret"].strip()
    assert urls == [f"rediss://eight-{number}.eight:6379" for number in range(8)] and len(password) > 20
    assert degan.settings.load(tmp_path / "mine.yaml").security.secret == "/etc/degan/experiment.secret"
    assert protected.files(RunSecret(password), 6379, "/etc/degan").items() <= secret["stringData"].items()
    pod = job["spec"]["template"]["spec"]
    assert (job["spec"]["completions"], pod["subdomain"], service["spec"]["clusterIP"]) == (8, "eight", "None")
    # The Service and the rule of the network mean the pods of the Job.
    labels = job["spec"]["template"]["metadata"]["labels"]
    assert service["spec"]["selector"] == policy["spec"]["podSelector"]["matchLabels"] == labels
    paths = {mount["mountPath"] for mount in pod["containers"][0]["volumeMounts"]}
    assert paths == {"/etc/degan", "/data", "/runs", "/dev/shm"}
    assert password not in yaml.safe_dump(job)


def test_wrong_names_and_mounts_are_one_line(tmp_path):
    for more, line in (
        ({"name": "Eight"}, "name: Eight"),
        ({"gpus": -1}, "--gpus -1"),
        ({"mounts": ["pictures"]}, "--mount pictures:"),
        ({"mounts": ["pictures:data"]}, "--mount pictures:data"),
        ({"mounts": ["a:/data", "b:/data"]}, "--mount b:/data"),
    ):
        with pytest.raises(UsageError, match=line):
            write(tmp_path / "new.yaml", **more)
    (tmp_path / "old.yaml").touch()
    with pytest.raises(UsageError, match="old.yaml.*--out"):
        write(tmp_path / "old.yaml")
    assert not (tmp_path / "new.yaml").exists()


def test_a_claim_at_two_paths_is_one_volume(tmp_path):
    assert write(tmp_path / "out.yaml", name="'no'", mounts=["home:/data", "home:/runs"]) == 0
    *_, job = yaml.safe_load_all((tmp_path / "out.yaml").read_text())
    pod = job["spec"]["template"]["spec"]
    assert [volume["name"] for volume in pod["volumes"]] == ["settings", "claim-0", "shared-memory"]
    assert pod["subdomain"] == "no"
    assert [mount["name"] for mount in pod["containers"][0]["volumeMounts"]][:3] == ["settings", "claim-0", "claim-0"]


def pod_of(tmp_path, **more) -> dict:
    assert write(tmp_path / "out.yaml", **more) == 0
    *_, job = yaml.safe_load_all((tmp_path / "out.yaml").read_text())
    return job["spec"]["template"]["spec"]


def test_the_pod_meets_the_restricted_security_standard(tmp_path):
    pod = pod_of(tmp_path, mounts=["pictures:/data"], gpus=1)
    assert not pod.keys() & {"hostNetwork", "hostPID", "hostIPC"}
    assert all(volume.keys() <= {"name", "secret", "emptyDir", "persistentVolumeClaim"} for volume in pod["volumes"])
    for container in pod["initContainers"] + pod["containers"]:
        context = pod["securityContext"] | container["securityContext"]
        assert context["runAsNonRoot"] and context["runAsUser"] != 0 and "privileged" not in context
        assert context["allowPrivilegeEscalation"] is False and context["capabilities"] == {"drop": ["ALL"]}
        assert context["seccompProfile"] == {"type": "RuntimeDefault"}
        assert not any("hostPort" in port for port in container.get("ports", []))


@pytest.mark.parametrize(
    ("mounts", "source"),
    [
        ([], {"emptyDir": {"medium": "Memory", "sizeLimit": "8Gi"}}),
        (["own:/dev/shm"], {"persistentVolumeClaim": {"claimName": "own"}}),
    ],
)
def test_a_worker_has_one_volume_for_shared_memory(tmp_path, mounts, source):
    pod = pod_of(tmp_path, mounts=mounts)
    (name,) = [mount["name"] for mount in pod["containers"][0]["volumeMounts"] if mount["mountPath"] == "/dev/shm"]
    assert {"name": name, **source} in pod["volumes"]


def test_own_code_comes_with_the_settings(tmp_path):
    own = tmp_path / "mine.py"
    own.write_text("def classifier(shape, classes): pass")
    assert write(tmp_path / "out.yaml", code=str(own)) == 0
    secret, *_, job = yaml.safe_load_all((tmp_path / "out.yaml").read_text())
    assert secret["stringData"]["file-0"] == own.read_text()
    (worker,) = job["spec"]["template"]["spec"]["containers"]
    assert "--code /etc/degan/project/mine.py & wait $!" in worker["command"][2]


# In the places of `python` and `sleep`, which the pod's shell calls.
PYTHON = """#!/bin/sh
trap 'echo saves; exit 0' TERM
echo "trains $*"
[ "$ENDS" ] && exit "$ENDS"
while :; do /bin/sleep 0.05; done
"""
SLEEP = """#!/bin/sh
echo "stays $1"
kill -TERM $PPID
"""


@pytest.fixture
def pod(tmp_path):
    """Starts the command of a worker's container."""
    (worker,) = job_of(tmp_path)["spec"]["template"]["spec"]["containers"]
    for name, text in (("python", PYTHON), ("sleep", SLEEP)):
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)

    def start(ends: str = "") -> subprocess.Popen:
        environment = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}", "ENDS": ends}
        return subprocess.Popen(worker["command"], env=environment, stdout=subprocess.PIPE, text=True)

    return start


def job_of(tmp_path) -> dict:
    assert write(tmp_path / "out.yaml") == 0
    return list(yaml.safe_load_all((tmp_path / "out.yaml").read_text()))[-1]


@pytest.mark.slow
def test_a_pod_that_is_asked_to_end_saves_and_has_not_finished(pod):
    with pod() as process:
        assert process.stdout.readline().startswith("trains -m degan.worker --config /etc/degan/experiment.yaml")
        process.terminate()
        assert process.stdout.read() == "saves\nstays 60\n"
    # With 0 the Job would take this worker for finished, and start no other pod in its place.
    assert process.returncode == 143


@pytest.mark.slow
@pytest.mark.parametrize("code", [0, 3])
def test_a_pod_ends_as_its_worker_did(pod, code):
    with pod(str(code)) as process:
        # It is asked to end while it stays for the others.
        assert process.stdout.read().endswith("\nstays 60\n")
    assert process.returncode == code


def test_a_pod_has_the_time_to_save_and_to_stay(tmp_path):
    assert job_of(tmp_path)["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] == 180
