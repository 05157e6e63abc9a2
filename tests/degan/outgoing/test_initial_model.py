"""The files that take an initial model to another machine."""

import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import pytest
import yaml
from safetensors.numpy import load_file, save_file

import degan.settings
from degan.assemble_outgoing import outgoing_of
from degan.core.runtime import initial_model as transfer
from degan.outgoing.initial_model import InitialModel, pack
from degan.storage.runs import named_classes
from degan.storage.runs.initial_weights import locate
from launch.__main__ import main
from peers.errors import MessageError


def settings_of(split="iid", **more):
    data = {"name": "folder", "root": "images", "split": {"kind": split}}
    blocks = {"name": "run", "peers": 2, "data": data, "model": {"name": "mlp"}, "keep_local": ["discriminator"]}
    return degan.settings.build(blocks | more)


def earlier_run(folder, split):
    """Worker 1 has the newest checkpoint. Each tensor holds its worker's number."""
    for worker, step in (0, 4), (1, 6):
        checkpoint = folder / f"w{worker}/checkpoints/{step:06d}"
        checkpoint.mkdir(parents=True)
        tensors = {f"{name}.weight": np.full(2, worker, np.float32) for name in ("generator", "discriminator")}
        save_file(tensors, checkpoint / "model.safetensors")
        (checkpoint / "manifest.json").write_text('{"values": {"class_names": ["a"], "data_summary": "private"}}')
        for name in (checkpoint / "optimiser.safetensors", f"w{worker}/samples.json", f"w{worker}/reals.png"):
            (folder / name).write_text("private")
    (folder / "experiment.yaml").write_text(degan.settings.dump(settings_of(split)))
    return str(folder)


@pytest.mark.parametrize(("before", "after"), [("iid", "iid"), ("iid", "own"), ("own", "iid"), ("own", "own")])
def test_a_receiver_finds_the_same_weights_and_nothing_of_a_site(tmp_path, before, after):
    model = pack(settings_of(after, init_from=earlier_run(tmp_path / "first", before)), workers=[0])
    model.write(tmp_path / "there")
    path = model.path_in(tmp_path / "there")
    shared, own = load_file(locate(path)), load_file(locate(path, 0))
    assert (shared["generator.weight"][0], own["generator.weight"][0]) == (1, 0)
    assert ("discriminator.weight" in shared | own) == (before == "iid")
    others = {name for name in model.files if "/checkpoints/" not in name}
    assert others == ({"w0/samples.json", "w1/samples.json"} if before == after == "iid" else set())
    assert named_classes.from_weights(locate(path)) == ("a",)
    assert before == "iid" or not any(b"private" in content for content in model.files.values())


def test_a_model_crosses_the_bus_in_chunks_and_stays_in_its_folder():
    fields = {}
    bus = SimpleNamespace(put_state=fields.update, get_state=lambda peer, incarnation, names: dict(fields))
    assert transfer.fetch(bus, 1, "a", lambda: None) is None
    model = InitialModel("m", {"m": np.random.default_rng(0).bytes(2 * transfer.CHUNK_BYTES)})
    transfer.offer(bus, model)
    assert transfer.fetch(bus, 1, "a", lambda: None) == model and len(fields) == 4
    for name in ("../m", "/m"):
        transfer.offer(bus, InitialModel("m", {name: b""}))
        with pytest.raises(MessageError):
            transfer.fetch(bus, 1, "a", lambda: None)


@pytest.mark.slow
def test_workers_that_all_lack_the_model_do_not_wait_for_their_timeout(tmp_path, redis_url):
    settings = settings_of(name="no-holder", init_from="nowhere", peers=[redis_url] * 2, connect_timeout_s=600)
    lines, deadline = [], time.monotonic() + 60

    def check():
        assert time.monotonic() < deadline

    def receive(worker):
        return transfer.receive(settings, worker, tmp_path / f"w{worker}", outgoing_of(settings), lines.append, check)

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(receive, range(2))) == [None, None]
    assert not [line for line in lines if "refused" in line]


def test_containers_get_the_model(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    earlier_run(tmp_path / "first", "iid")
    (tmp_path / "e.yaml").write_text(degan.settings.dump(settings_of(init_from="first")))
    assert main(["compose", "e.yaml", "--out", "c"]) == 0
    assert "./initial-model:/initial-model:ro" in (tmp_path / "c/compose.yaml").read_text()
    assert locate("c" + yaml.safe_load((tmp_path / "c/experiment.yaml").read_text())["init_from"])

    assert main(["kubernetes", "e.yaml", "--image", "i"]) == 2 and "--mount" in capsys.readouterr().err
    assert main(["kubernetes", "e.yaml", "--image", "i", "--mount", "runs:/runs"]) == 0
    (folder,) = tmp_path.glob("initial-model-*")
    assert locate(folder) and folder.name in capsys.readouterr().err
    assert f"init_from: /runs/{folder.name}\n" in (tmp_path / "run.yaml").read_text()
