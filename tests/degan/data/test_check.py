"""The look at every picture before the first step: what is damaged stops, and what is known is not opened again."""

import io
import os
import threading
import time

import numpy as np
import pytest
from PIL import Image

from degan.data.folder import check
from degan.datasets import load
from degan.errors import DataError
from tests.support.pictures import everything, folder_of, found_in, make, save

OLD_NS = time.time_ns() - 60 * 10**9


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    return tmp_path / "cache" / "pictures"


@pytest.fixture
def opened(monkeypatch):
    """The names of the files that were looked at."""
    names, look_at = [], check._scan_file

    def noted(path, *words):
        names.append(path.name)
        return look_at(path, *words)

    monkeypatch.setattr(check, "_scan_file", noted)
    return names


def aged(root):
    """Files that were changed a minute ago."""
    for path in root.rglob("*.*"):
        os.utime(path, ns=(OLD_NS, OLD_NS))
    return root


def noise(form: str, mode: str = "RGB") -> bytes:
    held = io.BytesIO()
    Image.effect_noise((60, 60), 99).convert(mode).save(held, form)
    return held.getvalue()


def refusal(root) -> str:
    with pytest.raises(DataError) as caught:
        found_in(root)
    assert "\n" not in str(caught.value)
    return str(caught.value).replace(str(root), "ROOT")


# --- damage --------------------------------------------------------------------------------------


@pytest.mark.parametrize("part", ["train", "test"])
@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("x.png", b""),
        ("x.png", b"no picture at all"),
        ("x.jpg", b"\xff\xd8\xff"),
        ("x.png", noise("PNG")[:-3000]),
        ("x.png", noise("PNG")[:-400]),
        ("x.jpg", noise("JPEG")[:-900]),
        ("x.gif", noise("GIF", "L")[:-900]),
        ("x.webp", noise("WEBP")[:-900]),
        ("x.bmp", noise("BMP")[:-900]),
        ("x.tif", noise("TIFF")[:-900]),
    ],
    ids=["empty", "text", "start", "png", "png end", "jpeg", "gif", "webp", "bmp", "tiff"],
)
def test_a_damaged_picture_of_either_part_is_found_before_any_step(tmp_path, part, name, content):
    root = make(tmp_path / "data", "train/a/1.png", "test/a/1.png")
    (root / part / "a" / name).write_bytes(content)
    text = refusal(root)
    assert text.startswith(f"ROOT/{part}/a/{name} is not a readable image (") and "replace or remove it" in text


def test_a_byte_that_changed_within_the_test_part_is_found(tmp_path):
    """Only decoding sees this; a picture of the training part is decoded when it is taken."""
    root = make(tmp_path / "data", "train/a/1.png", "test/a/1.png", size=40)
    for part in ("train", "test"):
        path = root / part / "a" / "1.png"
        content = bytearray(path.read_bytes())
        content[len(content) // 2] ^= 255
        path.write_bytes(content)
    assert refusal(root).startswith("ROOT/test/a/1.png is not a readable image")


def test_all_damaged_pictures_are_counted(tmp_path):
    root = make(tmp_path / "data", *[f"a/{number}.png" for number in range(9)])
    for number in range(5):
        (root / "a" / f"{number}.png").write_bytes(b"")
    assert refusal(root) == (
        "ROOT/a/0.png is not a readable image (the file is empty), nor are 4 more of 9, a/1.png, a/2.png, ...; "
        "make them readable, replace or remove them, or read your data with a function dataset(root) in a --code file"
        "; to leave out all unreadable images, set data.skip_unreadable: true"
    )


@pytest.mark.parametrize("name", ["1.png", "1"])
def test_a_picture_of_too_many_pixels_is_refused(tmp_path, monkeypatch, name):
    root = make(tmp_path / "data", "a/1.png", "a/2.png", size=40)
    (root / "a" / "1.png").rename(root / "a" / name)
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 500)
    assert f"ROOT/a/{name} is not a readable image (Image size (1600 pixels) exceeds limit" in refusal(root)


@pytest.mark.parametrize("name", ["gone", "denied"])
def test_a_file_that_the_system_refuses_is_one_line(tmp_path, monkeypatch, name):
    root = make(tmp_path / "data", "a/1.png", "a/2.png")
    error = {"gone": FileNotFoundError(2, "No such file or directory"), "denied": PermissionError(13, "Denied")}[name]

    look_at = check._scan_file

    def fail(path, *words):
        if path.name == "1.png":
            raise error
        return look_at(path, *words)

    monkeypatch.setattr(check, "_scan_file", fail)
    assert refusal(root).startswith(f"ROOT/a/1.png cannot be read ({error.strerror})")


def test_a_disk_that_goes_away_in_mid_run_is_one_line(tmp_path):
    root = make(tmp_path / "data", "a/1.png", "a/2.png")
    source = load(folder_of(root), 4, "train")
    for path in root.rglob("*.png"):
        path.unlink()
    with pytest.raises(DataError, match=r"\.png cannot be read \(No such file or directory\)"):
        everything(source)


def test_of_an_animation_the_first_picture_is_taken_and_this_is_told(tmp_path):
    root = make(tmp_path / "data", "a/1.png", "a/2.png")
    frames = [Image.new("L", (4, 4), shade) for shade in (255, 0)]
    frames[0].save(root / "a" / "3.gif", save_all=True, append_images=frames[1:])
    assert found_in(root).warnings == ("1 files hold several images, of which only the first is used (a/3.gif)",)


# --- the cache -----------------------------------------------------------------------------------


def test_the_second_start_opens_nothing(tmp_path, opened):
    root = aged(make(tmp_path / "data", *[f"a/{number}.png" for number in range(12)]))
    first = found_in(root)
    assert sorted(opened) == sorted(f"{number}.png" for number in range(12))
    assert found_in(root) == first
    assert load(folder_of(root), 4, "train").digest() and len(opened) == 12


@pytest.mark.parametrize("change", ["content", "time", "new"])
def test_only_what_is_new_or_changed_is_opened(tmp_path, opened, change):
    root = aged(make(tmp_path / "data", *[f"a/{number}.png" for number in range(3)]))
    before = found_in(root)
    del opened[:]
    path = root / "a" / ("3.png" if change == "new" else "2.png")
    if change != "time":
        save(path, np.full((5, 5), 7, np.uint8))
    os.utime(path, ns=(OLD_NS + 1, OLD_NS + 1))
    after = found_in(root)
    assert opened == [path.name]
    assert (after.digest == before.digest) == (change == "time")


@pytest.mark.parametrize("way", ["in its place", "another file"])
def test_a_change_that_keeps_size_and_time_is_seen(tmp_path, opened, way):
    root = aged(make(tmp_path / "data", *[f"a/{number}.bmp" for number in range(3)]))
    before = found_in(root)
    del opened[:]
    path = root / "a" / "2.bmp"
    if way == "another file":
        path.rename(tmp_path / "old")
    save(path, np.full((4, 4), 7, np.uint8))
    os.utime(path, ns=(OLD_NS, OLD_NS))
    after = found_in(root)
    assert opened == ["2.bmp"] and after.digest != before.digest


def test_a_file_that_changed_just_now_is_not_trusted(tmp_path, opened, monkeypatch):
    """Within one tick of the clock of a file system a file may change twice."""
    root = aged(make(tmp_path / "data", "a/1.png", "a/2.png"))
    now = time.time_ns()
    monkeypatch.setattr(time, "time_ns", lambda: now)
    os.utime(root / "a" / "1.png", ns=(now, now))
    found_in(root)
    found_in(root)
    assert sorted(opened) == ["1.png", "1.png", "2.png"]


def test_a_training_picture_that_becomes_a_test_picture_is_decoded(tmp_path, opened):
    root = aged(make(tmp_path / "data", *[f"train/a/{number}.png" for number in range(20)]))
    found_in(root)
    del opened[:]
    make(root, "test/a/1.png")
    found_in(root)
    assert opened == ["1.png"], "the images that were held out are known, and train now"
    (root / "test" / "a" / "1.png").unlink()
    (root / "test" / "a").rmdir()
    (root / "test").rmdir()
    del opened[:]
    found_in(root)
    assert len(opened) <= 2


def test_a_damaged_cache_is_made_again(tmp_path, opened, cache):
    root = aged(make(tmp_path / "data", "a/1.png", "a/2.png"))
    found_in(root)
    (file,) = cache.glob("*.msgpack")
    file.write_bytes(b"\xc1 no cache")
    found_in(root)
    assert len(opened) == 4
    found_in(root)
    assert len(opened) == 4


def test_without_a_writable_cache_the_check_goes_on(tmp_path, monkeypatch, opened):
    (tmp_path / "file").touch()
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "file"))
    root = aged(make(tmp_path / "data", "a/1.png", "a/2.png"))
    assert found_in(root) == found_in(root) and len(opened) == 4


def test_several_workers_of_a_machine_look_once(tmp_path, opened):
    root = aged(make(tmp_path / "data", *[f"a/{number}.png" for number in range(30)]))
    askers = [threading.Thread(target=found_in, args=(root,), name=f"asker-{number}") for number in range(4)]
    for asker in askers:
        asker.start()
    for asker in askers:
        asker.join(timeout=20)
    assert len(opened) == 30
