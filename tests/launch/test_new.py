"""A new experiment file: each of its lines is one that the reader accepts, and a file that is there stays."""

import json
import re
import shlex
import shutil
from pathlib import Path

import pytest
import yaml
from msgspec.structs import replace
from safetensors.numpy import save_file

import degan.settings
from degan.errors import UsageError
from degan.planning.inputs import Machine
from degan.planning.plan import plan
from degan.settings.classifier_defaults import with_betas
from degan.settings.loading import FILE
from degan.storage.runs import extension
from degan.storage.runs.folder import read_run
from launch.__main__ import main
from tests.support.plans import FAR, Speed, images, text_of

MODES = ("local", "partial_exchange", "federated", "multi_discriminator", "gossip", "cellular")
DATA = ("digits", "mnist", "fashion-mnist", "cifar10", "femnist", "folder", "gaussian-ring", "gaussian-grid")


@pytest.fixture
def here(tmp_path, monkeypatch):
    """A folder to write in, as the present one."""
    folder = tmp_path / "my run"
    folder.mkdir()
    monkeypatch.chdir(folder)
    return folder


@pytest.fixture
def timed():
    """Lets `degan new` time a step."""


@pytest.fixture(autouse=True)
def untimed(request, monkeypatch):
    """The timing starts a process; only the tests that request `timed` let it."""

    def survey(options, has_data, links, speeds):
        return plan(
            options, images(kind=None) if has_data else None, Machine(2, Speed(), tuple(links), speeds=tuple(speeds))
        )

    if "timed" not in request.fixturenames:
        monkeypatch.setattr("launch.new._survey", survey)


def variants(text: str) -> list[tuple[str, str]]:
    """(line, the text with this commented setting made active); an active line of the same key gives way."""
    lines = text.splitlines()
    found = []
    for at, line in enumerate(lines):
        if setting := re.fullmatch(r"( *)#(\w+)(: .*)", line):
            active = f"{setting[1]}{setting[2]}"
            rest = [other for other in lines[:at] + lines[at + 1 :] if not other.startswith(f"{active}:")]
            rest.insert(at if len(rest) == len(lines) - 1 else at - 1, active + setting[3])
            found.append((line, "\n".join(rest)))
    return found


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("data", DATA)
def test_the_file_is_one_for_the_reader(mode, data):
    for peers in (3, ["redis://a:1", "redis://b:2"]):
        text = text_of("one", data, "/data/mine", mode, peers)
        found = degan.settings.build(degan.settings.parse(text))
        assert (found.name, found.peers, found.data.name, found.data.root) == ("one", peers, data, "/data/mine")
        assert found.mode.__struct_config__.tag == mode and max(map(len, text.splitlines())) < 220


@pytest.mark.slow
def test_the_file_for_ratings_has_a_recommender(here, capsys):
    assert main(["new", "--data", "movielens", "--root", "/data/stars", "--mode", "gossip"]) == 0
    assert degan.settings.load(FILE).classifier == degan.settings.schema.models.MatrixFactorisation()
    assert degan.settings.load(FILE).run.personal
    (here / FILE).unlink()
    assert main(["new", "--data", "movielens", "--mode", "multi_discriminator"]) == 2
    assert "mode.name: multi_discriminator" in capsys.readouterr().err and not list(here.iterdir())


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("has_recipe", [False, True])
def test_the_file_is_short_and_each_comment_has_the_value_of_the_run(mode, has_recipe):
    recipe = "photos" if has_recipe else None
    text = text_of("one", "digits", None, mode, 3, recipe)
    as_written = replace(degan.settings.build(degan.settings.parse(text)), fitted=None)
    tried = variants(text)
    assert len(tried) >= 4 and len(text.splitlines()) <= 50
    for line, changed in tried:
        assert replace(degan.settings.build(degan.settings.parse(changed)), fitted=None) == as_written, line


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "name"), [("digits", "pretrained"), ("folder", "pretrained"), ("gaussian-ring", "mlp")]
)
def test_a_classifier_has_a_personal_model_and_lines_that_may_be_made_active(here, data, name):
    root = ["--root", "/data/mine", "--hosts", "a,b"] if data == "folder" else ["--data", data]
    assert main(["new", "--classify", *root]) == 0
    found = degan.settings.load(FILE)
    assert (found.data.name, found.classifier.__struct_config__.tag, found.model) == (data, name, None)
    assert (found.run.personal, found.data.validation, found.is_discriminant) == (True, 0.2, name == "pretrained")
    for line, changed in variants((here / FILE).read_text()):
        assert degan.settings.build(with_betas(degan.settings.parse(changed), {})) == found, line


@pytest.mark.slow
def test_every_setting_has_an_explanation():
    for mode in MODES:
        for line in text_of("one", "digits", None, mode, 3).splitlines():
            setting = re.match(r" *#?(\w+): [^#]*(# .*)?$", line)
            if setting and setting[1] not in ("name", "peers", "classifier", "regularisation", "optimiser"):
                assert setting[2] or "{" in line, line


def test_the_words_of_the_command(here, capsys):
    assert main(["new", "first", "--data", "folder", "--root", "/data/my pictures", "--hosts", "a, b:7000,::1"]) == 0
    found = degan.settings.load(here / FILE)
    assert found.peers == ["redis://a:6380", "redis://b:7000", "redis://[::1]:6380"]
    assert (found.name, found.data.root, found.data.split) == (
        "first",
        "/data/my pictures",
        degan.settings.schema.data.Own(),
    )
    said = capsys.readouterr().out
    assert "degan worker 2" in said and "degan doctor experiment.yaml" in said


@pytest.mark.parametrize(("folder", "name"), [("digits-7", "digits-7"), ("my run", "experiment"), ("é", "experiment")])
def test_the_name_is_that_of_the_folder_if_it_can_be(tmp_path, monkeypatch, folder, name):
    (tmp_path / folder).mkdir()
    monkeypatch.chdir(tmp_path / folder)
    assert main(["new"]) == 0
    assert degan.settings.load(FILE).name == name and degan.settings.load(FILE).peers == 2


@pytest.mark.slow
def test_a_file_that_is_there_stays(here, capsys):
    for path in (here / FILE,):
        path.write_text("mine")
        assert main(["new"]) == 2
        assert path.read_text() == "mine" and f"{path} exists already" in capsys.readouterr().err
        path.unlink()
        path.symlink_to(here / "nothing")
        assert main(["new"]) == 2 and not path.exists()


def test_a_file_that_appears_during_the_planning_stays(here, monkeypatch):
    def survey(options, has_data, links, speeds):
        Path(FILE).write_text("mine")
        return plan(options, None, Machine(2))

    monkeypatch.setattr("launch.new._survey", survey)
    assert main(["new"]) == 2 and Path(FILE).read_text() == "mine"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["a b"], "name"),
        (
            ["--mode", "gosip"],
            "mode.name: unknown mode 'gosip' (an algorithm of your own needs --code FILE); did you mean 'gossip'?",
        ),
        (["--data", "mnits"], "data.name"),
        (["--data", "folder"], "--data folder: give --root DIR"),
        (["--workers", "0"], "peers"),
        (["--minutes", "0"], "--minutes 0"),
        (["--minutes", "nan"], "--minutes nan"),
        (["--minutes", "5", "--data", "mnist"], "--minutes: the run cannot be timed"),
        (["--classify", "--data", "movielens"], "--classify"),
        (["--kind", "photos", "--classify"], "--kind"),
        (["--kind", "photos", "--data", "gaussian-ring"], "--kind"),
        (["--classify", "--mode", "gossip"], "mode: {name: federated, fraction: 1}"),
        (["--size", "128"], "--size"),
        (["--size", "128", "--data", "mnist"], "--size"),
        (["--size", "128", "--data", "cifar10", "--classify"], "--size"),
        (["--device", "gpu"], "device"),
        (["--hosts", "a,,b"], "--hosts: '' is not a host"),
        (["--hosts", "a b"], "--hosts: 'a b' is not a host"),
        (["--hosts", "redis://a:1"], "'redis://a:1' is not a host"),
        (["--hosts", "a:70000"], "peers"),
    ],
)
def test_words_that_do_not_fit_are_refused(here, capsys, words, said):
    assert main(["new", *words]) == 2
    error = capsys.readouterr().err
    assert said in error and error.count("\n") == 1 and not list(here.iterdir())


@pytest.mark.slow
def test_a_folder_that_cannot_be_written_is_named(here, capsys, monkeypatch):
    def refuse(*words, **more):
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr("pathlib.Path.write_text", refuse)
    assert main(["new"]) == 2
    assert f"cannot write {Path(FILE).absolute()}: Permission denied" in capsys.readouterr().err


@pytest.mark.release
def test_the_file_trains_as_it_is(timed, here, capsys):
    """As it is but for the number of steps, which would take minutes."""
    assert main(["new", "first"]) == 0 and "the run takes about" in capsys.readouterr().out
    assert main(["local", FILE, "--set", "run.steps=4", "--set", "run.evaluate_every=0"]) == 0
    assert (here / "runs" / "first" / "report.html").is_file()


def test_values_survive_yaml():
    text = text_of("1e3", "folder", "a: b # c", "local", ["redis://:p%23@h:1"])
    found = degan.settings.build(degan.settings.parse(text))
    assert (found.name, found.data.root, found.peers) == ("1e3", "a: b # c", ["redis://:p%23@h:1"])
    with pytest.raises(UsageError):
        text_of("a", "digits", None, "nothing", 1)
    assert yaml.safe_load(text)["data"]["root"] == "a: b # c"


@pytest.mark.release
def test_an_algorithm_to_begin_with(here, capsys, timed):
    assert main(["new", "--algorithm"]) == 0
    command = capsys.readouterr().out.partition("first: degan ")[2].split()
    assert main([*command, "--dry-run"]) == 0
    for tag in ("dpsgd", "momentum", "server", "gradients"):
        assert degan.settings.load("digits-gossip", [f"mode.name={tag}"], code="algorithm.py").mode.is_own
    assert main(["new", "--algorithm"]) == 2 and "exists already" in capsys.readouterr().err


@pytest.mark.slow
def test_the_settings_of_an_algorithm_of_the_library(here):
    assert main(["new", "--mode", "DPSGD"]) == 0
    assert degan.settings.load(FILE).mode.algorithm == "DPSGD"


@pytest.mark.slow
def test_a_dry_run_fails_where_the_run_would(here, capsys, timed):
    assert main(["local", "smoke", "--set", "data={name: folder, root: nowhere}", "--dry-run"]) == 2
    assert "there is no folder nowhere" in capsys.readouterr().err and not list(here.iterdir())


def test_a_root_alone_names_a_folder_of_images(here):
    assert main(["new", "--root", "/data/mine", "--hosts", "a,b"]) == 0
    assert degan.settings.load(FILE).data.name == "folder"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "refused"),
    [
        ("--workers 3", []),
        ("--algorithm", []),
        ("--hosts a,b --no-measure", []),
        ("--data digits --root .", ["--root"]),
        ("--hosts a,b --workers 3", ["--workers"]),
        ("--ssh mosh", ["--ssh"]),
        ("--no-measure", ["--no-measure"]),
        ("--hosts a,b --no-measure --python py", ["--python"]),
        ("mine --algorithm", ["NAME"]),
        ("--algorithm --mode gossip", ["--mode"]),
    ],
)
def test_an_option_without_effect_is_refused(here, capsys, words, refused):
    assert main(["new", *words.split()]) == (2 if refused else 0)
    assert re.findall(r"error: (\S+) has no effect", capsys.readouterr().err) == refused
    assert any(here.iterdir()) != bool(refused)


@pytest.mark.parametrize(
    ("words", "kind", "other"), [([], "drawings", "photos"), (["--kind", "photos"], "photos", "drawings")]
)
def test_the_plan_names_the_kind_and_how_to_change_it(here, capsys, words, kind, other):
    assert main(["new", "--data", "mnist", *words]) == 0
    settings = degan.settings.load(FILE)
    assert (settings.recipe, settings.conditional) == (kind, True) and "dinov2" in settings.run.metrics
    assert f"--kind {other}" in capsys.readouterr().out
    assert f"recipe_exchange: {'update' if kind == 'photos' else 'gradient'}_parts" in Path(FILE).read_text()


@pytest.mark.parametrize(
    ("links", "words", "slack", "said"),
    [
        ({"b to a": FAR}, [], 2, "of the time"),
        ({"b to a": FAR}, ["--no-measure"], 1, "not fitted"),
        ({}, [], 1, "denied"),
    ],
)
def test_the_measured_links_reach_the_plan(here, monkeypatch, capsys, links, words, slack, said):
    monkeypatch.setattr("launch.new.measure", lambda hosts: (links, [] if links else ["b: Permission denied"]))
    assert main(["new", "--data", "digits", "--hosts", "a,b,c,d", *words]) == 0
    assert degan.settings.load(FILE).mode.slack == slack and said in "".join(capsys.readouterr())


@pytest.mark.parametrize("is_timed", [True, False])
def test_the_measured_speeds_reach_the_plan(here, monkeypatch, capsys, is_timed):
    def speeds(hosts, device):
        if not is_timed:
            raise UsageError("c has an older degan")
        return [1, 1, 0.3]

    monkeypatch.setattr("launch.new.measure", lambda hosts: ({"b to a": FAR}, []))
    monkeypatch.setattr("launch.new.measure_speeds", speeds)
    assert main(["new", "--data", "digits", "--hosts", "a,b,c"]) == 0
    assert bool(degan.settings.load(FILE).mode.local_time_s) == is_timed
    assert ("c 0.30" if is_timed else "c has an older") in "".join(capsys.readouterr())


@pytest.mark.slow
def test_the_links_and_the_size_of_the_model_pass_through_the_timing_process(here, timed, monkeypatch):
    monkeypatch.setattr("launch.new.measure", lambda hosts: ({"b to a": FAR._replace(round_trip_s=1e-5)}, []))
    assert main(["new", "--mode", "diloco", "--hosts", "a,b,c,d,e,f,g,h"]) == 0
    assert degan.settings.load(FILE).mode.traits.all_reduces


@pytest.mark.costly
def test_a_run_that_the_clock_has_ended_is_extended_by_steps(here, capsys):
    assert main(["new", "mine", "--data", "digits", "--minutes", "10"]) == 0
    small = [
        "model={name: mlp, hidden: 8, image_size: 8}",
        "run.metrics=[]",
        "run.evaluate_every=0",
        "recipe_minutes=0.005",
    ]
    assert main(["local", *(word for one in small for word in ("--set", one))]) == 0
    steps = read_run(here / "runs/mine").planned_steps + 5
    assert main(["local", "runs/mine", "--resume", "--set", f"run.steps={steps}"]) == 0
    said = capsys.readouterr().out
    assert f"{steps}/{steps}" in said and "a worker sends 1/2 of its gradient" in said
    assert "generator_lr" not in said and "generator_lr" in (here / "runs/mine/log.txt").read_text()


def earlier_run(folder, **model):
    """The files of a trained run that `--from` reads."""
    blocks = {"name": "first", "data": {"name": "folder", "root": ".", "exclude": ["old"]}, "model": model}
    checkpoint = folder / "w0/checkpoints/000001"
    checkpoint.mkdir(parents=True)
    (folder / FILE).write_text(degan.settings.dump(degan.settings.build(blocks)))
    save_file({}, checkpoint / "model.safetensors")
    (checkpoint / "manifest.json").write_text('{"values": {"sample_shape": [3, 64, 64]}}')
    return str(folder)


@pytest.mark.parametrize(
    "model",
    [
        {"name": "projected", "image_size": 64, "width": 24, "latent": 32},
        {"name": "projected", "image_size": 128, "width": 8, "two_stages": False, "scales": 3},
        {"name": "dcgan", "image_size": 64, "width": 8},
    ],
)
def test_a_plan_from_a_run_has_its_networks(here, tmp_path, model):
    run = earlier_run(tmp_path / "first", **model)
    assert main(["new", "--from", run, "--root", str(tmp_path), "--minutes", "1"]) == 0
    found, earlier = degan.settings.load(FILE), degan.settings.load(run)
    keys = ("class_gain", "class_gain_fades_after") if model["name"] == "projected" else ()
    free = {key: getattr(earlier.model, key) for key in keys}
    assert replace(found.model, **free) == earlier.model and found.init_from == run
    assert (found.data.root, found.data.exclude, found.data.channels) == (str(tmp_path), (), 3)


def test_a_plan_from_a_run_takes_its_data_and_refuses_a_smaller_size(here, tmp_path, capsys):
    run = earlier_run(tmp_path / "first", name="projected", image_size=64)
    for words in (["--size", "32"], ["--kind", "drawings"], ["--classify"]):
        assert main(["new", "--from", run, *words]) == 2 and words[0] in capsys.readouterr().err
    assert main(["new", "--from", run]) == 0 and degan.settings.load(FILE).data.exclude == ("old",)


@pytest.mark.parametrize(
    ("model", "size", "expected"),
    [
        ({"name": "dcgan", "width": 16}, 64, {"grown_from": (32,)}),
        ({"name": "projected", "width": 24}, 64, {"grown_from": (32,), "width": 64}),
        ({"name": "projected", "width": 96}, 32, {"grown_from": (), "width": 96}),
        (
            {"name": "projected", "image_size": 64, "grown_from": [32]},
            128,
            {"grown_from": (32, 64), "two_stages": False, "scales": 4, "min_width": 16},
        ),
        ({"name": "projected", "image_size": 128, "two_stages": True}, 256, {"grown_from": (), "two_stages": True}),
    ],
)
def test_a_plan_from_a_run_grows_with_the_size_and_the_time(here, tmp_path, model, size, expected):
    run = earlier_run(tmp_path / "first", **model)
    assert main(["new", "--from", run, "--size", str(size), "--minutes", "6000"]) == 0
    found = degan.settings.load(FILE)
    assert found.image_size == size and {key: getattr(found.model, key) for key in expected} == expected
    assert not found.conditional


@pytest.mark.parametrize(
    ("words", "flips"), [([], True), (["--root", "."], True), (["--set", "data.flip=false"], False)]
)
def test_a_plan_from_a_run_keeps_its_flips(here, tmp_path, words, flips):
    run = earlier_run(tmp_path / "first", name="projected")
    Path(run, FILE).write_text(degan.settings.dump(degan.settings.load(run, ["data.flip=true"])))
    assert main(["new", "--from", run, *words]) == 0 and degan.settings.load(FILE).data.flip == flips


def test_a_plan_from_a_run_keeps_its_geometry_for_other_images(here, tmp_path):
    run = earlier_run(tmp_path / "first", name="projected")
    overrides = ["data.name=folder", "data.root=/data/first", "data.fit=pad"]
    Path(run, FILE).write_text(degan.settings.dump(degan.settings.load(run, overrides)))
    assert main(["new", "--from", run, "--root", "."]) == 0 and degan.settings.load(FILE).data.fit == "pad"


@pytest.mark.parametrize(
    ("words", "source"),
    [
        (["--best"], "checkpoints/000001"),
        (["--step", "3"], "checkpoints/000003"),
        (["--step", "2"], "snapshots/000002.safetensors"),
    ],
)
def test_a_plan_starts_from_the_chosen_model(here, tmp_path, capsys, words, source):
    run = earlier_run(tmp_path / "first", name="projected")
    assert main(["new", "--from", run, "--best"]) == 2 and "--best" in capsys.readouterr().err
    home = Path(run, "w0")
    newest = shutil.copytree(home / "checkpoints/000001", home / "checkpoints/000003")
    (newest / "manifest.json").write_text('{"values": {"choice": {"step": 3, "best": 1}}}')
    (home / "snapshots").mkdir()
    for step in (2, 3):
        save_file({}, home / f"snapshots/{step:06d}.safetensors")

    assert main(["new", "--from", run, "--step", "7"]) == 2 and "1, 2, 3" in capsys.readouterr().err
    for wrong in ([], ["--from", str(newest)]):
        assert main(["new", *wrong, *words]) == 2 and words[0] in capsys.readouterr().err
    assert main(["new", "--from", run, *words]) == 0 and degan.settings.load(FILE).init_from == str(home / source)


@pytest.mark.parametrize(("side", "minutes", "grown"), [(200, 1, None), (200, 8, (64, 16)), (32, 60, (32, 32))])
def test_a_long_extension_prints_a_command_that_grows_the_model(here, tmp_path, side, minutes, grown):
    run = Path(earlier_run(tmp_path / "first run", name="projected"))
    (run / "w0/data.json").write_text(json.dumps({"sizes": [[side, side + 9], [side + 9, side]]}))
    checkpoint = (run / "w0/checkpoints/000001").rename(run / "w0/checkpoints/000300")
    (checkpoint / "manifest.json").write_text('{"step": 300, "values": {"trained_s": 60}}')
    lines = []
    extension.extend(run, degan.settings.load(run, ["recipe=photos", "peers=1"]), minutes, lines.append)
    commands = [shlex.split(line[line.index("new --from") :]) for line in lines if "new --from" in line]
    assert len(commands) == bool(grown)
    if grown:
        assert main(commands[0]) == 0
        found = degan.settings.load(FILE)
        assert found.image_size == grown[0] and found.model.width >= grown[1] and found.init_from == str(run)


@pytest.mark.parametrize(
    ("setting", "said", "unsaid"),
    [("data.root=images", "--root", "data.KEY"), ("data.channels='3'", "data.channels", "did you mean")],
)
def test_a_hint_does_not_propose_what_it_has_refused(here, capsys, setting, said, unsaid):
    assert main(["new", "--root", ".", "--set", setting]) == 2
    error = capsys.readouterr().err
    assert said in error and unsaid not in error
