"""`degan generate` with labels, as a dataset, and with the checks: on generators that memorise, and that do not."""

import csv
import json
import re
import shutil
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import yaml
from PIL import Image
from scipy.stats import binomtest
from torch.nn import functional as F
from torchvision.datasets import ImageFolder

import degan
from degan.cli import export, generate
from degan.data.base import Batch
from degan.data.sharding import split
from degan.datasets import load
from degan.features.cellular.mixture_files import Mixture
from degan.metrics import utility
from degan.metrics.copies import CopyCheck
from degan.settings.schema.data import Data
from degan.storage.artifacts.image_grids import to_uint8
from degan.trained.saved import Saved
from degan.trained.synthetic import membership
from degan.trained.synthetic.drawing import StoredGenerator
from degan.trained.synthetic.reals import RealImages
from tests.support.blocks import tiny_blocks
from tests.support.workers import Worker

RELEASED = Path(__file__).parents[3] / "golden" / "released" / "format_2"
NAMES, FOLDERS = ["=A1|x", "cat", "test"], ["class__A1_x", "cat", "testclass"]
SIDE = 16


def population(labels: torch.Tensor, noise: torch.Tensor) -> torch.Tensor:
    """Smooth grey images from noise (n, 64); the class is the brightness."""
    texture = F.interpolate(noise.view(-1, 1, 8, 8), SIDE, mode="bilinear")
    return (0.25 * texture + 0.4 * (labels.view(-1, 1, 1, 1) - 1)).clamp(-1, 1)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """The folder of worker 0 of two, trained on 30 + 15 images of each of `NAMES`."""
    folder, random = tmp_path_factory.mktemp("synthetic"), torch.Generator().manual_seed(99)
    for part, count in ("train", 30), ("test", 15):
        (folder / "data" / part).mkdir(parents=True)
        labels = torch.arange(3 * count) % 3
        for number, image in enumerate(to_uint8(population(labels, torch.randn(len(labels), 64, generator=random)))):
            Image.fromarray(image[..., 0]).save(folder / "data" / part / f"{number}.png")
        rows = [f"{number}.png,{NAMES[label]}\n" for number, label in enumerate(labels)]
        (folder / "data" / part / "labels.csv").write_text("file_name,label\n" + "".join(rows))

    settings = {
        "name": "secret-name",
        "peers": 2,
        "conditional": True,
        "mode": {"name": "local"},
        "data": {"name": "folder", "root": str(folder / "data"), "batch_size": 8},
        "model": {"name": "mlp", "latent": 64, "hidden": 8, "image_size": SIDE},
        "run": {"steps": 1, "evaluate_every": 0},
    }
    (folder / "e.yaml").write_text(json.dumps(settings))
    worker = Worker([0, "--config", folder / "e.yaml", "--out", folder / "run"], folder / "log")
    assert worker.end() == 0, worker.text
    return folder / "run"


@pytest.fixture(autouse=True)
def short_utility(monkeypatch):
    monkeypatch.setattr(utility, "STEPS", 5)


@pytest.fixture
def call(capsys):
    """Runs the command, expects an exit code, and returns standard output and standard error."""

    def with_words(*words, code: int = 0) -> tuple[str, str]:
        ended, (out, err) = generate.main([str(word) for word in words]), capsys.readouterr()
        assert ended == code and (not code or (not out and err.count("\n") == 1)), err
        return out, err

    return with_words


@pytest.fixture
def memorise(run, monkeypatch):
    """Makes the generator draw from the population, but copy worker 0's images with a chance for each class."""
    settings = Saved.load(run, 0).settings
    source = load(settings.data, SIDE, "train")
    shard = source.batch(split(settings.data.split, source.labels, 2, settings.seed)[0])

    def with_chances(*chances: float) -> None:
        def copying(self, latents, labels):
            samples, dice = population(labels, latents), torch.special.ndtr(latents)
            for place, label in enumerate(labels):
                if dice[place, 0] <= chances[label]:
                    own = shard.samples[shard.labels == label]
                    samples[place] = own[int(dice[place, 1] * (len(own) - 1e-3))].flip(2).roll(1, dims=1)
            return samples

        monkeypatch.setattr(Saved, "generate", copying)

    return with_chances


def edited(run: Path, folder: Path, **changes: dict) -> Path:
    """A copy of a run with other values in blocks of its settings."""
    copy = shutil.copytree(run, folder / "copy")
    settings = yaml.safe_load((copy / "experiment.yaml").read_text())
    for block, values in changes.items():
        settings[block] |= values
    (copy / "experiment.yaml").write_text(json.dumps(settings))
    return copy


def rows_of(folder: Path) -> list[dict[str, str]]:
    with open(folder / "metadata.csv", encoding="utf-8", newline="") as file:
        return list(csv.DictReader(file))


def arrays_of(file: Path) -> dict[str, np.ndarray]:
    with np.load(file) as content:
        return dict(content)


def by_degan(folder: Path) -> dict[str, str]:
    parts = [load(Data("folder", str(folder)), SIDE, part) for part in ("train", "test")]
    return {image.file.path: part.classes[image.label] for part in parts for image in part.records}


# --- labels -------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_array_and_flat_folder_have_the_labels_of_the_released_samples(run, call, tmp_path):
    call(run, "--count", 260, "--seed", 3, "--out", tmp_path / "x.npz")
    call(run, "--count", 260, "--seed", 3, "--out", tmp_path / "x")
    arrays, rows = arrays_of(tmp_path / "x.npz"), rows_of(tmp_path / "x")

    labels = torch.cat([torch.arange(256) % 3, torch.arange(4) % 3])
    latents = torch.randn(260, 64, generator=torch.Generator().manual_seed(3))
    expected = to_uint8(Saved.load(run, 0).network(latents, labels))
    assert np.abs(arrays["images"].astype(int) - expected).max() <= 1
    assert arrays["labels"].tolist() == labels.tolist() and arrays["class_names"].tolist() == NAMES

    assert [list(row.values()) for row in rows] == [
        [f"{number:06d}.png", FOLDERS[label], str(label)] for number, label in enumerate(labels.tolist())
    ]
    with Image.open(tmp_path / "x" / "000259.png") as image:
        assert np.array_equal(np.asarray(image), arrays["images"][259, ..., 0])
    assert by_degan(tmp_path / "x") == {row["file_name"]: row["label"] for row in rows}


@pytest.mark.slow
def test_a_list_of_removed_samples_is_replaced_and_the_users_own_stays(run, call, tmp_path):
    call(run, "--count", 1, "--out", tmp_path)
    (tmp_path / "000000.png").unlink()
    call(run, "--count", 1, "--class", "cat", "--out", tmp_path)
    assert [row["label"] for row in rows_of(tmp_path)] == ["cat"]

    (tmp_path / "000000.png").unlink()
    (tmp_path / "metadata.csv").write_text("mine")
    assert "metadata.csv" in call(run, "--count", 1, "--out", tmp_path)[1]
    assert (tmp_path / "metadata.csv").read_text() == "mine" and (tmp_path / "000000.png").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("names", "word", "label"),
    [
        *[(NAMES, word, label) for word, label in [("2", 2), ("=A1|x", 0), ("testclass", 2), ("CAT", 1), ("3", None)]],
        *[(["Cat", "cat", "dog"], word, label) for word, label in [("cat", 1), ("Cat", 0), ("CAT", None)]],
        (["1", "2", "3"], "1", 1),
        (["1", "2", "3"], "3", None),
        (["10", "20", "30"], "20", 1),
    ],
)
def test_a_class_is_an_index_or_else_a_name(run, call, tmp_path, names, word, label):
    copy = edited(run, tmp_path, data={"root": "elsewhere"})
    (copy / "w0" / "data.json").write_text(json.dumps({"classes": names}))
    _, err = call(copy, "--count", 2, f"--class={word}", "--out", tmp_path / "x.npz", code=2 * (label is None))
    assert ("--class" in err) == (label is None or word == "1")
    assert label is None or arrays_of(tmp_path / "x.npz")["labels"].tolist() == [label, label]


@pytest.mark.slow
def test_a_class_that_no_site_holds_is_not_drawn(run, call, tmp_path, monkeypatch):
    monkeypatch.setattr(Saved, "drawn_classes", [0, 2])
    assert "no samples of cat" in call(run, "--count", 4, "--out", tmp_path / "x.npz")[1]
    assert arrays_of(tmp_path / "x.npz")["labels"].tolist() == [0, 2, 0, 2]
    assert "--class cat" in call(run, "--class", "cat", "--out", tmp_path / "y.npz", code=2)[1]


@tiny_blocks("degan.features.cellular", 7)
def test_a_stored_mixture_has_labels(call, tmp_path):
    cells = RELEASED / "conditional_cells"
    call(cells, "--mixture", "--count", 50, "--out", tmp_path / "x.npz")
    arrays, mixture = arrays_of(tmp_path / "x.npz"), Mixture.load(cells)
    passes = list(mixture.passes(50, torch.Generator().manual_seed(0)))
    assert len(torch.cat([latents for _, latents in passes]).unique(dim=0)) == len(arrays["images"]) == 50
    assert arrays["labels"].tolist() == [place % 10 for _, latents in passes for place in range(len(latents))]
    assert np.array_equal(arrays["images"], to_uint8(torch.cat([network(latents) for network, latents in passes])))


@pytest.mark.slow
def test_replaced_copies_have_their_own_latents(run, call, memorise, tmp_path):
    memorise(0.5, 0.5, 0.5)
    call(run, "--count", 30, "--keep-copies", "--out", tmp_path / "plain.npz")
    call(run, "--count", 30, "--drop-copies", "--out", tmp_path / "kept.npz")
    call(run, "--latents", tmp_path / "kept.npz", "--out", tmp_path / "again.npz")
    plain, kept, again = (arrays_of(tmp_path / f"{name}.npz")["images"] for name in ("plain", "kept", "again"))
    assert np.array_equal(kept, again) and not np.array_equal(kept, plain)


# --- the dataset --------------------------------------------------------------------------------------


@pytest.mark.slow
def test_all_readers_agree_on_a_dataset_and_its_card_has_nothing_of_the_machine(
    run, call, memorise, tmp_path, monkeypatch
):
    memorise(0, 0, 0)
    monkeypatch.setattr(utility, "STEPS", 60)
    out, _ = call(run, "--dataset", "--count", 300, "--out", tmp_path)
    labels = {row["file_name"]: row["label"] for row in rows_of(tmp_path)}
    assert sorted(labels.values()) == sorted(FOLDERS * 100)
    folder = ImageFolder(tmp_path)
    assert {str(Path(path).relative_to(tmp_path)): folder.classes[label] for path, label in folder.samples} == labels
    assert by_degan(tmp_path) == labels
    for name, label in labels.items():
        with Image.open(tmp_path / name) as image:
            assert round((np.mean(image) / 127.5 - 1) / 0.4) + 1 == FOLDERS.index(label)

    card = (tmp_path / "README.md").read_text(encoding="utf-8")
    assert yaml.safe_load(card.split("---\n")[1])["configs"][0]["data_files"] == [{"split": "train", "path": "*/*.png"}]
    assert "None of this is a privacy guarantee" in card and "`=A1\\|x`" in card
    assert not any(private in card for private in (run.parent.name, "secret-name", "://"))
    assert float(re.search(r"gets ([\d.]+)% of 45 real", out)[1]) > 90
    share, low, high = map(float, re.search(r"gets ([\d.]+)% .*?interval ([\d.]+)% to ([\d.]+)%", out).groups())
    wilson = binomtest(round(share * 0.45), 45).proportion_ci(method="wilson")
    assert (low, high) == pytest.approx((100 * wilson.low, 100 * wilson.high), abs=0.06)
    assert int(re.search(r"(\d+) of 300 samples", card)[1]) <= 6
    assert "finds no sign" in card


@pytest.mark.costly
def test_both_checks_fire_on_a_generator_that_memorises_and_its_dataset_has_no_copy(run, call, memorise, tmp_path):
    memorise(0.8, 0.8, 0.8)
    _, err = call(run, "--dataset", "--count", 30, "--out", tmp_path)
    card = (tmp_path / "README.md").read_text(encoding="utf-8")
    assert "and were dropped" in card and "memorised" in err
    assert "AUROC 1.00" in card and "reveal which images" in card

    training = to_uint8(load(Saved.load(run, 0).settings.data, SIDE, "train").take(range(90)).flip(3).roll(1, dims=2))
    written = np.stack([np.asarray(Image.open(file)) for file in tmp_path.glob("*/*.png")])
    assert len(written) == 30 and not (written[:, None] == training[..., 0]).all(axis=(2, 3)).any()


@pytest.mark.slow
def test_copies_are_replaced_within_their_class_and_the_rest_stays(run, call, memorise, tmp_path):
    memorise(0.3, 0.3, 0.3)
    call(run, "--count", 60, "--keep-copies", "--out", tmp_path / "all.npz")
    out, _ = call(run, "--count", 60, "--drop-copies", "--out", tmp_path / "new.npz")
    before, after = arrays_of(tmp_path / "all.npz"), arrays_of(tmp_path / "new.npz")

    latents = torch.randn(60, 64, generator=torch.Generator().manual_seed(0))
    was_copy = torch.special.ndtr(latents[:, 0]).numpy() <= 0.3
    assert np.array_equal((before["images"] != after["images"]).any(axis=(1, 2, 3)), was_copy)
    assert np.array_equal(before["labels"], after["labels"])
    dropped, drawn = map(int, re.search(r"(\d+) of (\d+) samples", out).groups())
    assert drawn - dropped == 60 and dropped > was_copy.sum()

    training = to_uint8(load(Saved.load(run, 0).settings.data, SIDE, "train").take(range(90)).flip(3).roll(1, dims=2))
    copies = [(images["images"][:, None] == training).all(axis=(2, 3, 4)).sum() for images in (before, after)]
    assert copies == [was_copy.sum(), 0]


@pytest.mark.costly
def test_a_class_of_copies_gives_way_and_a_generator_of_copies_ends(run, call, memorise, tmp_path, monkeypatch):
    monkeypatch.setattr("degan.trained.synthetic.replacer.MIN_TRIES", 64)
    memorise(0, 1, 0)
    _, err = call(run, "--dataset", "--drop-copies", "--count", 12, "--out", tmp_path / "x")
    assert sorted(row["class_index"] for row in rows_of(tmp_path / "x")) == ["0"] * 6 + ["2"] * 6
    assert not (tmp_path / "x" / "cat").exists() and "of cat are near-copies" in err
    assert "memorised `cat`" in (tmp_path / "x" / "README.md").read_text(encoding="utf-8")

    memorise(1, 1, 1)
    assert "near-copies" in call(run, "--dataset", "--out", tmp_path / "y", code=2)[1]
    assert [path.name for path in tmp_path.iterdir()] == ["x"]


@pytest.mark.slow
def test_without_the_data_the_card_claims_nothing_and_no_copy_can_be_dropped(run, call, tmp_path):
    copy = edited(run, tmp_path, data={"root": str(tmp_path / "gone")})
    assert "data.root" in call(copy, "--dataset", "--count", 3, "--out", tmp_path / "x")[1]
    card = (tmp_path / "x" / "README.md").read_text(encoding="utf-8")
    assert all(f"**Not {verb}.**" in card for verb in ("measured", "checked", "tested")) and "gone" not in card

    words = copy, "--drop-copies", "--count", 3, "--out", tmp_path / "x.npz"
    assert "data.root" in call(*words, code=2)[1]
    data = shutil.copytree(run.parent / "data", tmp_path / "moved")
    call(*words, "--set", f"data.root={data}")
    shutil.copy(data / "train" / "0.png", data / "train" / "1.png")
    assert "other data" in call(*words, "--set", f"data.root={data}", code=2)[1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "images", "other_sites"),
    [
        ({}, 45, 0),
        ({"mode": {"name": "partial_exchange"}}, 90, 0),
        ({"mode": {"name": "partial_exchange"}, "data": {"split": {"kind": "own"}}}, 90, 1),
    ],
)
def test_the_images_that_trained_the_generator_are_checked(run, tmp_path, changes, images, other_sites):
    sampler = StoredGenerator.load(edited(run, tmp_path, **changes), 0)
    reals = RealImages.load(sampler, sampler.settings.data)
    assert (len(reals.training.labels), reals.other_sites) == (images, other_sites)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "named"),
    [
        (["--dataset", "--out", "x.npz"], "--dataset"),
        (["--dataset", "--out", "."], "not empty"),
        (["--set", "data.root=x", "--out", "x"], "--set"),
        (["--keep-copies", "--dataset", "--out", "x"], "--keep-copies"),
        (["--dataset", "--set", "seed=1", "--out", "x"], "--set seed"),
    ],
)
def test_options_that_do_not_fit_are_refused(run, call, tmp_path, monkeypatch, words, named):
    monkeypatch.chdir(tmp_path)
    Path("patients.csv").touch()
    assert named in call(run, *words, code=2)[1]
    assert [path.name for path in tmp_path.iterdir()] == ["patients.csv"]


# --- the checks ---------------------------------------------------------------------------------------


def noise(count: int, seed: int, shape: tuple[int, ...] = (3, 32, 32), label: int = 0) -> Batch:
    samples = torch.rand(count, *shape, generator=torch.Generator().manual_seed(seed)) * 2 - 1
    return Batch(samples, torch.full((count,), label))


def joined(*batches: Batch) -> Batch:
    return Batch(*(torch.cat(parts) for parts in zip(*batches, strict=True)))


@pytest.mark.slow
def test_a_class_that_is_drawn_well_does_not_pass_for_membership():
    def images(faint: int, strong: int, seed: int) -> Batch:
        some = noise(faint, seed, (1, 4, 4))
        return joined(some._replace(samples=0.1 * some.samples), noise(strong, seed + 1, (1, 4, 4), label=1))

    def batches(count, seed, labels):
        yield Batch(0.1 * noise(count, 9, (1, 4, 4)).samples, torch.arange(count) % 2)

    sampler = SimpleNamespace(batches=batches, drawn=(0, 1), device=torch.device("cpu"))
    result = membership.measure(sampler, RealImages(images(200, 30, 0), images(30, 200, 2), 0, True), seed=0)
    assert result.pairs == 60 and result.low < 0.5 < result.high and not result.is_detected
    assert membership.measure(sampler, RealImages(images(200, 0, 0), images(9, 200, 2), 0, True), seed=0) is None


@pytest.mark.slow
def test_a_plain_draw_has_no_training_image(run, call, memorise, tmp_path):
    memorise(0.5, 0.5, 0.5)
    training = to_uint8(load(Saved.load(run, 0).settings.data, SIDE, "train").take(range(90)).flip(3).roll(1, dims=2))

    def are_copies(arrays: dict) -> np.ndarray:
        return (arrays["images"][:, None] == training).all(axis=(2, 3, 4)).any(axis=1)

    call(run, "--count", 30, "--out", tmp_path / "random.npz")
    drawn = arrays_of(tmp_path / "random.npz")
    assert drawn["labels"].tolist() == [0, 1, 2] * 10 and not are_copies(drawn).any()

    unchecked = degan.Run(run).generate(seeds="0-19", keep_copies=True)
    is_new = ~are_copies(unchecked)
    assert 3 <= is_new.sum() <= 17
    call(run, "--seeds", "0-19", "--out", tmp_path / "chosen")
    assert [int(row["file_name"][:6]) for row in rows_of(tmp_path / "chosen")] == unchecked["seeds"][is_new].tolist()
    kept = degan.Run(run).generate(latents=unchecked)
    assert all(np.array_equal(kept[name], unchecked[name][is_new]) for name in ("images", "latents", "labels"))

    copy, new = unchecked["seeds"][~is_new][0], unchecked["seeds"][is_new][0]
    for words in (["--seeds", copy], ["--seeds", f"{new},{copy}", "--interpolate", 3]):
        assert "--keep-copies" in call(run, *words, "--out", tmp_path / "refused.png", code=2)[1]
    assert not (tmp_path / "refused.png").exists()


def with_copy_rates(run: Path, shares_by_step: dict[int, float]) -> Path:
    lines = [
        json.dumps({"step": step, "worker": 0, "metric": name, "value": value}) + "\n"
        for step, share in shares_by_step.items()
        for name, value in {"copies256_training": share, "copies256_training_floor": 0.01}.items()
    ]
    (run / "metrics.jsonl").write_text("".join(lines))
    return run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shares", "is_found"), [({}, False), ({0: 0.5, 1: 0.01, 2: 0.5}, False), ({0: 0.5}, True), ({2: 0.5, 3: 0}, True)]
)
def test_a_single_flagged_sample_stays_unless_the_run_has_found_copies(
    shares, is_found, run, memorise, tmp_path, monkeypatch
):
    """The model is that of step 1."""
    memorise(0, 0, 0)
    copy = degan.Run(with_copy_rates(edited(run, tmp_path), shares))
    flagged = copy.generate(seeds=[7], keep_copies=True)["images"]

    def match(self, samples):
        is_flagged = torch.from_numpy((to_uint8(samples) == flagged).all(axis=(1, 2, 3)))
        return torch.where(is_flagged, 0.35, 1.0), torch.arange(len(samples))

    monkeypatch.setattr(CopyCheck, "match", match)
    assert set(range(60)) - set(copy.generate(seeds="0-59")["seeds"]) == ({7} if is_found else set())


@pytest.mark.slow
@pytest.mark.parametrize("lacking", ["data", "other sites", "export"])
def test_copies_that_cannot_be_checked_are_refused(lacking, run, call, tmp_path, capsys):
    changes = {
        "data": {"data": {"root": str(tmp_path / "gone")}},
        "other sites": {"mode": {"name": "partial_exchange"}, "data": {"split": {"kind": "own"}}},
    }
    model = with_copy_rates(edited(run, tmp_path, **changes.get(lacking, {})), {1: 0.5})
    if lacking == "export":
        assert export.main([str(model), "--out", str(tmp_path / "model.safetensors")]) == 0
        model = tmp_path / "model.safetensors"
        capsys.readouterr()
    else:
        assert "--keep-copies" in call(model, "--dataset", "--count", 3, "--out", tmp_path / "x", code=2)[1]
    assert "--keep-copies" in call(model, "--count", 3, "--out", tmp_path / "x", code=2)[1]
    assert not (tmp_path / "x").exists()
    call(model, "--count", 3, "--keep-copies", "--out", tmp_path / "x")


@pytest.mark.slow
@pytest.mark.parametrize(("near", "exact", "is_finding"), [(1, 0, False), (4, 0, False), (60, 0, True), (0, 1, True)])
def test_near_copies_are_a_finding_beyond_the_false_alarms(near, exact, is_finding, run, call, tmp_path, monkeypatch):
    """The held-out images score from 0.7 to 1, and the samples 0.9 unless they are flagged."""
    given = [torch.linspace(0.7, 1, 45), torch.tensor([0.5] * near + [0.0] * exact + [0.9] * (200 - near - exact))]

    def scores(self, images, distances):
        return (given.pop(0) if given else torch.full((len(images),), 0.9))[None]

    monkeypatch.setattr(CopyCheck, "_scores", scores)
    monkeypatch.setattr(membership, "measure", lambda *arguments: None)
    out, _ = call(run, "--dataset", "--count", 200, "--out", tmp_path / "set")
    for text in out, (tmp_path / "set" / "README.md").read_text():
        assert ("and were dropped" in text, "No sign of copying" in text) == (is_finding, not is_finding)
