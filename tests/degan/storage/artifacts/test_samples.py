"""Samples on disk: the latents of one draw in bounded memory, whole files or none, nothing of a person's own lost."""

import itertools
import os
import re
import shutil
import stat
import tracemalloc
from collections import namedtuple
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from PIL import Image

from degan.cli import generate
from degan.data.base import Batch
from degan.errors import UsageError
from degan.settings.schema.models import OwnModel
from degan.storage.artifacts import samples
from degan.storage.artifacts.image_grids import save_png, to_uint8
from degan.storage.artifacts.samples import SampleStream, write_array, write_folder, write_grid
from degan.trained.saved import Saved

WRITERS = {"x.png": write_grid, "x.npz": write_array, "x": write_folder}
SHAPE = (1, 8, 8)


def images(count: int, shape=SHAPE) -> torch.Tensor:
    return torch.rand(count, *shape, generator=torch.Generator().manual_seed(1)) * 2 - 1


def unlabelled(tensor: torch.Tensor) -> Batch:
    return Batch(tensor, torch.zeros(len(tensor), dtype=torch.int64))


def made(tensor: torch.Tensor, batch: int = 4, then: BaseException | None = None) -> SampleStream:
    """Samples in batches; an error comes in the place of the last batch."""

    def batches():
        *most, last = map(unlabelled, tensor.split(batch))
        yield from most
        if then is not None:
            raise then
        yield last

    return SampleStream(len(tensor), tuple(tensor.shape[1:]), batches())


def content(folder: Path) -> dict[str, bytes]:
    """All files below a folder, hidden ones included, and empty folders."""
    paths = sorted(folder.rglob("*"))
    return {str(path.relative_to(folder)): b"" if path.is_dir() else path.read_bytes() for path in paths}


# --- the latents --------------------------------------------------------------------------------------


@pytest.mark.parametrize("latent", [1, 2, 3, 16, 100])
@pytest.mark.parametrize("count", [1, 15, 16, 255, 256, 257, 260, 271, 272, 273, 512, 515, 1000])
def test_batches_are_one_draw_of_all_latents(latent, count):
    settings = SimpleNamespace(model=OwnModel(), gan=OwnModel(latent=latent), conditional=False)
    saved = Saved(settings, 0, 1, torch.nn.Identity(), (latent,), 1)
    batches = list(saved.latents(count, torch.Generator().manual_seed(5)))
    expected = torch.randn(count, latent, generator=torch.Generator().manual_seed(5))
    assert torch.equal(torch.cat(batches), expected) and max(map(len, batches)) < 256 + 16


# --- what is written ----------------------------------------------------------------------------------


def test_the_three_outputs_have_the_same_samples(tmp_path):
    tensor = images(11, (3, 8, 8))
    for name, write in WRITERS.items():
        write(tmp_path / "new" / name, made(tensor))
    expected = to_uint8(tensor)
    with np.load(tmp_path / "new" / "x.npz") as file:
        assert list(file) == ["images"] and file["images"].dtype == np.uint8
        assert np.array_equal(file["images"], expected)
    files = sorted((tmp_path / "new" / "x").iterdir())
    assert [file.name for file in files] == [f"{n:06d}.png" for n in range(11)]
    for file, array in zip(files, expected, strict=True):
        with Image.open(file) as image:
            assert np.array_equal(np.asarray(image), array)
    with Image.open(tmp_path / "new" / "x.png") as image:
        assert image.size == (4 * 57 - 1, 3 * 57 - 1)
        assert np.array_equal(np.asarray(image)[57 : 57 + 56 : 7, :56:7], expected[4])


def test_points_are_an_array_or_a_plot(tmp_path):
    points = torch.rand(9, 2) * 2 - 1
    write_array(tmp_path / "x.npz", made(points))
    with np.load(tmp_path / "x.npz") as file:
        assert np.array_equal(file["points"], points.numpy())
    write_grid(tmp_path / "x.png", made(points))
    with pytest.raises(UsageError, match="points.*FILE.npz"):
        write_folder(tmp_path / "x", made(points))
    assert not (tmp_path / "x").exists()


def test_names_sort_as_numbers(tmp_path, monkeypatch):
    roomy = shutil.disk_usage(tmp_path)._replace(free=10**12)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: roomy)
    many = SampleStream(10**7, SHAPE, iter([unlabelled(images(1))]))
    write_folder(tmp_path, many)
    assert [path.name for path in tmp_path.iterdir()] == ["0000000.png"]


@pytest.mark.parametrize("umask", [0o022, 0o027, 0o002, 0o077])
def test_files_are_readable_as_the_umask_has_it(tmp_path, umask):
    before = os.umask(umask)
    try:
        for name, write in WRITERS.items():
            write(tmp_path / name, made(images(3)))
    finally:
        os.umask(before)
    for name in ("x.png", "x.npz", "x/000002.png"):
        assert stat.S_IMODE((tmp_path / name).stat().st_mode) == 0o666 & ~umask, name


@pytest.mark.slow
def test_an_array_is_written_in_bounded_memory(tmp_path):
    batch, count = unlabelled(images(64, (1, 64, 64))), 64 * 60
    tracemalloc.start()
    write_array(tmp_path / "x.npz", SampleStream(count, (1, 64, 64), (batch for _ in range(60))))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    # All of it is 15.7 MB; the floats of a batch are 1 MB.
    assert peak < 6e6


@pytest.mark.costly
def test_a_folder_is_written_in_bounded_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(samples, "save_png", lambda path, picture: path.touch())
    batch, peaks = unlabelled(images(50, (1, 1, 1))), {2: [], 40: []}
    # The lowest of three: threads of other tests may allocate as well.
    for batches, turn in itertools.product(peaks, range(3)):
        folder = tmp_path / f"{batches}-{turn}"
        tracemalloc.start()
        write_folder(folder, SampleStream(50 * batches, (1, 1, 1), (batch for _ in range(batches))))
        peaks[batches].append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    # A hundred bytes a picture would be 190 kB.
    assert min(peaks[40]) < min(peaks[2]) + 100e3


# --- whole or nothing ---------------------------------------------------------------------------------


@pytest.mark.parametrize("error", [KeyboardInterrupt(), OSError(28, "No space left on device")])
@pytest.mark.parametrize("name", WRITERS)
@pytest.mark.parametrize("is_there", [False, True])
def test_an_output_that_ends_half_way_leaves_everything_as_it_was(tmp_path, error, name, is_there):
    if is_there:
        (tmp_path / name).mkdir() if name == "x" else (tmp_path / name).write_text("old")
        (tmp_path / "x" / "mine.txt" if name == "x" else tmp_path / "mine.txt").write_text("mine")
    before = content(tmp_path)
    with pytest.raises(type(error)):
        WRITERS[name](tmp_path / name, made(images(11), then=error))
    assert content(tmp_path) == before


def test_an_interrupt_while_pictures_are_moved_takes_all_back(tmp_path, monkeypatch):
    (tmp_path / "mine.png").write_text("mine")
    rename, calls = Path.rename, []

    def interrupted(path, target):
        calls.append(path)
        if len(calls) == 3:
            raise KeyboardInterrupt
        return rename(path, target)

    monkeypatch.setattr(Path, "rename", interrupted)
    with pytest.raises(KeyboardInterrupt):
        write_folder(tmp_path, made(images(5)))
    assert len(calls) == 3 and content(tmp_path) == {"mine.png": b"mine"}


def test_a_folder_with_samples_is_refused_and_own_files_stay(tmp_path):
    write_folder(tmp_path / "x", made(images(20)))
    (tmp_path / "x" / "notes.png").write_text("mine")
    before = content(tmp_path)
    with pytest.raises(UsageError, match=r"x .*20 .*000000.png.*--out"):
        write_folder(tmp_path / "x", made(images(5)))
    assert content(tmp_path) == before
    for path in (tmp_path / "x").glob("0*.png"):
        path.unlink()
    write_folder(tmp_path / "x", made(images(5)))
    assert sorted(path.name for path in (tmp_path / "x").iterdir()) == [
        *(f"{n:06d}.png" for n in range(5)),
        "notes.png",
    ]


@pytest.mark.parametrize("name", ["x.npz", "x"])
def test_a_disk_that_is_too_small_is_one_line_at_once(tmp_path, monkeypatch, name):
    drawn = []

    def batches():
        for _ in range(10**6):
            drawn.append(1)
            yield unlabelled(images(4))

    usage = namedtuple("usage", "total used free")
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage(10**9, 10**9 - 10**6, 10**6))
    with pytest.raises(UsageError, match=r" 0.0 GB .*--count"):
        WRITERS[name](tmp_path / name, SampleStream(4 * 10**6, SHAPE, batches()))
    assert len(drawn) == 1 and content(tmp_path) == {}
    WRITERS[name](tmp_path / name, made(images(9)))


@pytest.mark.parametrize(("shape", "most"), [(SHAPE, 165 * 166), ((3, 64, 64), 145 * 146), ((2,), 1_000_000)])
def test_a_grid_has_no_more_samples_than_a_viewer_opens(tmp_path, shape, most):
    with pytest.raises(UsageError, match=f"{most + 1} samples: .* {most};.*FILE.npz"):
        write_grid(tmp_path / "x.png", SampleStream(most + 1, shape, iter(())))
    assert content(tmp_path) == {} and samples.MAX_GRID_PIXELS == Image.MAX_IMAGE_PIXELS


@pytest.mark.parametrize("places", [1, 2, 3, 4, 5, 6, 8, 9, 11, 12, 15])
def test_the_largest_grid_has_no_more_pixels_than_a_viewer_opens(tmp_path, monkeypatch, places):
    monkeypatch.setattr(samples, "MAX_GRID_PIXELS", places * 57 * 57)
    with pytest.raises(UsageError) as caught:
        write_grid(tmp_path / "x.png", SampleStream(100, SHAPE, iter(())))
    most = int(re.search(r"at most (\d+)", str(caught.value))[1])
    sizes = []
    for count in (most, most + 1):
        monkeypatch.setattr(samples, "MAX_GRID_PIXELS", 100 * 57 * 57 if count > most else places * 57 * 57)
        write_grid(tmp_path / "x.png", made(images(count)))
        with Image.open(tmp_path / "x.png") as image:
            sizes.append((image.width + 1) * (image.height + 1) // 57**2)
    assert sizes[0] <= places < sizes[1]


# --- the path -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "out", ["x.jpg", "x.jpeg", "x.txt", "a/x.np", "x.tar.gz", "x.npz.bak", "run-0.5", "", ".", ".."]
)
def test_a_path_of_no_known_output_is_refused_before_anything_is_read(tmp_path, monkeypatch, capsys, out):
    monkeypatch.chdir(tmp_path)
    code = generate.main([str(tmp_path / "nosuch"), "--out", out])
    line = capsys.readouterr().err
    if out in (".", ".."):
        assert code == 2 and "not a run folder" in line, "these are folders"
        return
    assert code == 2 and line.count("\n") == 1
    assert line.startswith(
        f"degan generate: --out {out}: expected FILE.png for one grid, FILE.npz for one array, FILE.gif, "
    )


@pytest.mark.parametrize("out", ["x.PNG", "x.Npz", "x", "x.jpg/", "a.b/x", ".hidden"])
def test_other_paths_are_outputs(tmp_path, monkeypatch, capsys, out):
    monkeypatch.chdir(tmp_path)
    assert generate.main(["nosuch", "--out", out]) == 2
    assert "nosuch is not a run folder" in capsys.readouterr().err


@pytest.mark.parametrize("count", ["0", "-3", str(2**63)])
def test_a_count_out_of_range(capsys, count):
    assert generate.main(["nosuch", "--out", "x", f"--count={count}"]) == 2
    assert capsys.readouterr().err == f"degan generate: --count {count}: expected 1 to {2**63 - 1}\n"


@pytest.mark.parametrize("count", ["1e3", "ten", "1.5", "", "9" * 5000])
def test_a_count_that_is_no_number(capsys, count):
    with pytest.raises(SystemExit) as caught:
        generate.main(["nosuch", "--out", "x", f"--count={count}"])
    line = capsys.readouterr().err
    assert caught.value.code == 2 and line.count("\n") == 1 and "argument --count: invalid int value" in line


def test_a_picture_is_saved_under_a_hidden_name_of_its_own(tmp_path, monkeypatch):
    names = []
    monkeypatch.setattr(Image.Image, "save", lambda image, path, **more: names.append(path.name) or path.touch())
    for _ in range(2):
        save_png(tmp_path / "x.png", np.zeros((2, 2), dtype=np.uint8))
    assert len(set(names)) == 2 and all(name.startswith(".x.png.") for name in names)
