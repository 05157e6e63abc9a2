"""What a host sends of its run folder, what the pages show of it, and who on the host can read it."""

import json
import os
import shutil

import pytest
import torch
from safetensors.torch import load_file

import degan.settings
from degan.assemble import build_setup
from degan.core.job import describe
from degan.core.job.describe import restrict_files
from degan.core.job.setup import Setup
from degan.errors import UsageError
from degan.outgoing.vocabulary import Vocabulary
from degan.reports.pages.run_page import write_report
from degan.storage.artifacts.checkpoints import Checkpoints, read
from degan.storage.runs.folder import read_run
from degan.utils.logs import Log
from degan.utils.paths import cache_folder
from launch.hosts import agent, export
from launch.hosts.copies import RunCopy
from launch.hosts.places import Place
from tests.launch.hosts.test_host_fleet import Near
from tests.support import markers
from tests.support.markers import NAME, PRIVATE, found, found_in

SETTINGS = "data: {window: null, classes: [healthy, ill], root: /scans}"


@pytest.mark.parametrize(
    ("text", "censored"),
    [
        ("left out: 1,200 images (ill/Erika Mustermann.pdf)", "left out: 1,200 images (***)"),
        ("the folders 17, 18, 19 and 40 more are patients", "the folders *** and 40 more are patients"),
        ("copies of an image (3) are in sub-folders (17)", "copies of an image (3) are in sub-folders (***)"),
        ("patient 17 has 3 images in /scans/4001", "patient *** has 3 images in ***"),
        ("the patient is 4001 or '17', from 1961-04-12", "the patient is *** or '***', from ***"),
        ("ValueError: [201 7 163] and [0.5, 0.25]", "ValueError: [***] and [***]"),
        ("step 12000 of w1: set data.window for /scans", "step 12000 of w1: set data.window for /scans"),
    ],
)
def test_a_message_keeps_its_counts_and_settings_but_no_name(text, censored):
    assert Vocabulary(SETTINGS).censor(text) == censored


def test_a_log_keeps_errors_but_nothing_that_user_code_prints():
    kept = '2027-01-08 10:00:00 finished\n  File "/project/train.py", line 3, in main\n'
    log = f"healthy ill ill\n{kept}KeyError: '{NAME}'\n"
    assert Vocabulary(SETTINGS).censor_log(log) == f"{kept}KeyError: '***'\n"


def new_setup(root, *overrides) -> Setup:
    data = f"data={{name: folder, root: {root}, classes: [healthy, ill], channels: 1, batch_size: 4}}"
    words = data, "data.split.kind=own", "model={name: mlp, image_size: 16}", "mode={name: federated}"
    return build_setup(degan.settings.load("smoke", [*words, "keep_local=[discriminator]", *overrides]), 0)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """The folder of a host, with a checkpoint of a GAN whose discriminator is local."""
    home = tmp_path_factory.mktemp("site")
    markers.plant(home, 0)
    setup, run = new_setup(home / "images"), home / "run"
    (run / "w0" / "out").mkdir(parents=True)
    log = Log()
    log.log_to(run / "w0" / "log.txt")
    log.note("\n".join(setup.found.lines()))
    log.record("warning", why=f"cannot read {markers.FILES[0]}")
    shutil.copy(run / "w0" / "log.txt", run)
    for name in ("out/predictions.txt", "unknown.json"):
        (run / "w0" / name).write_text(NAME)
    describe.write_files(setup, run, is_first=True)

    next(setup.learner.modules["discriminator"].parameters()).data.view(-1)[:4] = torch.from_numpy(markers.LOCAL)
    next(setup.learner.modules["generator"].parameters()).data.view(-1)[:4] = torch.from_numpy(markers.SHARED)
    checkpoint = setup.checkpoint(5, ({}, {}))
    checkpoint.optimiser["discriminator.local.exp_avg"][:4] = torch.from_numpy(markers.LOCAL)
    Checkpoints(run / "w0" / "checkpoints", keep=1).save(checkpoint)
    return home


def sent_by(home, tmp_path, **request):
    with open(tmp_path / "sent", "wb") as file:
        agent._pack(str(home / "run"), file.fileno(), **request)
    frames = (tmp_path / "sent").read_bytes().split(b"\ndegan:")
    return b"".join(frame.partition(b"\n")[2] for frame in frames)


def test_a_host_sends_no_marker_unless_it_is_asked_to(site, tmp_path):
    assert found(sent_by(site, tmp_path)) == {"shared"}
    assert found(json.dumps(agent.look(str(site), [0], {})).encode()) == set()
    assert found(sent_by(site, tmp_path, real_images=True)) == PRIVATE - {"key"} | {"shared"}


@pytest.mark.parametrize("has_record", [True, False])
def test_another_host_gets_no_marker_and_resumes(site, tmp_path, has_record):
    run = shutil.copytree(site / "run", tmp_path / "run")
    if not has_record:
        (run / "w0" / "keep_local.json").unlink()
    RunCopy(run, Log()).upload(Place(Near("other", "other"), str(tmp_path / "other"), [0]), 0)
    assert found_in(tmp_path / "other") == {"shared"}

    setup = new_setup(site / "images")
    expected = {name: one.clone() for name, one in setup.learner.live_tensors().items()}
    saved = load_file(run / "w0/checkpoints/000005/model.safetensors")
    expected |= {name: one for name, one in saved.items() if not name.startswith("discriminator.")}
    setup.restore(read(tmp_path / "other/run/w0/checkpoints/000005"))
    torch.testing.assert_close(setup.learner.live_tensors(), expected, rtol=0, atol=0)


def test_a_damaged_checkpoint_gets_no_new_checksum(site, tmp_path):
    run = shutil.copytree(site / "run", tmp_path / "run")
    with open(run / "w0/checkpoints/000005/model.safetensors", "r+b") as file:
        file.seek(-4, os.SEEK_END)
        file.write(b"torn")
    RunCopy(run, Log()).upload(Place(Near("other", "other"), str(tmp_path / "other"), [0]), 0)
    with pytest.raises(UsageError):
        read(tmp_path / "other/run/w0/checkpoints/000005")


@pytest.mark.parametrize("is_fetched", [False, True])
def test_a_scripts_outputs_leave_a_host_only_on_request(tmp_path, monkeypatch, is_fetched):
    monkeypatch.setattr(agent, "HOME", tmp_path)
    (result := tmp_path / "home/run/w0/out/.result").parent.mkdir(parents=True)
    result.touch()
    (tmp_path / "train.py").touch()
    settings = degan.settings.load(None, ["run.steps=1"], code=f"{tmp_path}/train.py:script")
    (tmp_path / "home/experiment.yaml").write_text(degan.settings.dump(settings))
    assert bool(export.choose(tmp_path / "home/run", export.site_of(tmp_path / "home/run", is_fetched))) == is_fetched

    with open(os.devnull, "wb") as file:
        kept = agent._pack(str(tmp_path / "home/run"), file.fileno(), real_images=is_fetched)["kept"]
    agent.end(str(tmp_path / "home"), is_done=True, kept=kept)
    assert result.exists() != is_fetched


@pytest.mark.parametrize("shows_reals", [False, True])
def test_other_local_users_can_read_no_name_and_no_image(site, tmp_path, shows_reals):
    run = shutil.copytree(site / "run", tmp_path / "run", ignore=shutil.ignore_patterns("out", "unknown.json"))
    page = write_report(run, shows_reals).read_bytes()
    assert found(page) == ({"name", "label", "pixels"} if shows_reals else set())
    readable = [path for path in run.rglob("*") if path.is_file() and path.stat().st_mode & 0o077]
    assert set().union(*(found(path.read_bytes()) for path in readable)) <= {"shared", "local"}


def test_a_start_closes_the_real_images_that_a_folder_already_has(site, tmp_path):
    (tmp_path / "w0").mkdir()
    for path in (files := [tmp_path / "reals.png", tmp_path / "w0/nearest.png"]):
        path.touch(0o644)
    restrict_files(read_run(site / "run").experiment, tmp_path, 0)
    assert [path.stat().st_mode & 0o777 for path in files] == [0o600, 0o600]


def test_only_the_downloaded_weights_of_the_cache_are_open(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path))
    for name in ("features", "weights"):
        (tmp_path / name).mkdir()
        (tmp_path / name).chmod(0o755)
    assert [cache_folder(name).stat().st_mode & 0o777 for name in ("features", "weights")] == [0o700, 0o755]
