"""`degan new --from RUN` changes only what follows from its options, and prints each change."""

import random
import re
from pathlib import Path

import pytest
import yaml
from safetensors.numpy import save_file

import degan.settings
from degan.planning.inputs import Dataset, Machine
from degan.planning.plan import plan
from degan.settings.dotted import with_values
from degan.settings.loading import FILE
from launch.__main__ import main
from peers.doctor.link import Link
from tests.support.plans import Speed

SOURCES = {
    "recipe": [True, True, False],
    "peers": [1, 2, 3],
    "conditional": [True, False],
    "seed": [1, 7],
    "data.split": [{"kind": "iid"}, {"kind": "own"}, {"kind": "dirichlet", "alpha": 0.3}],
    "data.fit": ["crop", "pad", "stretch"],
    "data.batch_size": [6, 32],
    "data.validation": [0.0, 0.2],
    "data.exclude": [[], ["old"]],
    "optimiser.generator_lr": [None, 0.0005],
    "regularisation.augment": [None, ["shift"]],
    "bus.lease_s": [None, 11],
    "run.keep_checkpoints": [None, 9],
    "run.steps": [None, 77],
    "mode.name": ["partial_exchange", "partial_exchange", "federated", "gossip"],
}
# Each option, with the settings that may follow from it, besides those that the recipe gives.
OPTIONS = {
    "--size 64": r"model\.(image_size|grown_from)",
    "--minutes 30": r"model\.width|data\.batch_size|recipe_(minutes|steps)|run\.(steps|minutes|\w+_every|evaluate_\w+)",
    "--workers 4": r"peers",
    "--hosts a,b --no-measure": r"peers|connect_timeout_s|security\.secret",
    "--device cpu": r"device|data\.batch_size",
    "--mode gossip": r"mode\.\w+|recipe_exchange",
    "--root OTHER": r"data\.(root|classes|channels|exclude|aspect)|conditional|recipe_exchange|regularisation\.augment",
    "--set data.flip=true": r"data\.flip",
    "--set data.fit=crop": r"data\.(fit|aspect)",
    "--set data.train_on_all=true": r"data\.(train_on_all|validation)",
    "--set data.label_column=none": r"data\.(label_column|classes)|conditional",
}
# The metric `utility` needs classes and held-out images.
NEED_CLASSES = ("--root OTHER", "--set data.train_on_all=true", "--set data.label_column=none")


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    def survey(options, has_data, links, speeds):
        has_classes = options.data.get("label_column") != "none" and "plain" not in options.data["root"]
        classes = ("a", "b") if has_classes else ("images",)
        declared = {"channels": 3} | ({"classes": list(classes)} if has_classes else {})
        found = Dataset(classes, (300,) * len(classes), 60, 60, 64, declared=declared)
        return plan(options, found if has_data else None, Machine(2, Speed(), tuple(links)))

    for name in ("new", "images", "plain", "classes"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "new")
    monkeypatch.setattr("launch.new._survey", survey)


def stored_run(folder, values, kind="photos"):
    blocks = {"name": "first", "data": {"name": "folder", "root": str(folder.parent / "images")}}
    blocks["model"] = {"name": "projected" if kind == "photos" else "dcgan", "image_size": 32}
    if values.pop("recipe", True):
        blocks |= {"recipe": kind, "recipe_minutes": 5, "recipe_steps": 900}
    if values.get("conditional"):
        values |= {"data.classes": ["a", "b"], "run.metrics": ["utility"]}
    if values.get("data.fit") == "stretch":
        values["data.aspect"] = 1.5
    settings = degan.settings.build(with_values(blocks, {key: one for key, one in values.items() if one is not None}))
    checkpoint = folder / "w0/checkpoints/000001"
    checkpoint.mkdir(parents=True)
    (folder / FILE).write_text(degan.settings.dump(settings))
    save_file({}, checkpoint / "model.safetensors")
    (checkpoint / "manifest.json").write_text('{"values": {"sample_shape": [3, 32, 32]}}')
    return degan.settings.load(folder, is_start=False)


def values_of(settings):
    blocks = yaml.safe_load(degan.settings.dump(settings))
    inner = {f"{name}.{key}": one[key] for name, one in blocks.items() if isinstance(one, dict) for key in one}
    return inner | {name: one for name, one in blocks.items() if not isinstance(one, dict) and name != "fitted"}


def changes(earlier):
    old, new = values_of(earlier), values_of(degan.settings.load(FILE))
    return {key for key in old | new if old.get(key, ...) != new.get(key, ...)}


@pytest.mark.parametrize("seed", range(40))
def test_every_change_is_printed_and_follows_from_an_option(tmp_path, capsys, seed):
    draw = random.Random(seed)
    values = {key: draw.choice(choices) for key, choices in SOURCES.items()}
    values["peers"] += 2 * (values["mode.name"] != "partial_exchange" or seed % 2)
    earlier = stored_run(tmp_path / "first", values, draw.choice(["photos", "drawings"]))
    options = draw.sample(sorted(OPTIONS), seed % 5)
    if "--workers 4" in options:
        options = [one for one in options if not one.startswith("--hosts")]
    if "--mode gossip" in options and earlier.workers == 1:
        options.remove("--mode gossip")
    words = " ".join(options).replace("OTHER", str(tmp_path / draw.choice(["plain", "classes"]))).split()
    assert main(["new", "second", "--from", str(tmp_path / "first"), *words]) == 0, capsys.readouterr().err

    changed = changes(earlier)
    assert changed == set(re.findall(r"^  (\S+): .* -> ", capsys.readouterr().out, re.MULTILINE))
    patterns = ["name|init_from", *(OPTIONS[one] for one in options)]
    if not set(options).isdisjoint(NEED_CLASSES):
        patterns.append(r"run\.metrics")
    by_recipe = set(earlier.fitted or ()) if options else set()
    assert not {key for key in changed - by_recipe if not re.fullmatch("|".join(patterns), key)}


def test_a_value_of_an_earlier_recipe_stays(tmp_path, monkeypatch):
    with monkeypatch.context() as earlier_release:
        earlier_release.setitem(degan.settings.recipes.NETWORKS["photos"], "regularisation.reconstruction", 3)
        earlier = stored_run(tmp_path / "first", {})
    assert main(["new", "first", "--from", str(tmp_path / "first")]) == 0 and changes(earlier) == {"init_from"}


def test_the_addresses_of_a_launchers_nodes_are_no_change(tmp_path, capsys):
    stored_run(tmp_path / "first", {"peers": ["redis://127.0.0.1:7001/0", "redis://127.0.0.1:7002/0"]})
    assert main(["new", "--from", str(tmp_path / "first")]) == 0
    assert degan.settings.load(FILE).peers == 2 and "  peers: " not in capsys.readouterr().out


def test_other_hosts_get_an_exchange_for_their_links_in_the_same_time(tmp_path, monkeypatch):
    monkeypatch.setattr("launch.new._measure_links", lambda workers, log: [Link(0.5, 1e5)])
    monkeypatch.setattr("launch.new._measure_speeds", lambda workers, device, log: [])
    stored_run(tmp_path / "first", {"peers": 2, "recipe_exchange": "update_parts"})
    assert main(["new", "--from", str(tmp_path / "first"), "--hosts", "a,b"]) == 0
    found = degan.settings.load(FILE)
    assert found.mode.local_time_s and found.recipe_minutes == 5 and found.splits_one_dataset


def test_a_run_whose_images_are_on_its_hosts_grows_without_them(tmp_path):
    stored_run(tmp_path / "first", {"peers": 2, "data.root": "/on/the/hosts", "conditional": True})
    assert main(["new", "--from", str(tmp_path / "first"), "--size", "64", "--minutes", "10"]) == 0
    found = degan.settings.load(FILE)
    assert (found.image_size, found.run.minutes, found.recipe_steps, found.conditional) == (64, 10, 1800, True)


@pytest.mark.parametrize(("size", "strength"), [(64, 2), (128, 0)])
def test_a_run_keeps_the_frechet_loss_unless_it_outgrows_it(tmp_path, size, strength):
    stored_run(tmp_path / "first", {"recipe_frechet": True})
    assert main(["new", "--from", str(tmp_path / "first"), "--size", str(size)]) == 0
    assert degan.settings.load(FILE).regularisation.frechet == strength


@pytest.mark.parametrize("has_launcher", [False, True])
def test_only_the_nodes_of_workers_that_were_started_by_hand_stay(tmp_path, has_launcher):
    urls, secret = ["redis://a:6380", "redis://b:6380"], tmp_path / "first.secret"
    secret.write_text("s" * 32)
    stored_run(tmp_path / "first", {"peers": urls, "security.secret": str(secret)})
    if has_launcher:
        (tmp_path / "first/hosts.json").write_text("{}")
    assert main(["new", "--from", str(tmp_path / "first")]) == 0
    assert degan.settings.load(FILE).peers == (2 if has_launcher else urls)
    assert Path("experiment.secret").exists() != has_launcher
