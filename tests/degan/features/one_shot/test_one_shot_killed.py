"""A worker process of a one-shot run that is killed in any stage goes on to the end of an undisturbed run."""

import json
import signal

import pytest

from tests.support.workers import Worker, experiment

pytestmark = pytest.mark.slow

SETTINGS = (
    "run.steps=40",
    "run.checkpoint_every=10",
    "model=null",
    "classifier={name: resnet, depth: 8, width: 8, norm: batch, image_size: 8}",
    "mode.deadline_s=100",
    "mode.by={kind: inversion, preset: small, updates: 10}",
    "mode.student={epochs: 6, epoch_steps: 20, batch: 32, first_batches: 12, new_batches: 1, augment: crop}",
)


class Run:
    """Two workers over one Redis."""

    def __init__(self, folder, url):
        self.out, self._folder = folder / "run", folder
        self._file, self.incarnations = experiment(folder, folder.name[:40], [url] * 2, "one_shot"), []

    def start(self, number, *words, script=None):
        log = self._folder / f"{number}-{len(self.incarnations)}.log"
        options = [part for setting in SETTINGS for part in ("--set", setting)]
        started = Worker([number, "--config", self._file, "--out", self.out, *options, *words], log, script)
        self.incarnations.append(started)
        return started

    def ends(self):
        """The end of worker 1, without the times."""
        home = self.out / "w1"
        rows = json.loads((home / "student" / "results.json").read_text())["rows"]
        return rows, *((home / "pool" / name).read_bytes() for name in ("images.u8", "labels.i2"))

    def clear(self):
        for one in self.incarnations:
            one.kill()


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory, redis_url):
    run = Run(tmp_path_factory.mktemp("undisturbed"), redis_url)
    try:
        assert [one.end(200) for one in (run.start(0), run.start(1))] == [0, 0], run.incarnations[1].text
        yield run.ends()
    finally:
        run.clear()


@pytest.mark.release
@pytest.mark.parametrize(
    ("stage", "file", "lines"),
    [
        ("teach", "checkpoints/000020", 0),
        ("publish", "bundles/1.safetensors", 0),
        ("synthesise", "pool/batches.jsonl", 5),
        ("student", "pool/batches.jsonl", 15),
        ("evaluate", "pool/batches.jsonl", 18),
    ],
)
def test_a_killed_worker_ends_as_if_nothing_had_been(undisturbed, tmp_path, redis_url, stage, file, lines):
    run = Run(tmp_path, redis_url)
    try:
        other, victim = run.start(0), run.start(1, script={0: f"kill:{lines}:{run.out / 'w1' / file}"})
        assert victim.end(200) == -signal.SIGKILL
        assert not (run.out / "w1" / "student" / "results.json").exists(), "it was killed too late"
        again = run.start(1, "--resume", "latest")
        assert (other.end(200), again.end(200)) == (0, 0), again.text
        assert run.ends() == undisturbed
    finally:
        run.clear()
