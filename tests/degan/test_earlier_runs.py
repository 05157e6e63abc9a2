"""Several runs in one process: each gives its own network, and that network trains again as it was written."""

import shutil

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import degan
from degan import user_code
from degan.models.custom import build_classifier

SAMPLES = torch.randn(100, 3, generator=torch.Generator().manual_seed(1))
DATA = TensorDataset(SAMPLES, torch.arange(100) % 2)
SETTINGS = {
    "peers": 1,
    "mode": {"name": "local"},
    "data": {"batch_size": 8},
    "run": {"steps": 3, "evaluate_every": 0, "snapshot_every": 0},
}


@pytest.fixture(autouse=True)
def nothing_stays():
    yield
    user_code.give({})


def train(classifier, out):
    return degan.train(SETTINGS, classifier=classifier, data=DATA, out=out, processes=False)


def mlp(*layers):
    return nn.Sequential(nn.Linear(3, 4), *layers, nn.Linear(4, 2))


@pytest.mark.slow
def test_each_run_keeps_its_layers_although_one_function_has_built_all(tmp_path):
    runs = []
    for activation in (nn.ReLU, nn.Tanh):
        runs.append(train(lambda: mlp(activation()), tmp_path / activation.__name__))  # noqa: B023
    assert [type(run.network()[1]) for run in runs] == [nn.ReLU, nn.Tanh]
    assert runs[0].network() is not runs[0].network()


@pytest.mark.slow
def test_a_folder_is_loaded_into_its_own_layers_or_refused(tmp_path, caplog):
    train(lambda: mlp(nn.ReLU()), tmp_path / "first")
    train(lambda: mlp(nn.Tanh()), tmp_path / "second")
    caplog.clear()
    assert isinstance(degan.load(tmp_path / "first")[1], nn.ReLU) and not caplog.messages
    copied = shutil.copytree(tmp_path / "first", tmp_path / "copied")
    with pytest.raises(degan.UsageError, match="degan.load"):
        degan.load(copied)
    assert isinstance(degan.load(copied, classifier=lambda: mlp(nn.ReLU()))[1], nn.ReLU)
    assert isinstance(degan.load(tmp_path / "second")[1], nn.Tanh)


@pytest.mark.slow
def test_a_softmax_trains_as_if_it_were_not_there_and_is_in_the_result(tmp_path, capsys):
    plain = train(mlp, tmp_path / "plain").network()
    assert not capsys.readouterr().err
    found = train(lambda: mlp().append(nn.Softmax(dim=1)), tmp_path / "softmax").network()
    assert torch.equal(found(SAMPLES), plain(SAMPLES).softmax(1))
    assert capsys.readouterr().err.count("ends with softmax") == 1


@pytest.mark.slow
def test_a_network_of_an_earlier_run_trains_in_its_own_modes(tmp_path):
    first = train(lambda: mlp(nn.BatchNorm1d(4), nn.BatchNorm1d(4).eval(), nn.Dropout()), tmp_path / "first")
    second = train(first.network(), tmp_path / "second").network()
    assert [int(layer.num_batches_tracked) for layer in second[1:3]] == [6, 0]

    def modes(earlier):
        user_code.give({"classifier": nn.Sequential(earlier, nn.Linear(2, 2))})
        return [layer.training for layer in build_classifier((3,), 2)[0][1:4]]

    assert modes(first.network()) == [True, False, True]
    assert modes(first.network().requires_grad_(False)) == [False] * 3
    chosen = first.network().train()
    chosen[3].eval()
    assert modes(chosen) == [True, True, False]


def test_a_network_that_its_author_keeps_in_eval_stays_there_with_a_warning(caplog):
    user_code.give({"classifier": mlp(nn.Dropout()).eval()})
    assert not build_classifier((3,), 2).training and "eval() mode" in caplog.text
