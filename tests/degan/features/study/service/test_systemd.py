"""The unit of a service keeps the settings of proxies and libraries, and publishes no credential."""

import os
import shlex
import shutil
import subprocess
from unittest import mock

import pytest

from degan.features.study.service import systemd
from launch.output import Output


@pytest.fixture
def printed(capsys):
    """A function from an environment to the unit and the warnings."""

    def show(**environment: str) -> tuple[str, str]:
        with mock.patch.dict(os.environ, {"USER": "root", **environment}, clear=True):
            systemd.show_unit("pilot", "paris", ["serve", "a.invite"], Output())
        return tuple(capsys.readouterr())

    return show


def variables_of(unit: str) -> dict[str, str]:
    lines = [line.removeprefix("Environment=") for line in unit.splitlines() if line.startswith("Environment=")]
    lines.remove("PYTHONSAFEPATH=1")
    return dict(word.replace("%%", "%").split("=", 1) for line in lines for word in shlex.split(line))


def test_a_unit_keeps_proxies_libraries_and_devices(printed):
    kept = {
        "HTTPS_PROXY": "http://proxy.example.org:3128",
        "no_proxy": "localhost,.example.org",
        "SSL_CERT_FILE": "/home/me@clinic/ca.pem",
        "LD_LIBRARY_PATH": '/opt/my "cuda"/lib:/100%',
        "CUDA_VISIBLE_DEVICES": "",
        "PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:True",
        "HF_HOME": "/data/hub",
        "DEGAN_LEDGER": "/data/ledger",
    }
    unit, warnings = printed(**kept, SSH_AUTH_SOCK="/tmp/agent", DEGAN_FAULTS="0:drop")
    assert variables_of(unit) == kept and not warnings


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("HTTPS_PROXY", "http://me:hunter2@proxy.example.org:3128"),
        ("https_proxy", "me:hunter2@proxy.example.org"),
        ("HF_ENDPOINT", "https://me:hunter2@hub.example.org"),
        ("HF_TOKEN", "hunter2"),
    ],
)
def test_a_credential_is_left_to_a_private_file_with_a_warning(printed, name, value):
    unit, warnings = printed(**{name: value}, NO_PROXY="localhost")
    assert variables_of(unit) == {"NO_PROXY": "localhost"} and "hunter2" not in unit + warnings
    assert "EnvironmentFile=-/etc/degan/pilot-paris.env\n" in unit
    assert name in warnings and "/etc/degan/pilot-paris.env" in warnings


def test_a_service_gains_no_privileges_unless_cuda_may_need_them(printed, tmp_path):
    assert "\nNoNewPrivileges=yes\n" in printed(PATH=str(tmp_path))[0]
    (tmp_path / "nvidia-modprobe").touch(0o755)
    assert "\nNoNewPrivileges" not in printed(PATH=str(tmp_path))[0]


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd")
def test_systemd_reads_every_line(printed, tmp_path):
    file = tmp_path / "degan.service"
    file.write_text(printed(LD_LIBRARY_PATH='/my "libs"/%z\\', HTTPS_PROXY="http://proxy.example.org:3128")[0])
    result = subprocess.run(["systemd-analyze", "verify", file], capture_output=True, text=True)
    assert result.returncode == 0 and file.name not in result.stderr, result.stderr
