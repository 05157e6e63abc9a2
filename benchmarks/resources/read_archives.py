"""CPU time and memory of zip, tar and Parquet files against their folder."""

import argparse
import functools
import io
import json
import os
import resource
import sys
import tarfile
import tempfile
import time
import zipfile
import zlib
from pathlib import Path

import numpy as np
from PIL import Image

from benchmarks.support.table import finish, show
from degan.datasets import load
from degan.settings.schema.data import Data
from degan.utils.forking import run_in_fork

FORMS = ("folder", "zip", "tar", "parquet")
SHUFFLED_IMAGES = 2000
ROW_GROUP = 100


def write_images(folder: Path, count: int, side: int) -> None:
    random = np.random.default_rng(0)
    for number in range(count):
        file = folder / str(number % 10) / f"{number}.png"
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(random.integers(0, 256, (side, side, 3), np.uint8)).save(file, compress_level=0)
        # Recently modified files are not cached.
        os.utime(file, (1, 1))


def pack(folder: Path, path: Path) -> None:
    files = sorted(folder.glob("*/*.png"), key=lambda file: int(file.stem))
    if path.suffix == ".zip":
        with zipfile.ZipFile(path, "w") as archive:
            for file in files:
                archive.writestr(str(file.relative_to(folder)), file.read_bytes())
    elif path.suffix == ".tar":
        with tarfile.open(path, "w") as archive:
            for file in files:
                for suffix, content in ((".png", file.read_bytes()), (".cls", file.parent.name.encode())):
                    info = tarfile.TarInfo(file.stem + suffix)
                    info.size = len(content)
                    archive.addfile(info, io.BytesIO(content))
    else:
        import pyarrow.parquet

        def table(some: list[Path]) -> pyarrow.Table:
            images = [{"bytes": file.read_bytes(), "path": file.name} for file in some]
            return pyarrow.table({"image": images, "label": [int(file.parent.name) for file in some]})

        with pyarrow.parquet.ParquetWriter(path, table(files[:1]).schema, compression="snappy") as writer:
            for first in range(0, len(files), ROW_GROUP):
                writer.write_table(table(files[first : first + ROW_GROUP]))
    os.utime(path, (1, 1))


def measure(root: Path, result: Path) -> None:
    """Start on the data and read shuffled images. It runs in a fork, which has its own peak of memory."""
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    began_s = time.process_time()
    source = load(Data("folder", root=str(root)), 32, "train")
    loaded_s = time.process_time()
    indices = np.random.default_rng(0).permutation(len(source))[:SHUFFLED_IMAGES]
    pixels = source.compact(indices).numpy()
    rate = len(indices) / (time.process_time() - loaded_s)
    added = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before
    figures = {
        "start, s": loaded_s - began_s,
        "shuffled images/s": rate,
        "added MB": added * (1 if sys.platform == "darwin" else 1024) / 1e6,
        "checksum": zlib.crc32(pixels.tobytes() + source.labels.tobytes()),
    }
    result.write_text(json.dumps(figures))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--images", type=int, default=10_000)
    parser.add_argument("--side", type=int, default=32, help="of the PNG files; they are read at 32 x 32 pixels")
    parser.add_argument("--forms", nargs="+", choices=FORMS, default=FORMS)
    arguments = parser.parse_args()

    rows = []
    with tempfile.TemporaryDirectory() as temporary:
        os.environ["DEGAN_CACHE"] = f"{temporary}/cache"
        folder = Path(temporary, "data.folder")
        result = Path(temporary, "result.json")
        write_images(folder, arguments.images, arguments.side)
        for form in arguments.forms:
            root = folder.with_suffix(f".{form}")
            if root != folder:
                run_in_fork(functools.partial(pack, folder, root))
            starts = []
            for _ in range(2):
                run_in_fork(functools.partial(measure, root, result))
                starts.append(json.loads(result.read_text()))
            rows.append({"form": form, **starts[0], "next start, s": starts[1]["start, s"]})

    different = len({row.pop("checksum") for row in rows}) - 1
    show(f"{arguments.images:,} images of {arguments.side} x {arguments.side} pixels", rows)
    return finish("resources.read_archives", [("different samples", different, 0, not different)], {"rows": rows})


if __name__ == "__main__":
    sys.exit(main())
