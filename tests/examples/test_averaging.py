"""The examples with a training loop of one's own run as they stand, with two workers, and so does their benchmark."""

import importlib.util
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from torch.distributed import fsdp

from tests.support.wheels import clean

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "examples"


def ran(installed: Path, name: str, url: str, folder: Path, *launcher: str) -> list[str]:
    """The last lines of both workers."""

    def run(worker: int) -> str:
        words = [installed / "python", *launcher, EXAMPLES / name, str(worker), url, url]
        done = subprocess.run(words, capture_output=True, text=True, cwd=folder, env=clean())
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    with ThreadPoolExecutor() as pool:
        return list(pool.map(run, range(2)))


def test_a_classifier_knows_a_class_that_only_the_other_worker_has(installed, redis_url, tmp_path):
    for said in ran(installed, "average_pytorch.py", redis_url, tmp_path):
        *_, unseen, _ = said.splitlines()
        assert int(unseen.split(", ")[1].partition("%")[0]) > 80, said


@pytest.mark.skipif(not hasattr(fsdp, "fully_shard"), reason="this PyTorch has no FSDP2")
def test_the_sharded_example_learns_the_missing_class(installed, redis_url, tmp_path):
    torchrun = ("-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1")
    for said in ran(installed, "average_fsdp.py", redis_url, tmp_path, *torchrun):
        assert int(said.splitlines()[-1].partition("%")[0]) > 80, said


@pytest.mark.skipif(importlib.util.find_spec("transformers") is None, reason="needs transformers")
def test_a_trainer_averages_a_language_model(installed, redis_url, tmp_path):
    first, second = (said.splitlines()[-1] for said in ran(installed, "average_transformers.py", redis_url, tmp_path))
    assert first == second and first.startswith("4 averages")
