"""Archives this degan's packages, for hosts and images that have its dependencies but not degan itself."""

import functools
import gzip
import importlib.metadata
import io
import re
import tarfile
from collections.abc import Iterator

from degan import HOME

_LEFT_OUT = {"__pycache__", "doc_files"}
PACKAGES = ("config", "degan", "launch", "peers")
# Not all of PyTorch's builds are on the usual index.
TORCH = ("torch", "torchvision")


def version() -> str:
    return importlib.metadata.version("degan")


@functools.cache
def archive() -> bytes:
    """Return a reproducible tar.gz of the packages.

    Unpacked on PYTHONPATH, it is a complete degan, including its version metadata.
    """
    buffer = io.BytesIO()
    with (
        gzip.GzipFile(fileobj=buffer, mode="wb", mtime=0) as packed,
        tarfile.open(fileobj=packed, mode="w", format=tarfile.PAX_FORMAT) as tar,
    ):
        for name, data in _files():
            entry = tarfile.TarInfo(name)
            entry.size = len(data)
            entry.mode = 0o644
            tar.addfile(entry, io.BytesIO(data))
    return buffer.getvalue()


def _files() -> Iterator[tuple[str, bytes]]:
    yield (
        f"degan-{version()}.dist-info/METADATA",
        f"Metadata-Version: 2.1\nName: degan\nVersion: {version()}\n".encode(),
    )
    for name in PACKAGES:
        root = HOME / name
        for path in sorted(root.rglob("*")):
            if path.is_file() and not _LEFT_OUT.intersection(path.relative_to(root).parts):
                yield f"{name}/{path.relative_to(root)}", path.read_bytes()


def dependencies(*extras: str) -> list[str]:
    """Return the requirements of degan with some of its extras, without PyTorch."""
    names = "|".join(extras)
    listed = (re.sub(rf"; extra == .({names}).$", "", line) for line in importlib.metadata.requires("degan") or [])
    return sorted(line for line in listed if "extra ==" not in line and re.split(r"[^\w-]", line)[0] not in TORCH)
