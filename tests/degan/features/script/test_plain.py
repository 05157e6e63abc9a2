"""`degan.rounds` and `degan.data_root` in a script that trains alone, and the check for a replaced model."""

import copy
from pathlib import Path

import pytest
from torch import nn

import degan
import degan.settings
from degan.features.script import environment
from degan.features.script.place import RoundsCall
from degan.settings import code_option


def test_the_loop_counts_as_range_does_and_runs_once():
    loop = degan.rounds(nn.Linear(1, 1), samples=5, rounds=3)
    assert (len(loop), list(loop), loop.is_finished) == (3, [0, 1, 2], True)
    with pytest.raises(degan.UsageError, match="a second time"):
        list(loop)


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ({"samples": 5}, "add rounds=N"),
        ({"samples": 0, "rounds": 1}, "^samples: "),
        ({"samples": [1, 2], "rounds": 1}, "^samples: .* found a list"),
        ({"samples": 5, "rounds": 1.5}, "^rounds: "),
        ({"samples": 5, "rounds": 1, "keep": [0.1]}, "^keep: .*name of its variable"),
        ({"samples": 5, "rounds": 1, "keep": ["best"]}, "^keep: .*no variable 'best'"),
        ({"samples": 5, "rounds": 1, "keep": ["said"]}, "^keep: .*global said"),
        ({"samples": 5, "rounds": 1, "keep": ["pytest"]}, "^keep: the variable pytest has a module"),
    ],
)
def test_an_unusable_argument_is_refused_as_in_a_worker(arguments, said):
    with pytest.raises(degan.UsageError, match=said):
        degan.rounds(nn.Linear(1, 1), **arguments)


def test_the_arguments_of_a_script_name_each_sites_data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    code, arguments = code_option.as_script("train.py"), 'script.arguments=["--data={data_root}/train", "{other}"]'
    settings = degan.settings.load(None, [arguments, "data.root=[a,b]"], code=code)
    expected = [f"--data={tmp_path}/b/train", "{other}", f"{tmp_path}/b"]
    assert environment.site_arguments(settings.at_site(1), ["{data_root}"]) == expected
    with pytest.raises(degan.UsageError, match="data.root"):
        environment.site_arguments(degan.settings.load(None, [arguments], code=code).at_site(1), [])


def test_the_data_root_is_the_sites_or_the_default(monkeypatch):
    monkeypatch.delenv("DEGAN_DATA_ROOT", raising=False)
    assert degan.data_root("data") == Path("data")
    with pytest.raises(degan.UsageError, match="DEGAN_DATA_ROOT"):
        degan.data_root()

    monkeypatch.setenv("DEGAN_DATA_ROOT", "/site")
    assert degan.data_root("data") == Path("/site")


def test_a_second_variable_may_change_while_the_model_is_trained():
    model = best = nn.Linear(1, 1)
    call = RoundsCall(model)
    best = copy.deepcopy(best)
    call.check_not_replaced(is_idle=False)
    with pytest.raises(degan.UsageError, match=r"^best is replaced"):
        call.check_not_replaced(is_idle=True)


def test_a_replaced_entry_of_the_dict_is_refused():
    networks = {"generator": nn.Linear(1, 1)}
    call = RoundsCall(networks)
    networks["generator"] = nn.Linear(1, 1)
    with pytest.raises(degan.UsageError, match="the network 'generator' is replaced"):
        call.check_not_replaced(is_idle=False)
