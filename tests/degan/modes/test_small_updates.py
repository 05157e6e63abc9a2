"""A lossy codec erases no update, however small, in any mode; and a resumed run keeps what the codec owes."""

import shutil

import numpy as np
import pytest
from safetensors.numpy import load_file

import degan.settings
from degan.assemble import build_setup
from tests.golden.runs import live
from tests.support.learner_views import tensors_of
from tests.support.tiers import release_except

STEPS = 40
ROUNDS = {"local_steps": 1, "fraction": 1.0}
GOSSIP = {"name": "gossip", "slack": 0}
# In all steps together, a weight moves by less than bfloat16 rounds it.
CLASSIFIER = {"classifier": {"name": "mlp", "hidden": 8, "image_size": 8}, "optimiser": {"lr": 2e-6}}
MODES = {
    "federated": {"name": "federated", "codec": "bfloat16", **ROUNDS},
    # A member that has missed the round in which the reference was renewed fetches it.
    "federated-cohorts": {"name": "federated", "codec": "bfloat16", "local_steps": 1, "cohort": 1},
    "diloco": {"name": "diloco", "codec": "bfloat16", **ROUNDS},
    "fedper": {"name": "fedper", "codec": "bfloat16", **ROUNDS},
    "gossip-int8": GOSSIP | {"codec": "int8", "graph": {"kind": "ring"}},
    "gossip-changing": GOSSIP | {"codec": "float16", "graph": {"kind": "one_peer_exponential"}},
    "gossip-random": GOSSIP | {"codec": "bfloat16", "share": {"kind": "random", "fraction": 0.5}},
    "gossip-topk": GOSSIP | {"codec": "bfloat16", "share": {"kind": "topk", "fraction": 0.5}},
    "gossip-wavelet": GOSSIP | {"codec": "bfloat16", "share": {"kind": "wavelet"}},
    "gossip-choco": GOSSIP | {"codec": "bfloat16", "share": {"kind": "choco", "fraction": 1.0}},
    "diloco-all_reduce": {"name": "diloco", "codec": "bfloat16", "route": "all_reduce", **ROUNDS},
    "epidemic_learning": {"name": "epidemic_learning", "codec": "bfloat16"},
    "partial_exchange": {"name": "partial_exchange", "exchange": "parameters", "slack": 0, "codec": "bfloat16"},
}


def experiment(mode):
    run = {"steps": STEPS, "evaluate_every": 0, "snapshot_every": 0, "checkpoint_every": 20, "keep_checkpoints": 2}
    data = {"name": "digits", "batch_size": 4}
    return degan.settings.build(
        {"name": "small", "peers": 4, "device": "cpu", "data": data, "mode": mode, "run": run} | CLASSIFIER
    )


def joined(tensors):
    return np.concatenate([np.asarray(tensors[name]).ravel() for name in sorted(tensors) if "classifier." in name])


def final(run, worker):
    return joined(load_file(run / f"w{worker}/checkpoints/{STEPS:06d}/model.safetensors"))


@pytest.mark.costly
@pytest.mark.parametrize("name", release_except(MODES, "fedper"))
def test_the_weights_move_as_without_the_codec_and_a_resumed_run_ends_alike(name, tmp_path):
    settings = experiment(MODES[name])
    live(settings, tmp_path / "lossy")
    live(experiment(MODES[name] | {"codec": "raw"}), tmp_path / "raw")
    initial = joined(tensors_of(build_setup(settings, 0).learner))
    ends = [final(tmp_path / "lossy", worker) for worker in range(4)]
    for worker, end in enumerate(ends):
        exact = final(tmp_path / "raw", worker)
        assert np.linalg.norm(end - exact) < 0.1 * np.linalg.norm(exact - initial)

    # The references are renewed after the checkpoint of step 20.
    for folder in (tmp_path / "lossy").glob(f"w*/checkpoints/{STEPS:06d}"):
        shutil.rmtree(folder)
    live(settings, tmp_path / "lossy", resumes=True)
    for worker, end in enumerate(ends):
        np.testing.assert_array_equal(final(tmp_path / "lossy", worker), end)
