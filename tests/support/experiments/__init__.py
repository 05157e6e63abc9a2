"""The paths of experiment files that only tests and benchmarks use."""

from pathlib import Path

_FOLDER = Path(__file__).resolve().parent
SMOKE_FEGAN = str(_FOLDER / "smoke-fegan.yaml")
SMOKE_FLGAN = str(_FOLDER / "smoke-flgan.yaml")
SMOKE_MDGAN = str(_FOLDER / "smoke-mdgan.yaml")
MNIST_PARAMETERS = str(_FOLDER / "mnist-degan-parameters.yaml")
