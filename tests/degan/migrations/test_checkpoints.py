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
    write_manifest,
)
from degan.storage.runs import named_classes
from tests.support.leaves import SMALLEST, TEACHER

ONE_SHOT = {"model": None, "classifier": TEACHER, "mode": {"name": "one_shot", "by": {"kind": "generators"}}}


def stored(run, step=1, values=None, agreed=None, has_rates=True):
    checkpoint = Checkpoint(step, {"weight": torch.ones(1)}, {}, values or {}, agreed or {})
    folder = Checkpoints(run / "w0" / "checkpoints", keep=2).save(checkpoint)
    if not has_rates:
        manifest = json.loads((folder / MANIFEST).read_text())
        write_manifest(folder, {key: one for key, one in manifest.items() if key not in ("has_rates", "sum")})
    return folder


@pytest.mark.parametrize(("key", "blocks"), [("lr_scale", {}), ("ema_decay", ONE_SHOT)])
def test_a_checkpoint_without_rates_has_those_of_its_folder(key, blocks, tmp_path):
    def settings(value):
        return degan.settings.build(SMALLEST | blocks | {"optimiser": {} if value is None else {key: value}})

    def resume(folder, value):
        check_same_experiment(read(folder), degan.settings.agreed(settings(value)), "here")

    agreed = degan.settings.agreed(settings(None))
    without, whole = stored(tmp_path, 1, agreed=agreed, has_rates=False), stored(tmp_path, 2, agreed=agreed)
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
