"""Whatever reads or writes checkpoints first waits for the commit in the background."""

import threading
from concurrent import futures

import pytest

from degan.storage.artifacts.checkpoints import Checkpoints
from degan.utils.content_digests import sha256_of_file
from tests.degan.storage.artifacts.test_checkpoints import make


@pytest.fixture
def committing(tmp_path, monkeypatch):
    """Checkpoints whose commit of step 1 continues only once somebody waits for it."""
    is_awaited, wait = threading.Event(), futures.wait

    def held_hash(path):
        if path.parent.name.startswith(".000001"):
            is_awaited.wait(20)
        return sha256_of_file(path)

    monkeypatch.setattr("degan.storage.artifacts.checkpoints.BACKGROUND_BYTES", 0)
    monkeypatch.setattr("degan.storage.artifacts.checkpoints.sha256_of_file", held_hash)
    monkeypatch.setattr(futures, "wait", lambda *arguments: is_awaited.set() or wait(*arguments))
    checkpoints = Checkpoints(tmp_path / "checkpoints", 3)
    checkpoints.save(make(1), waits=False)
    assert checkpoints.is_committing
    yield checkpoints
    is_awaited.set()
    checkpoints.wait()


READERS = {
    "steps": lambda checkpoints: checkpoints.steps() == [1],
    "intact_steps": lambda checkpoints: checkpoints.intact_steps() == [1],
    "values": lambda checkpoints: checkpoints.values(1) == make(1).values,
    "load": lambda checkpoints: checkpoints.load(1).step == 1,
}


@pytest.mark.parametrize("reader", READERS)
def test_a_reader_finds_the_checkpoint_that_is_being_committed(committing, reader):
    assert READERS[reader](committing)


def test_the_next_save_keeps_the_checkpoint_that_is_being_committed(committing):
    committing.save(make(2))
    assert committing.intact_steps() == [1, 2]
