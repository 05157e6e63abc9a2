"""What a launcher gets of a run with an epsilon or a secure sum."""

import base64
import json
import re

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

import degan
from degan.cli import export as export_command
from degan.errors import UsageError
from degan.features.privacy import run_units
from degan.reports.pages.run_page import write_report
from degan.storage.artifacts.checkpoints import check_same_experiment, read
from degan.storage.runs.folder import read_run
from degan.utils.logs import Log
from launch.hosts import agent, export
from launch.placement import SavedWorker, checkpoints_of
from tests.degan.features.privacy.test_private_runs import GENERATOR, experiment
from tests.support.pictures import save
from tests.support.pretrained import random_resnet

pytestmark = pytest.mark.slow

# Each site has so many dark images, and 10 light ones. No setting has these numbers, or their sums.
DARK = 27
COUNTS = re.compile(r"(?<![\w.:/-])(27|37)(?![\w.:/-])")


@pytest.fixture(params=["secure_sum", "epsilon"])
def run(request, tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("DEGAN_LEDGER", str(tmp_path / "ledger"))
    random = np.random.default_rng(0)
    roots = [tmp_path / name for name in ("abc" if request.param == "secure_sum" else "a")]
    for root in roots:
        for number in range(DARK + 10):
            for part in ("train", "test") if number in (0, DARK) else ("train",):
                name = "dark" if number < DARK else "light"
                save(root / part / name / f"{part}{number}.png", random.integers(0, 255, (16, 16), dtype=np.uint8))

    settings = experiment(roots, GENERATOR, epsilon=200)
    if request.param == "secure_sum":
        del settings["model"]
        settings |= {"classifier": {"name": "mlp", "hidden": 4, "image_size": 16}, "privacy": {"secure_sum": 3}}
        settings |= {"mode": {"name": "federated", "local_steps": 1}, "run": {"steps": 2, "cross_test": False}}
        settings["data"] |= {"batch_size": 4, "classes": ["dark", "light"]}
    else:
        random_resnet(tmp_path / "cache", below="layer4")
    folder = degan.train(settings, out=tmp_path / "host" / "run", processes=False).folder

    log = Log()
    log.log_to(folder / "w0" / "log.txt")
    log.record("warning", why="too few samples of light")
    log.error(f"degan.worker: the data has {DARK} images")
    return folder


def fetch(run, copy):
    site = export.site_of(run)
    for name, blocks in export.contents(export.choose(run, site), site).items():
        (copy / name).parent.mkdir(parents=True, exist_ok=True)
        with export.open_content(run / name, blocks) as file:
            (copy / name).write_bytes(file.read())
    return copy


def texts_of(run):
    files = [one for one in run.rglob("*") if one.suffix in (".txt", ".json", ".jsonl")]
    return {str(one.relative_to(run)): one.read_text() for one in files if not one.match("environment.json")}


def test_a_launcher_gets_the_joint_model_and_nothing_that_describes_a_site(run, tmp_path):
    copy = fetch(run, tmp_path / "copy")
    polled = agent.look(str(run.parent), [0], {})["news"]
    sent = texts_of(copy) | {f"polled {name}": base64.b64decode(one["data"]).decode() for name, one in polled.items()}
    sent = {name: text for name, text in sent.items() if not name.endswith("sent.jsonl")}

    assert {"w0/data.json", "w0/log.txt", "shards.json"} <= {n for n, t in texts_of(run).items() if COUNTS.search(t)}
    assert [name for name, text in sent.items() if COUNTS.search(text)] == []
    assert [name for name, text in sent.items() if re.search('_loss|accuracy|score|too few|images": [1-9]', text)] == []
    assert sent["w0/log.txt"].endswith("degan.worker: the data has *** images\n")
    assert read_run(copy).workers[0].step == read_run(run).workers[0].step
    assert SavedWorker.read(copy, copy / "w0") == SavedWorker.read(run, run / "w0")

    newest = max(checkpoints_of(copy / "w0").values())
    assert load_file(run / newest.relative_to(copy) / "optimiser.safetensors") and not read(newest).optimiser
    with pytest.raises(UsageError, match="--real-images"):
        check_same_experiment(read(newest), read(newest).agreed, "")

    torch.testing.assert_close(degan.load(copy).state_dict(), degan.load(run).state_dict(), rtol=0, atol=0)
    assert export_command.main([str(copy), "--out", str(tmp_path / "model.safetensors")]) == 0
    assert not COUNTS.search((tmp_path / "model.safetensors.md").read_text())
    assert write_report(copy).is_file()
    if (settings := read_run(run).experiment).has_epsilon:
        assert run_units.read(copy, settings).unit == "image"
        charges = [json.loads((one / "w0/epsilon.json").read_text())["charged"] for one in (run, copy)]
        assert charges[0] == charges[1] > 0
