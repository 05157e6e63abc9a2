"""Real workers whose runs have begun apart; `tests.simulator` has more."""

import signal

import pytest

from degan.storage.artifacts.checkpoints import read
from launch.hosts import export
from tests.support.workers import Worker, experiment, paced

pytestmark = pytest.mark.slow

ALONE = ("bus.begin_with=1", "connect_timeout_s=1", "bus.lease_s=10", "run.steps=100000", "run.checkpoint_every=1000")


@pytest.fixture
def start(redis_url, tmp_path):
    file, workers = experiment(tmp_path, tmp_path.name, [redis_url] * 2), []

    def start(number, script=None):
        words = [number, "--config", file, "--out", tmp_path / f"host{number}", "--resume", "latest"]
        words += [word for one in (*ALONE, "bus.on_isolation=go_on") for word in ("--set", one)]
        workers.append(Worker(words, tmp_path / f"{len(workers)}.log", script))
        return workers[-1]

    yield start
    for worker in workers:
        worker.kill()


def newest(folder, number, kind="checkpoints"):
    return read(max((folder / f"host{number}/w{number}" / kind).glob("0*")))


@pytest.mark.costly
def test_a_run_that_has_just_begun_takes_a_model_with_more_work_and_keeps_its_own(start, tmp_path):
    assert start(1, {90: "term"}).end() == 0
    history, gate = newest(tmp_path, 1).values["history"], tmp_path / "gate"
    assert history["work"] == newest(tmp_path, 1).step

    fresh = start(0, paced(1, 80, gate))
    fresh.until("begins at step 0")
    resumed = start(1, paced(91, 400, gate))
    resumed.until("worker 0 takes part")
    gate.touch()
    resumed.signal(signal.SIGUSR2)
    assert (fresh.end(), resumed.end()) == (0, 0)
    assert newest(tmp_path, 0, "yielded").step < 90 < newest(tmp_path, 0).step
    assert newest(tmp_path, 0).values["history"]["identity"] == history["identity"]
    sent = {part for path in export.choose(tmp_path / "host0") for part in path.parts}
    assert "checkpoints" in sent and "yielded" not in sent


@pytest.mark.costly
def test_checkpoints_of_two_histories_do_not_mix(start, tmp_path):
    assert [start(number, {5: "term"}).end() for number in (0, 1)] == [0, 0]
    before = [newest(tmp_path, number).values["history"] for number in (0, 1)]
    start(0, paced(6, 400, tmp_path / "never")).until("begins at")
    late = start(1)
    assert late.end() == 2 and all(one["identity"] in late.text for one in before)
    assert newest(tmp_path, 1).values["history"] == before[1]


DATASET = """
import os, torch

def dataset():
    images = torch.zeros(40, 1, 16, 16) + torch.linspace(-1, 1, 40).view(-1, 1, 1, 1)
    images[5:15, 0, 3, 3] = float(os.environ["PIXEL"])
    return torch.utils.data.TensorDataset(images, torch.arange(40) % 2)
"""


def test_workers_whose_custom_datasets_differ_in_a_pixel_are_refused(redis_url, tmp_path, request):
    (tmp_path / "mine.py").write_text(DATASET)
    file = experiment(tmp_path, tmp_path.name, [redis_url] * 2)
    file.write_text(file.read_text().replace("name: digits", "split: {kind: iid}"))
    words = ["--config", file, "--out", tmp_path / "run", "--code", tmp_path / "mine.py"]
    workers = [Worker([n, *words], tmp_path / f"{n}.log", PIXEL=str(n)) for n in (0, 1)]
    request.addfinalizer(lambda: [one.kill() for one in workers])
    assert all(one.end() == 2 and "digest of the samples" in one.text for one in workers), workers[0].text


@pytest.mark.costly
def test_a_host_that_missed_the_end_gets_the_model_without_the_others_begin_with(redis_url, tmp_path, request):
    file = experiment(tmp_path, tmp_path.name, [redis_url] * 2)

    def start(number, log, *settings, script=None):
        words = [number, "--config", file, "--out", tmp_path / f"host{number}", "--resume", "latest"]
        words += [word for one in ("run.steps=20", *settings) for word in ("--set", one)]
        worker = Worker(words, tmp_path / log, script)
        request.addfinalizer(worker.kill)
        return worker

    assert [one.end() for one in [start(n, f"first{n}", script={5: "term"}) for n in (0, 1)]] == [0, 0]
    alone = "bus.begin_with=1", "connect_timeout_s=1", "bus.on_isolation=go_on"
    start(0, "alone", *alone).end()
    late = start(1, "late", "connect_timeout_s=1", "run.steps=10", "run.evaluate_every=7")
    assert late.end() == 2 and "worker 0 has finished this run after step 20, with other settings" in late.text
    advised = start(1, "advised")
    assert advised.end() == 0 and "final model from worker 0" in advised.text and "warning" not in advised.text
