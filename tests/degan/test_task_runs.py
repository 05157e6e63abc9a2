"""Runs of a custom task: in each kind of mode, resumed, and in all that reads a run."""

import json

import pytest
import torch
from safetensors.torch import load_file

import degan
from degan import user_code
from degan.cli import compare, evaluate, export
from degan.errors import UsageError
from degan.features.verdict import records as verdict
from degan.settings import code_option
from degan.storage.artifacts.checkpoints import Checkpoints
from degan.storage.runs.values import Comparison
from tests.support import plain_loop, tasks
from tests.support.pacing import keep_in_step
from tests.support.tiers import at_release

NAME = "<b>off by</b> [red]"
RUN = {"steps": 12, "evaluate_every": 4, "snapshot_every": 4, "log_every": 2}
SETTINGS = {"peers": 2, "device": "cpu", "data": {"batch_size": 8}, "run": RUN}
CODE = """
from tests.support.tasks import DATA as dataset, loss, metrics, model
"""


def metrics(model, batch):
    return {NAME: tasks.metrics(model, batch)["mae"], "step": 1}


metrics.better = {NAME: "lower", "step": "higher"}
PARTS = {
    "model": tasks.model,
    "loss": tasks.loss,
    "metrics": metrics,
    "optimiser": lambda parameters: torch.optim.AdamW(parameters, 0.05),
    "data": tasks.DATA,
}


@pytest.fixture(autouse=True)
def no_code_afterwards():
    yield
    user_code.give({})


def trained(out, resume=False, **settings):
    return degan.train(SETTINGS | settings, **PARTS, out=out, resume=resume, processes=False)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    mode = {"name": "gossip", "graph": {"kind": "complete"}, "local_steps": 3}
    return trained(tmp_path_factory.mktemp("task") / "run", mode=mode, run=RUN | {"baseline": True})


def curve(run, name=NAME):
    return {line["step"]: line["value"] for line in run.metrics() if (line["metric"], line["worker"]) == (name, 0)}


@pytest.mark.slow
def test_one_worker_has_the_weights_of_the_plain_loop():
    assert plain_loop.has_equal_weights(steps=3)


@pytest.mark.costly
@pytest.mark.parametrize(
    "mode",
    [
        at_release({"name": "partial_exchange", "slack": 0, "parts": 1}),
        {"name": "federated", "local_steps": 2, "optimiser_state": "average"},
        at_release({"name": "gossip", "graph": {"kind": "complete"}, "local_steps": 2}),
    ],
    ids=lambda mode: mode["name"],
)
@pytest.mark.learning
def test_a_resumed_run_learns_and_ends_as_an_undisturbed_one(mode, tmp_path, monkeypatch):
    keep_in_step(monkeypatch, 2)
    whole = trained(tmp_path / "run", mode=mode)
    expected, errors = whole.network().state_dict(), curve(whole)
    assert errors[12] < 0.85 * errors[0]
    for worker in range(2):
        Checkpoints(whole.folder / f"w{worker}" / "checkpoints", keep=3).forget_after(4)
    resumed = trained(whole.folder, resume=True, mode=mode)
    torch.testing.assert_close(resumed.network().state_dict(), expected, rtol=0, atol=0)


@pytest.mark.slow
def test_the_metric_has_its_name_and_direction_in_the_files_and_chooses_the_best_checkpoint(run):
    line = next(line for line in run.metrics() if line["metric"] == NAME)
    assert (line["better"], line["ranks"]) == ("lower", True)
    inputs, targets = tasks.DATA[1].tensors
    error = (run.network(best=True)(inputs) - targets).abs().mean().item()
    assert error == pytest.approx(min(curve(run).values()))
    assert f"step 12: {NAME} {curve(run)[12]:.4g}" in (run.folder / "w0" / "log.txt").read_text()


@pytest.mark.costly
def test_pages_show_the_name_as_text(run, tmp_path, capsys):
    other = trained(tmp_path / "alone", mode={"name": "local"})
    assert compare.main([str(run.folder), str(other.folder), "--out", str(tmp_path / "compared.html")]) == 0
    said = capsys.readouterr().out
    # The table of results wraps the name in its title.
    titles, row = said.partition("\nworker ")[2].splitlines()[:2]
    assert "<b>off" in said and "[red]" in titles and f"{curve(other)[12]:.3g}" in row.split()
    assert "[red] best" in (tmp_path / "compared.html").read_text()
    for page in (run.folder / "report.html", tmp_path / "compared.html"):
        text = page.read_text()
        assert "&lt;b&gt;off by" in text and "<b>off by" not in text and "↓*" not in text
        assert "Lower is better" in text or "Lower, and further to the left, is better" in text


@pytest.mark.slow
def test_the_verdict_is_of_the_metric_and_respects_its_direction(run):
    found = verdict.read(run.folder / "w0").overall
    assert (found.metric, found.better, found.samples) == (NAME, "lower", 24)
    assert found.together == pytest.approx(curve(run)[12]) and found.low < found.difference < found.high
    assert Comparison(9, 5.0, 3.0, -2.5, -1.5, "mae", "lower").outcome == "gain"
    assert Comparison(9, 5.0, 3.0, -2.5, -1.5, "psnr", "higher").outcome == "loss"


@pytest.mark.slow
def test_load_evaluate_and_export(run, tmp_path, capsys):
    (code := tmp_path / "my.py").write_text(CODE)
    inputs, targets = tasks.DATA[1].tensors
    outputs = degan.load(run.folder, model=tasks.model)(inputs).detach()

    assert evaluate.main([str(run.folder), "--code", str(code), "--worker", "0", "--json"]) == 0
    first = json.loads(capsys.readouterr().out.splitlines()[0])
    assert first["metric"] == "mae" and first["value"] == pytest.approx((outputs - targets).abs().mean().item())

    for name in ("a.safetensors", "a.pt2"):
        assert export.main([str(run.folder), "--code", str(code), "--out", str(tmp_path / name)]) == 0
    torch.testing.assert_close(load_file(tmp_path / "a.safetensors"), dict(run.network().state_dict()))
    torch.testing.assert_close(torch.export.load(tmp_path / "a.pt2").module()(inputs), outputs)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("def model(): ...\ndef loss(model, batch): ...", "classifier.name=task"),
        ("model = 3\ndef classifier(): ...", "classifier.name=own"),
        ("model = loss = 3\nfrom os import path as metrics\ngenerator = discriminator = print", "model.name=own"),
    ],
)
def test_model_is_the_network_only_where_there_is_no_other(text, expected, tmp_path):
    (code := tmp_path / "my.py").write_text(text)
    user_code.use(str(code))
    assert code_option.overrides(str(code))[0] == expected
    assert (user_code.optional_part("model") is not None) == expected.endswith("task")


def test_model_beside_a_classifier_is_refused(tmp_path):
    with pytest.raises(UsageError, match="one of them"):
        degan.train(SETTINGS, **PARTS, classifier=tasks.model, out=tmp_path, processes=False)
