"""Mixtures on disk: each member keeps its own weights, and draws its share."""

import pytest
import torch

import degan.settings
from degan import models
from degan.errors import UsageError
from degan.features.cellular.mixture_files import BEST, Mixture, MixtureMember, best_cell, write, write_best
from tests.support.cells import experiment


@pytest.fixture
def run(tmp_path):
    (tmp_path / "experiment.yaml").write_text(degan.settings.dump(experiment(4)))
    return tmp_path


def generator(value: float) -> dict[str, torch.Tensor]:
    """A generator that always makes the point (value, value)."""
    network, _ = models.build(experiment(4).model, (2,))
    state = {name: torch.zeros_like(tensor) for name, tensor in network.state_dict().items()}
    return state | {"body.4.bias": torch.full((2,), value)}


def drawn(run, cell: int | None = None) -> list[float]:
    mixture = Mixture.load(run, cell)
    return torch.cat(list(mixture.batches(10, torch.Generator().manual_seed(0))))[:, 0].tolist()


def test_two_generators_of_one_cell_and_generation_stay_apart(run):
    members = [MixtureMember(0.3, 1, 0, 7, generator(0.25)), MixtureMember(0.7, 1, 1, 7, generator(0.5))]
    write(run / "w1", members, (2,), score=3.0, cell=1)
    assert drawn(run, 1) == [0.25] * 3 + [0.5] * 7


def test_a_generation_that_is_trained_again_has_its_new_weights(run):
    for value in (0.25, 0.5):
        write(run / "w1", [MixtureMember(1.0, 1, 0, 7, generator(value))], (2,), cell=1)
    assert drawn(run, 1) == [0.5] * 10
    write(run / "w1", [MixtureMember(1.0, 1, 0, 8, generator(0.75))], (2,), cell=1)
    assert [path.name for path in (run / "w1" / "mixture").iterdir()] == ["1-0-8.safetensors"]


@pytest.mark.slow
def test_the_best_cell_is_that_with_the_lowest_score(run):
    with pytest.raises(UsageError, match="mode.name: cellular"):
        best_cell(run)
    for cell, score in ((0, None), (1, 9.0), (2, 2.5), (3, 4.0)):
        write(run / f"w{cell}", [MixtureMember(1.0, cell, 0, 1, generator(cell / 4))], (2,), score=score, cell=cell)
    write_best(run)
    assert best_cell(run) == 2 and "mixture: w2/mixture.yaml" in (run / BEST).read_text()
    assert drawn(run) == [0.5] * 10

    write(run / "w3", [MixtureMember(1.0, 3, 0, 1, generator(0.75))], (2,), score=0.0, cell=3)
    assert best_cell(run) == 3 and Mixture.load(run).score == 0


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("members:", "others:"),
        ("weight: 1.0", "weight: heavy"),
        ("mixture/1-0-7", "../w2/mixture/1-0-7"),
        ("sample_shape:", "shape:"),
    ],
)
def test_a_list_that_was_changed_by_hand_is_one_line(run, old, new):
    write(run / "w1", [MixtureMember(1.0, 1, 0, 7, generator(0.5))], (2,), score=3.0, cell=1)
    path = run / "w1" / "mixture.yaml"
    path.write_text(path.read_text().replace(old, new))
    with pytest.raises(UsageError, match=f"^{path} "):
        Mixture.load(run)
