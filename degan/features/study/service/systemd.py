"""The systemd unit that `degan serve --systemd` prints.

systemd starts a service with an almost empty environment, so the unit repeats the variables with which the command was
tried. Every user of the machine can read a unit: a variable with a credential is left to a private file instead.
"""

import fnmatch
import getpass
import os
import re
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from degan.utils.logs import Log

UNIT = """\
[Unit]
Description=degan: the site {site} of the study {study}
Wants=network-online.target
After=network-online.target remote-fs.target

[Service]
User={user}
WorkingDirectory={folder}
# A Python file in that folder must not replace a module.
Environment=PYTHONSAFEPATH=1
# The service has no other variables of your shell than these.
{environment}# For further ones, and those with a password: lines NAME=VALUE in a file that only root can read.
EnvironmentFile=-{private_file}
ExecStart={command}
Restart=always
RestartSec=60
# Only the service gets SIGTERM. It lets its worker save first.
KillMode=mixed
TimeoutStopSec=660
# A worker that runs out of memory does not end the service.
OOMPolicy=continue
{privileges}

[Install]
WantedBy=multi-user.target
"""
NO_PRIVILEGES = "NoNewPrivileges=yes"
NVIDIA_PRIVILEGES = "# No NoNewPrivileges: after a boot, CUDA may need the setuid program nvidia-modprobe."
# Patterns of the variables that a unit keeps, in either case.
KEPT = (
    *("DEGAN_CACHE", "DEGAN_LEDGER", "XDG_CACHE_HOME", "TMPDIR"),
    *("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY", "SSL_CERT_*", "*_CA_BUNDLE", "OPENSSL_*"),
    *("PATH", "PYTHONPATH", "PYTHONHOME", "PYTHONUSERBASE", "PYTHONNOUSERSITE", "LD_LIBRARY_PATH", "LD_PRELOAD"),
    *("CUDA_*", "CUBLAS_*", "CUDNN_*", "NCCL_*", "NVIDIA_*", "HIP_*", "HSA_*", "ROCM_*", "ROCR_*", "ONEAPI_*", "ZE_*"),
    *("TORCH_*", "PYTORCH_*", "HF_*", "OMP_*", "MKL_*", "OPENBLAS_*"),
)
_SECRET_NAME = re.compile("TOKEN|PASSWORD|SECRET|KEY")


def show_unit(study: str, site: str, arguments: Sequence[str], log: Log) -> None:
    """Print a unit that runs `degan ARGUMENTS` as this user in this folder, and warn of the variables it leaves out."""
    kept = {name: value for name, value in sorted(os.environ.items()) if _is_kept(name)}
    secret = [name for name, value in kept.items() if _has_credential(name, value)]
    public = [f"{name}={value}" for name, value in kept.items() if name not in secret]
    private_file = f"/etc/degan/{study}-{site}.env"
    command = [sys.executable, "-m", "degan", *arguments]

    unit = UNIT.format(
        site=site,
        study=study,
        user=getpass.getuser(),
        folder=str(Path.cwd()).replace("%", "%%"),
        environment="".join(f"Environment={_quote(variable)}\n" for variable in public),
        private_file=private_file,
        command=" ".join(_quote(word.replace("$", "$$")) for word in command),
        privileges=NVIDIA_PRIVILEGES if shutil.which("nvidia-modprobe") else NO_PRIVILEGES,
    )
    log.show(unit.rstrip("\n"))
    if secret:
        log.warn(
            f"the unit does not keep {', '.join(secret)}, because every user could read the credential; write a line "
            f"NAME=VALUE for each into {private_file}, with mode 600"
        )


def _is_kept(name: str) -> bool:
    return any(fnmatch.fnmatchcase(name.upper(), pattern) for pattern in KEPT)


def _has_credential(name: str, value: str) -> bool:
    """Whether a variable is a secret, or an address with a login. That of a proxy may lack its scheme."""
    is_address = "://" in value or name.upper().endswith("_PROXY")
    return bool(_SECRET_NAME.search(name.upper())) or (is_address and "@" in value)


def _quote(word: str) -> str:
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%").replace("\n", "\\n")
    return word if word and all(char.isalnum() or char in "/._-=:," for char in word) else f'"{escaped}"'
