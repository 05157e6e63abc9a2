"""`degan new` on a folder of images: the recipe that fits, from the file to the page."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from PIL import Image

import degan.settings
from benchmarks.recipes.shapes import draw
from degan.data.base import ImageSource
from degan.data.folder import check
from degan.datasets import dataset, load, prepare
from degan.errors import DataError, UsageError
from degan.models import pretrained
from degan.planning.appearance import are_drawings
from degan.planning.data_survey import inspect_data
from degan.planning.inputs import Options
from degan.planning.machine_survey import inspect_machine
from degan.planning.stopwatch import median_time_s
from degan.planning.survey import survey
from degan.settings.schema.data import Data
from degan.storage.runs.lines import read_lines
from launch.__main__ import main
from launch.new_text import experiment_text
from tests.support.devices import on_device
from tests.support.pictures import make, save_dicom
from tests.support.plans import Speed
from tests.support.pretrained import need


def surveyed(data, **options):
    return survey(Options(name="a", data={"name": "folder"} | data, **options), True)


@pytest.fixture
def shapes(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    draw(tmp_path / "my shapes", 75)
    return ["new", "mine", "--data", "folder", "--root", "my shapes"]


@pytest.mark.slow
def test_drawings_are_told_from_photos_and_get_a_recipe_of_their_own(shapes):
    folder = Data(name="folder", root="my shapes")
    assert are_drawings(load(folder, 32, "train"))
    grain = np.random.default_rng(1).integers(100, 110, (5, 3, 32, 32), dtype=np.uint8)
    assert not are_drawings(ImageSource(grain, np.zeros(5, np.int64), ["all"]))
    assert inspect_data(Options(name="a", data={"name": "folder", "root": "my shapes"}))[0].kind == "drawings"


@pytest.mark.parametrize(("radius", "noise"), [(10, 30), (7, 30), (10, 5)])
def test_scans_on_a_black_ground_are_no_drawings(radius, noise):
    y, x = np.mgrid[-16:16, -16:16]
    scans = (x**2 + y**2 < radius**2) * np.random.default_rng(0).normal(120, noise, (9, 1, 32, 32))
    assert not are_drawings(ImageSource(scans.clip(0, 255).astype(np.uint8), np.zeros(9, np.int64), ["all"]))


@pytest.fixture
def two_classes(tmp_path, monkeypatch):
    """The data settings of a small folder; the networks are not timed, and all weights count as fetched."""
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(pretrained, "fetch", lambda name: None)
    monkeypatch.setattr("degan.planning.survey.check_fit", lambda *words: None)
    monkeypatch.setattr("degan.planning.survey.Stopwatch", lambda *words: Speed())
    return {"root": str(make(tmp_path / "two", *(f"{'ab'[n % 2]}/{n}.png" for n in range(40)), size=32))}


def scans_as_rgb(root, suffix, marked=None):
    """Grey images with chroma noise, of which one may have a small red mark; returns their data settings."""
    rng = np.random.default_rng(0)
    images = (rng.integers(0, 200, (90, 128, 128, 1)) + rng.integers(0, 5, (90, 128, 128, 3))).astype(np.uint8)
    if marked is not None:
        images[marked, 60:64, 60:64] = 255, 0, 0
    if suffix == "npz":
        np.savez(root.with_suffix(".npz"), images=images, labels=np.arange(90) % 2)
        return {"root": str(root.with_suffix(".npz"))}
    for number, image in enumerate(images):
        folder = root / ("train" if number < 80 else "test") / "ab"[number % 2]
        folder.mkdir(parents=True, exist_ok=True)
        Image.fromarray(image).save(folder / f"{number}.{suffix}")
    return {"root": str(root)}


@pytest.mark.slow
@pytest.mark.parametrize(("most", "odd", "size"), [(130, 8, 128), (64, 600, 64)])
def test_the_typical_image_decides_and_the_plan_shows_what_was_read(two_classes, tmp_path, most, odd, size):
    root = make(tmp_path / "mixed", *(f"train/{'aab'[n % 3]}/{n}.png" for n in range(29)), "test/a/x.png", size=most)
    make(root, "train/b/odd.png", size=odd)
    (root / "train/b/notes.pdf").write_text("no image")
    result = surveyed({"root": str(root), "validation": 0}, kind="photos", minutes=600)
    said = "\n".join(result.lines)
    assert result.blocks["model"]["image_size"] == size and "optimiser." not in said
    assert all(fact in said for fact in ("a 20 + 1", "b 10 + 0", "notes.pdf", f"{size} x {size}", "hardware:", "time:"))


@pytest.mark.parametrize(
    ("kind", "option", "expected"),
    [
        ("cuda", None, ("cuda", 4, "")),
        ("cuda", "cuda:1", ("cuda", 1, "")),
        ("cuda", "cpu", ("cpu", 0, "")),
        ("mps", None, ("cpu", 0, "mps")),
        ("mps", "mps", ("mps", 4, "")),
    ],
)
def test_the_machine_has_the_devices_that_the_run_will_use(monkeypatch, kind, option, expected):
    monkeypatch.setattr("degan.utils.device_backend.kind", lambda: kind)
    monkeypatch.setattr("degan.utils.device_backend.usable", lambda: 4)
    monkeypatch.setattr("degan.utils.device_backend.free_bytes", lambda device: 2**30)
    monkeypatch.setattr("degan.training.device.choice.make_current", lambda device: None)
    machine = inspect_machine(Options(name="a", data={}, device=option))
    assert bool(machine.shard_bytes) == bool(machine.gpus)
    assert (machine.device, machine.gpus, machine.unused_device) == expected


@pytest.mark.costly
@on_device
def test_a_plan_is_timed_on_the_device(device, monkeypatch):
    monkeypatch.setattr("degan.planning.survey.missing_weights", lambda *words: {pretrained.DINOV2: "offline"})
    result = surveyed({"name": "digits"}, kind="drawings", device=str(device), workers=2)
    assert degan.settings.build(result.blocks).device == str(device) and "GPU" in "".join(result.lines)


@pytest.mark.parametrize(("wall_s", "expected_s", "threads"), [(1.0, 0.3, [5]), (9.0, 0.1, [5, 1])])
def test_a_time_is_that_of_the_workers_threads_unless_other_programs_stall_them(
    monkeypatch, wall_s, expected_s, threads
):
    chosen = []
    cpu_s = [0, 0.5, 0, 0.3, 0, 0.2, *(3 * [0, 0.1])]
    clocks = SimpleNamespace(thread_time=iter(cpu_s).__next__, perf_counter=iter(2 * [0, wall_s]).__next__)
    monkeypatch.setattr(torch, "set_num_threads", chosen.append)
    monkeypatch.setattr("degan.planning.stopwatch.time", clocks)
    assert median_time_s(list, 5) == expected_s and chosen[::2] == threads and chosen[-1] == torch.get_num_threads()


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("suffix", ["jpg", "png", "npz"])
@pytest.mark.parametrize(("marked", "channels"), [(None, 1), (37, 3), (85, 3)])
def test_rgb_scans_train_in_grey_unless_one_has_colour(two_classes, tmp_path, suffix, marked, channels):
    given = scans_as_rgb(tmp_path / "scans", suffix, marked)
    result = surveyed(given, workers=2, mode="partial_exchange")
    assert result.blocks["data"]["channels"] == channels
    assert any("data.channels: 1" in line for line in result.lines) == (channels == 1)

    # A site is warned only if it does lose colour, and a file without the setting is read as before.
    warnings = prepare(Data(name="folder", channels=1, **given)).warnings
    assert any("data.channels: 3" in line for line in warnings) == (channels == 3)
    assert prepare(Data(name="folder", **given)).channels == 3


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(("data", "epsilon"), [({"channels": 3}, None), ({}, 1.0)])
def test_rgb_scans_stay_rgb_for_the_user_and_in_a_public_file(two_classes, tmp_path, data, epsilon):
    result = surveyed(scans_as_rgb(tmp_path / "scans", "jpg") | data, workers=2, mode="federated", epsilon=epsilon)
    assert result.blocks["data"]["channels"] == 3


@pytest.mark.costly
def test_without_the_weights_the_file_needs_none(shapes, tmp_path, monkeypatch, capsys):
    for name, value in {"HF_HUB_OFFLINE": 1, "HF_HUB_CACHE": tmp_path / "hub", "DEGAN_CACHE": tmp_path / "c"}.items():
        monkeypatch.setenv(name, str(value))
    assert main(shapes) == 0
    assert "fetch" in capsys.readouterr().err and not pretrained.required_weights(
        degan.settings.load("experiment.yaml")
    )


@pytest.mark.release
def test_from_a_folder_to_the_page(shapes, tmp_path, capsys):
    need(*pretrained.DIGESTS)
    for path in tmp_path.glob("my shapes/*/*.png"):
        # With grain they count as photos.
        Image.blend(Image.open(path), Image.effect_noise((64, 64), 60).convert("RGB"), 0.3).save(path)
    assert main([*shapes, "--minutes", "30"]) == 0 and "the run takes about" in capsys.readouterr().out
    settings = degan.settings.load("experiment.yaml")
    assert (settings.mode.algorithm, settings.model.pixel_head) == ("PartialExchange", 0)
    assert main(["local", "--set", "run.steps=4", "--set", "run.evaluate_samples=64"]) == 0
    run = tmp_path / "runs/mine"
    values = {line["metric"]: line["value"] for line in read_lines(run / "metrics.jsonl")}
    assert values["fd64_dinov2_fast"] > values["fd64_dinov2_fast_floor"] > 0
    assert 0 <= values["utility"] <= 1 and not (run / "w1/verdict.json").exists()
    assert (run / "w0/nearest.png").exists() and "DINOv2 distance" in (run / "report.html").read_text()


def test_a_slow_first_call_does_not_count(monkeypatch):
    clocks = SimpleNamespace(thread_time=iter([0, 9, 0, 2]).__next__, perf_counter=lambda: 0)
    monkeypatch.setattr("degan.planning.stopwatch.time", clocks)
    assert median_time_s(list, 1) == 2


def test_the_declaration_has_the_classes_the_channels_and_the_window_of_ct(two_classes, tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    for number in range(4):
        path = tmp_path / "ct" / ("no", "010")[number % 2] / f"{number}.dcm"
        save_dicom(path, np.full((4, 4), number, np.uint16), Modality="CT", WindowCenter=40, WindowWidth=400)
    text = experiment_text(surveyed({"root": str(tmp_path / "ct"), "validation": 0}, classify=True, workers=1).blocks)
    data = degan.settings.build(degan.settings.parse(text)).data
    assert (data.classes, data.channels, data.window) == (("010", "no"), 1, (-160, 239))


@pytest.mark.slow
def test_images_on_which_a_run_would_stop_give_no_file(shapes, tmp_path, capsys):
    assert main([*shapes[:-1], "nowhere"]) == 2 and "nowhere" in capsys.readouterr().err
    assert main([*shapes, "--set", "data.label_column=diagnosis"]) == 2
    assert "data.label_column" in capsys.readouterr().err and not (tmp_path / "experiment.yaml").exists()


@pytest.mark.slow
def test_the_recipe_passes_the_checks_of_a_run_or_is_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr("degan.planning.survey.Stopwatch", lambda *words: Speed())
    monkeypatch.setattr(
        "degan.planning.survey.missing_weights", lambda *words: dict.fromkeys(pretrained.DIGESTS, "offline")
    )
    flat = {"root": str(make(tmp_path / "flat", *(f"{n}.png" for n in range(9)), size=32))}
    assert surveyed(flat, workers=2, mode="gossip").blocks["run"]["evaluate_every"] == 0

    root = make(tmp_path / "two", *(f"{'ab'[n % 2]}/{n}.png" for n in range(16)), size=32)
    with pytest.raises(DataError, match="class z"):
        surveyed({"root": str(root), "classes": ["a", "b", "z"]}, workers=2, mode="gossip")


@pytest.mark.slow
def test_with_an_epsilon_the_counts_are_those_of_the_run(tmp_path, monkeypatch):
    monkeypatch.setattr(pretrained, "fetch", lambda name: None)
    root = make(tmp_path / "many", *(f"{name}/{number}.png" for name in "ab" for number in range(70)))
    plain = {"name": "n", "peers": 1, "classifier": {"name": "private"}, "privacy": {"epsilon": 3}}
    data = {"name": "folder", "root": str(root), "classes": ["a", "b"], "channels": 3, "size": 32}
    held_out = len(
        dataset(degan.settings.build(plain | {"data": data, "mode": {"name": "federated"}}).data).read("test")
    )
    line, *_ = surveyed({"root": str(root)}, workers=1, mode="federated", classify=True, epsilon=3).lines
    assert held_out != 14 and f" {held_out} test" in line

    declared = {"root": str(root), "classes": ["a", "b", "x", "y", "z"]}
    empty, noisy = surveyed(declared, workers=8, mode="federated", classify=True, epsilon=0.1).warnings
    assert "x, y" in empty and 55 < int(noisy.split(" patients")[0].split()[-1]) < 70

    few = make(tmp_path / "few", "a/1.png", "a/2.png", "b/1.png", "b/2.png")
    with pytest.raises(DataError, match="data.root.*epsilon"):
        surveyed({"root": str(few)}, workers=1, mode="federated", classify=True, epsilon=3)


def test_images_of_one_class_get_no_classifier(two_classes, tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    root = make(tmp_path / "flat", *(f"{n}.png" for n in range(9)), size=32)
    with pytest.raises(UsageError, match="--classify"):
        surveyed({"root": str(root)}, workers=1, mode="federated", classify=True)


def test_a_long_scan_shows_its_progress_and_is_not_charged_to_the_run(tmp_path, monkeypatch, capsys):
    clock = SimpleNamespace(now_s=0.0)
    scan_file = check._scan_file

    def slow_scan(*arguments):
        clock.now_s += 5
        return scan_file(*arguments)

    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(check, "_scan_file", slow_scan)
    monkeypatch.setattr(check, "MIN_CACHE_AGE_NS", 0)
    fake_time = SimpleNamespace(process_time=lambda: clock.now_s, monotonic=lambda: clock.now_s)
    monkeypatch.setattr("degan.planning.data_survey.time", fake_time)
    monkeypatch.setattr("degan.planning.data_survey.FIRST_PROGRESS_S", 0)
    root = make(tmp_path / "set", *(f"{number}.png" for number in range(20)))
    found, _ = inspect_data(Options(name="a", data={"name": "folder", "root": str(root)}))
    assert clock.now_s >= 100 and found.listing_s == 0
    assert "data: checking 20 images, " in capsys.readouterr().out
