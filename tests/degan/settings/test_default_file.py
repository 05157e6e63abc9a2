"""The experiment file of a command without one: the word, the variable, the folder, or one line."""

import pytest

import degan.settings
from degan.errors import UsageError
from degan.settings import chosen_file
from launch.__main__ import main


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "other.yaml").write_text("name: other\n")
    return tmp_path


def test_the_word_then_the_variable_then_the_folder(folder):
    (folder / "experiment.yaml").write_text("name: here\n")
    named = {"DEGAN_CONFIG": str(folder / "other.yaml")}
    assert chosen_file("given.yaml", named) == "given.yaml"
    assert chosen_file(None, named) == str(folder / "other.yaml")
    assert chosen_file(None, {}) == "experiment.yaml"
    # The variable may name what --config may name: an experiment that comes along, or a run folder.
    assert chosen_file(None, {"DEGAN_CONFIG": "smoke"}) == "smoke"
    assert chosen_file(None, {"DEGAN_CONFIG": str(folder)}) == str(folder)


def test_without_any_the_line_offers_a_new_one(folder):
    with pytest.raises(UsageError) as caught:
        chosen_file(None, {})
    text = str(caught.value)
    assert "no experiment.yaml in this folder" in text and "DEGAN_CONFIG" in text and "degan new" in text
    assert "\n" not in text


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        ("", "DEGAN_CONFIG is empty; set it to an experiment file, or unset it"),
        ("  ", "DEGAN_CONFIG is empty"),
        ("missing.yaml", "DEGAN_CONFIG: no experiment file missing.yaml"),
        ("/nowhere/at/all.yaml", "DEGAN_CONFIG: no experiment file /nowhere/at/all.yaml"),
        ("empty", "DEGAN_CONFIG: no experiment file empty"),
        ("other.yaml/below", "DEGAN_CONFIG: "),
        ("n" * 5000, "DEGAN_CONFIG: "),
    ],
)
def test_a_variable_that_names_no_experiment_is_named(folder, value, reason):
    (folder / "experiment.yaml").write_text("name: here\n")
    (folder / "empty").mkdir()
    with pytest.raises(UsageError) as caught:
        chosen_file(None, {"DEGAN_CONFIG": value})
    assert str(caught.value).startswith(reason) and "\n" not in str(caught.value)


def export_script(folder, text):
    (folder / "experiment.yaml").write_text(text)
    (folder / "train.py").touch()
    return main(["slurm", "--out", "run", "--script", "train.py", "--set", "run.steps=2"])


def test_a_script_reads_the_file_in_its_folder(folder, capsys):
    assert export_script(folder, "name: mine\nkeep_local: [classifier.bias]\n") == 0
    assert degan.settings.load("run/job.yaml").keep_local == ("classifier.bias",)
    assert capsys.readouterr().out.count("experiment.yaml") == 1
    assert degan.settings.file_for("other.yaml", {}, "train.py:script") == "other.yaml"
    assert degan.settings.file_for(None, {"DEGAN_CONFIG": "other.yaml"}, "train.py:script") == "other.yaml"


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        "",
        "- a\n- b\n",
        "name: [unclosed\n",
        "base: &base {lr: 1}\nother: *base\n",
        "name: sweep\nlr: 0.1\nseed: 3\n",
        "name: sweep\nmode: train\nscript: train.py\nproject: lungs\nrun: {id: 3}\n",
        "name: sweep\nseed: 3\ndata: {path: here}\n",
        "model: {layers: 3}\n# keep_local: [a]\n",
        "name: gan\ndata: {name: digits}\nmodel: {name: mlp}\nkeep_local: [discriminator]\n",
        "name: for-code\ndata: {name: digits}\npeers: 2\n",
    ],
)
def test_another_file_is_named_once_and_left_alone(folder, capsys, text):
    assert export_script(folder, text) == 0
    assert degan.settings.load("run/job.yaml").name == "train"
    assert capsys.readouterr().out.count("experiment.yaml is not used") == 1


@pytest.mark.parametrize(
    "text",
    [
        "name: mine\nkeep_locl: [classifier.bias]\n",
        "name: mine\nkeep_local: [classifier.bias\n",
        "keep_local: [classifier.bias]\nepochs: 3\n",
        "mode: {name: federated, keep-local: [classifier.bias]}\n",
        "keep_local: [classifier.bias]\noptimiser: {lr: 0.5}\n",
        "name: mine\nprivacy: {secure_summ: true}\n",
        "name: mine\nmode: {name: diloco}\nlocal: [classifier.bias]\n",
        "name: mine\nsed: 3\n",
        "name: mine\ndata: {rot: here}\n",
    ],
)
def test_a_mistake_in_the_file_of_a_script_is_an_error(folder, text):
    assert export_script(folder, text) == 2 and not (folder / "run").exists()
