"""Learners that are threads of one process draw as if each had a process of its own."""

import threading

import torch

from degan.training.device.random_generators import WorkerRandomState, seeded
from tests.support.fleets import in_threads

CPU = torch.device("cpu")


class Drawer:
    """A learner whose steps draw; one method calls another one."""

    def draw(self) -> float:
        return torch.rand(()).item()

    def twice(self) -> list[float]:
        return [self.draw(), self.draw()]


def held(seed: int) -> Drawer:
    drawer = Drawer()
    WorkerRandomState(seed, CPU).hold(drawer)
    return drawer


def alone(seed: int, count: int) -> list[float]:
    generator = torch.Generator().manual_seed(seed)
    return [torch.rand((), generator=generator).item() for _ in range(count)]


def test_learners_in_turns_draw_as_alone():
    drawers, found = [held(seed) for seed in range(3)], [[], [], []]
    together = threading.Barrier(3)

    def draw(number: int) -> None:
        for _ in range(50):
            together.wait(30)
            found[number] += drawers[number].twice()

    in_threads([lambda number=number: draw(number) for number in range(3)])
    assert found == [alone(seed, 100) for seed in range(3)]


def test_the_generator_of_the_process_goes_on_as_it_was():
    torch.manual_seed(7)
    expected = alone(7, 3)
    first = torch.rand(()).item()
    held(1).twice()
    with seeded(2):
        assert torch.rand(()).item() == alone(2, 1)[0]
    assert [first, torch.rand(()).item(), torch.rand(()).item()] == expected
