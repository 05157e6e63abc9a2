"""Small disks for a run's checkpoints, snapshots and grids. Logs and records take no space on them."""

import errno
import os
from pathlib import Path
from types import SimpleNamespace

from degan.core.job import monitor
from degan.storage.artifacts import checkpoints, snapshot_file
from degan.storage.runs import disk


def limit_inodes(patch, root, code=errno.ENOSPC):
    """From now on, a checkpoint's write fails if the run has more files and folders than at present."""
    most = len(list(root.rglob("[!.]*")))

    def limited(write):
        def write_or_fail(path, *arguments):
            if len([one for one in root.rglob("*") if one.name != disk.LOCK]) >= most:
                raise OSError(code, os.strerror(code))
            write(path, *arguments)

        return write_or_fail

    for name in ("write_tensors", "write_manifest"):
        patch.setattr(checkpoints, name, limited(getattr(checkpoints, name)))


class SmallDisks:
    """`sizes` has the bytes of the disk that is mounted at each folder; other folders have plenty of room."""

    def __init__(self, patch, code=errno.ENOSPC):
        self.sizes: dict[Path, int] = {}
        self._code = code
        patch.setattr(disk, "shutil", SimpleNamespace(disk_usage=self._usage, rmtree=disk.shutil.rmtree))
        for module, name in ((checkpoints, "write_tensors"), (snapshot_file, "write_tensors"), (monitor, "save_png")):
            patch.setattr(module, name, self._limited(getattr(module, name)))
        patch.setattr(checkpoints, "write_manifest", self._limited(checkpoints.write_manifest))

    @staticmethod
    def used(root):
        names = ("*.safetensors*", "manifest.json", "fakes-*.png")
        return sum(disk.bytes_of(path) for name in names for path in root.rglob(name))

    def _space(self, path):
        root = next((root for root in self.sizes if path.is_relative_to(root)), None)
        return (2**40, 2**40) if root is None else (self.sizes[root], self.sizes[root] - self.used(root))

    def _usage(self, path):
        # A quota does not show in the free space.
        total, free = self._space(path) if self._code == errno.ENOSPC else (2**40, 2**40)
        return SimpleNamespace(total=total, free=max(0, free))

    def _limited(self, write):
        def limited(path, *arguments):
            write(path, *arguments)
            if self._space(path)[1] < 0:
                if path.is_file():
                    path.unlink()
                raise OSError(self._code, os.strerror(self._code))

        return limited
