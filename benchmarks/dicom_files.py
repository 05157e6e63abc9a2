"""`python -m benchmarks.dicom_files [COUNT ...]`: CPU time and memory of the start on folders of tiny DICOM files.

Each folder has two classes, ten CT slices of 16 x 16 pixels for each patient, and files without a suffix. A process of
its own reads it twice: with an empty cache, and with the cache of the first reading.
"""

from __future__ import annotations

import io
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import pydicom

COUNTS = 10_000, 100_000
SLICES = 10
PLACEHOLDER = "P0000000"


def write(root: Path, count: int) -> None:
    """Write the files: copies of one, with other patients and pixels."""
    dataset = pydicom.Dataset()
    dataset.SOPClassUID, dataset.Modality, dataset.PatientID = pydicom.uid.CTImageStorage, "CT", PLACEHOLDER
    dataset.RescaleSlope, dataset.RescaleIntercept = 1, -1024
    dataset.set_pixel_data(np.zeros((16, 16), np.uint16), "MONOCHROME2", 12)
    stream = io.BytesIO()
    dataset.save_as(stream, enforce_file_format=True)
    header = stream.getvalue()[: -len(dataset.PixelData)]

    random = np.random.default_rng(0)
    for number in range(count):
        patient = number // SLICES
        folder = root / ("ill", "normal")[patient % 2] / str(patient)
        folder.mkdir(parents=True, exist_ok=True)
        pixels = random.integers(0, 4096, 256, dtype="<u2").tobytes()
        (folder / f"IM{number}").write_bytes(header.replace(PLACEHOLDER.encode(), b"P%07d" % patient) + pixels)


def measure(root: str) -> dict[str, float]:
    """CPU seconds of the two readings, and the megabytes by which they raise the peak of this process."""
    from degan.datasets import prepare
    from degan.settings.schema.data import Data

    before_kb, result = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss, {}
    for name in ("first_s", "cached_s"):
        began_s = time.process_time()
        found = prepare(Data(name="folder", root=root, window=(-1000, 400)))
        result[name] = time.process_time() - began_s
    memory_mb = (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before_kb) / 1024
    return result | {"memory_mb": memory_mb, "files": sum(found.train + found.test)}


def main(counts: list[int]) -> None:
    print("| files | first start, CPU s | later starts, CPU s | memory, MB |\n| --- | --- | --- | --- |")
    for count in counts:
        with tempfile.TemporaryDirectory() as folder:
            write(Path(folder) / "data", count)
            # The cache keeps nothing of files that have changed just now.
            time.sleep(2)
            command = [sys.executable, "-m", "benchmarks.dicom_files", "--measure", f"{folder}/data"]
            done = subprocess.run(command, env=os.environ | {"DEGAN_CACHE": folder}, stdout=subprocess.PIPE, check=True)
        row = "| {files:,} | {first_s:.1f} | {cached_s:.1f} | {memory_mb:.0f} |"
        print(row.format(**json.loads(done.stdout)), flush=True)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--measure"]:
        print(json.dumps(measure(sys.argv[2])))
    else:
        main([int(word) for word in sys.argv[1:]] or list(COUNTS))
