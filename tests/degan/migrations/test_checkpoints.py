"""A checkpoint gets what its release did not record when it is read, and its files stay as they are."""

import json

import pytest
import torch

import degan.settings
from degan.features.script.site import LoopState
from degan.storage.artifacts.checkpoints import (
    MANIFEST,
    MODEL,
    Checkpoint,
    Checkpoints,
    check_same_experiment,
    read,
    read_manifest,
    write_manifest,
)
from degan.storage.runs import named_classes
from degan.utils.seeds import spawn_seed
from tests.support.leaves import SMALLEST, TEACHER

ONE_SHOT = {"model": None, "classifier": TEACHER, "mode": {"name": "one_shot", "by": {"kind": "generators"}}}
CEILING = "mode.deadline.ceiling_s"


def stored(run, step=1, values=None, agreed=None, lacking=(), optimiser=None):
    checkpoint = Checkpoint(step, {"weight": torch.ones(1)}, optimiser or {}, values or {}, agreed or {})
    folder = Checkpoints(run / "w0" / "checkpoints", keep=2).save(checkpoint)
    if lacking:
        manifest = json.loads((folder / MANIFEST).read_text())
        write_manifest(folder, {key: one for key, one in manifest.items() if key not in (*lacking, "sum")})
    return folder


@pytest.mark.parametrize(("key", "blocks"), [("lr_scale", {}), ("ema_decay", ONE_SHOT)])
def test_a_checkpoint_without_rates_has_those_of_its_folder(key, blocks, tmp_path):
    def settings(value):
        return degan.settings.build(SMALLEST | blocks | {"optimiser": {} if value is None else {key: value}})

    def resume(folder, value):
        check_same_experiment(read(folder), degan.settings.agreed(settings(value)), "here")

    agreed = degan.settings.agreed(settings(None))
    without = stored(tmp_path, 1, agreed=agreed, lacking=["has_rates"])
    whole = stored(tmp_path, 2, agreed=agreed)
    text = (without / MANIFEST).read_text()

    resume(without, 0.25)
    (tmp_path / "experiment.yaml").write_text(degan.settings.dump(settings(0.5)))
    resume(without, 0.5)
    resume(whole, None)
    for folder, value in (without, 0.25), (without, None), (whole, 0.5):
        with pytest.raises(degan.UsageError, match=key):
            resume(folder, value)
    assert (without / MANIFEST).read_text() == text


@pytest.mark.parametrize(("shape", "classes", "names"), [([2], 2, ("b", "a")), ([], 2, ()), ([2], 3, ())])
def test_a_checkpoint_without_class_names_has_those_of_its_records(shape, classes, names, tmp_path):
    folder = stored(tmp_path, values={"classes": classes, "sample_shape": shape})
    (tmp_path / "w0" / "data.json").write_text('{"classes": ["b", "a"]}')
    assert tuple(read(folder).values.get("class_names", ())) == names
    assert named_classes.from_weights(folder / MODEL) == names


def test_a_script_without_the_state_of_its_loop_has_done_its_passes(tmp_path):
    assert LoopState.of_checkpoint(read(stored(tmp_path, 1, {"passes": 7})).values) == LoopState(done=7)
    assert LoopState.of_checkpoint(read(stored(tmp_path, 2, {"passes": 7, "loop": {"done": 5}})).values).done == 5


@pytest.mark.parametrize(
    ("old", "now"),
    [
        ({CEILING: 300.0}, {CEILING: None}),
        ({CEILING: 300.0, f"{CEILING} (given)": True}, {CEILING: 300.0}),
        ({CEILING: 60.0}, {CEILING: 60.0}),
        ({"mode.deadline_s": 3600.0}, {"mode.deadline_s": 3600.0}),
        (
            {"mode.deadline_s": 3600.0, "mode.quorum": 1, "mode.share_histograms": True},
            {"mode.deadline_s": None, "mode.quorum": 1, "mode.share_histograms": True},
        ),
        ({"model.lean": True}, {"retired_settings": ["lean"]}),
    ],
)
def test_the_agreed_settings_get_todays_spelling_once(old, now, tmp_path):
    folder = stored(tmp_path, 1, agreed=old, lacking=["settings_format"])
    assert read(folder).agreed == now == read(stored(tmp_path, 2, agreed=now)).agreed

    # A fork writes the manifest that it has read.
    write_manifest(folder, {key: one for key, one in read_manifest(folder).items() if key != "sum"})
    assert read(folder).agreed == now


@pytest.mark.parametrize("name", ["random.mixing", "mode.random.mixing"])
def test_the_mixing_state_of_a_gpu_seeds_a_cpu_generator(name, tmp_path):
    of_gpu = torch.arange(16, dtype=torch.uint8)
    of_cpu = torch.Generator().manual_seed(spawn_seed(3, "mixing", *range(16))).get_state()
    for step, state in enumerate([of_gpu, of_cpu]):
        tensors = {name: state, "random.device": of_gpu.clone()}
        found = read(stored(tmp_path, step, agreed={"seed": 3}, optimiser=tensors)).optimiser
        assert found[name].equal(of_cpu) and found["random.device"].equal(of_gpu)
