"""The memory of a student with a large pool of pictures."""

import subprocess
import sys

import pytest

PROGRAM = """
import json, os, sys
from pathlib import Path
import torch
import degan.settings
from degan.features.one_shot.pool import ImagePool
from degan.features.one_shot.student import Student
from degan.features.one_shot.teachers import TeacherEnsemble

BATCHES, SIZE, SHAPE = 650, 256, (3, 32, 32)
folder = Path(sys.argv[1])
settings = degan.settings.build({
    "name": "memory", "peers": 1, "data": {"name": "cifar10"},
    "classifier": {"name": "resnet", "depth": 8, "width": 8, "norm": "batch", "image_size": 32},
    "mode": {"name": "one_shot", "student": {"epoch_steps": 40, "batch": SIZE}},
})
ImagePool(folder, SIZE, SHAPE, 10)
with (folder / "pool" / "images.u8").open("wb") as file:
    for _ in range(BATCHES):
        file.write(os.urandom(SIZE * 3072))
(folder / "pool" / "labels.i2").write_bytes(bytes(2 * BATCHES * SIZE))
kind = {"batch_size": SIZE, "shape": list(SHAPE), "classes": 10}
lines = [json.dumps({"batch": number, **kind}) + "\\n" for number in range(BATCHES)]
(folder / "pool" / "batches.jsonl").write_text("".join(lines))
pool = ImagePool(folder, SIZE, SHAPE, 10)
student = Student(settings, folder, SHAPE, 10, None, torch.device("cpu"))
line = student.train(pool, None)
pool.overview(8)
# Not ru_maxrss, which a child inherits from the test process.
peak_kb = int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])
print(line["pictures"], peak_kb // 1024)
"""


@pytest.mark.release
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_student_with_166_400_pictures_stays_under_2_gb(tmp_path):
    ended = subprocess.run([sys.executable, "-c", PROGRAM, tmp_path], capture_output=True, text=True, timeout=600)
    assert ended.returncode == 0, ended.stderr
    pictures, resident_mb = map(int, ended.stdout.split())
    assert pictures == 166_400 and resident_mb < 2000
