"""The command that installs a missing optional package.

It names the packages, and never an extra of degan: degan is not on PyPI, and a host that got it by `--sync` has no
record of its extras.
"""

import shlex
import sys

# As in setup.cfg.
EXTRAS = {
    "dashboard": ("starlette>=1.11", "uvicorn>=1.0"),
    "export": ("onnx>=1.24", "onnxscript>=0.7", "onnxruntime>=1.32"),
    "gossip": ("PyWavelets>=1.10",),
    "heic": ("pillow-heif>=1.10",),
    "inception": ("torch-fidelity>=0.4",),
    "local": ("fakeredis>=2.42",),
    "medical": (
        "pydicom>=3.0.1",
        "imagecodecs>=2027.1",
        "pylibjpeg>=2.1",
        "pylibjpeg-openjpeg>=2.6",
        "nibabel>=5.5",
        "openpyxl>=3.1",
    ),
    "mlflow": ("mlflow>=3.19",),
    "parquet": ("pyarrow>=26.0",),
    "tensorboard": ("tensorboard>=2.22",),
    "video": ("av>=19.2",),
    "wandb": ("wandb>=0.32",),
}


def install_command(name: str) -> str:
    """The shell command that installs an extra, or else the package `name`, also if this environment is not active."""
    return shlex.join([sys.executable, "-m", "pip", "install", *EXTRAS.get(name, (name,))])
