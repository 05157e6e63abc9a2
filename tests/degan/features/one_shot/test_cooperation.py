"""The maker of each batch, and pictures that are lost, late, damaged, or not kept any more."""

import pytest
import torch

from degan.features.one_shot import cooperation
from degan.features.one_shot.cooperation import BATCH_FIELD, POSITION_FIELD, Cooperation
from degan.features.one_shot.makers import SyntheticBatch
from peers.types import Lease
from tests.support.memory_bus import MemoryHub

SHAPE, CLASSES, LAST = (2, 1, 3, 3), 10, 9


def batch(number):
    return SyntheticBatch(
        torch.full(SHAPE, number / 127.5 - 1), torch.tensor([number, 3]), {"teacher": 1, "loss": None}
    )


class Student:
    """A student that only asks for pictures."""

    def __init__(self, hub, folder, worker, workers=2):
        others = tuple(other for other in range(workers) if other != worker)
        self.bus, self.lines, self.made = hub.bus(worker, others, f"a{worker}"), [], []
        self.bus.acquire_lease(Lease(worker, f"a{worker}", "host", 1, ""), 60, lambda lease: True)
        self.part = Cooperation(self.bus, range(workers), SHAPE, CLASSES, folder / str(worker), self.lines.append)

    def take(self, number, last=LAST, is_leaving=lambda: False):
        def make(one):
            self.made.append(one)
            return batch(one)

        found = self.part.take(number, last, make, lambda text: None, is_leaving)
        assert found is None or (torch.equal(found.images, batch(number).images) and found.labels[0] == number)
        return found


@pytest.fixture
def pair(tmp_path, monkeypatch):
    monkeypatch.setattr(cooperation, "POLL_S", 0.01)
    hub = MemoryHub()
    return [Student(hub, tmp_path, worker) for worker in (0, 1)]


def test_a_student_makes_its_share_where_it_would_wait(pair):
    one, other = pair
    other.bus.put_state({POSITION_FIELD: b"0"})
    waits = iter(range(50))
    assert [one.take(number, is_leaving=lambda: next(waits, None) is None) for number in range(LAST)][-1] is None
    share = one.made
    assert 0 < len(share) < LAST
    for number in range(LAST):
        other.take(number)
    assert sorted(share + other.made) == [*range(LAST)]


def test_a_batch_that_its_maker_does_not_keep_any_more_is_made_again(pair, monkeypatch):
    monkeypatch.setattr(cooperation, "MAX_SHARED_BATCHES", 2)
    one, other = pair
    for number in range(LAST):
        one.take(number)
    one.bus.put_state({POSITION_FIELD: b"%d" % LAST})
    assert one.made == [*range(LAST)]
    for number in range(LAST):
        other.take(number)
    assert other.made == [*range(LAST - 2)]


@pytest.mark.parametrize(
    ("spoil", "why"),
    [
        (lambda said: said[:9], "it cannot be read"),
        (lambda said: said.replace(b"teacher", b"batches"), "metadata"),
        (lambda said: said.replace(b"\xa6labels\xc4\x04\x00", b"\xa6labels\xc4\x04\x77"), "range"),
        (lambda said: said.replace(b"\xc4\x12", b"\xc4\x11", 1).replace(b"\x00" * 18, b"\x00" * 17), "size"),
    ],
)
def test_images_that_cannot_be_used_are_left_out(pair, spoil, why):
    one, other = pair
    one.take(0, last=1)
    name = BATCH_FIELD.format(0)
    one.bus.put_state({name: spoil(other.bus.get_state(0, "a0", [name])[name]), POSITION_FIELD: b"1"})
    other.take(0, last=1)
    assert other.made == [0] and any(why in line for line in other.lines)


def test_a_student_makes_what_another_one_promises_and_never_brings(pair, monkeypatch):
    monkeypatch.setattr(cooperation, "MIN_WAIT_S", 0.05)
    one, other = pair
    other.bus.put_state({POSITION_FIELD: b"0"})
    assert all(one.take(number) for number in range(LAST))
    assert sorted(one.made) == [*range(LAST)]


def test_what_was_made_ahead_is_there_after_a_restart(pair, tmp_path):
    one, other = pair
    other.bus.put_state({POSITION_FIELD: b"0"})
    waits = iter(range(50))
    number = 0
    while one.take(number, is_leaving=lambda: next(waits, None) is None) is not None:
        number += 1
    share = [made for made in one.made if made >= number]
    again = Student(MemoryHub(), tmp_path, 0)
    for later in range(number, LAST):
        again.take(later)
    assert share and not {*share} & {*again.made}
