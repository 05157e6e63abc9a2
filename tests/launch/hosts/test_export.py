"""What `hosts` and `collect` copy from a host: no real image of its own data unless asked, and on any Python."""

import io
import shutil
import tarfile

import pytest

from degan.errors import UsageError
from degan.storage.runs import lock
from degan.storage.runs.lines import read_lines
from degan.utils.logs import Log
from launch.commands import main
from launch.hosts import places, ssh
from launch.hosts.control import RemoteRun
from tests.launch.hosts.test_shells import shells  # noqa: F401
from tests.support.run_folders import make_run

REAL = ["reals.png", "report.html", "w0/mine.JPG", "w0/nearest.png"]


@pytest.fixture
def host(shells):  # noqa: F811
    return shells.host()


def run_on(tmp_path, split):
    """The folder of a run on the host."""
    home = tmp_path / "home" / ".degan" / "study-abc"
    folder = make_run(home / "run", f"data.split.kind={split}", steps=20)
    for name in REAL:
        (folder / name).write_bytes((folder / "fakes-000000.png").read_bytes())
    (home / "experiment.yaml").write_text("passwords")
    return home


def files_in(folder):
    return sorted(str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file())


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("split", "flag", "is_copied"), [("own", [], False), ("own", ["--real-images"], True), ("iid", [], True)]
)
def test_real_images_of_own_data_come_only_when_asked_for(tmp_path, host, capsys, split, flag, is_copied):
    home, out = run_on(tmp_path, split), tmp_path / "out"
    (home / "run" / "w0" / "sent.jsonl").touch()
    places.write(tmp_path / "here", [places.Place(host, str(home), [0, 1])])
    shutil.copy(home / "run" / "experiment.yaml", tmp_path / "here")
    # The launcher still watches.
    with lock.held(tmp_path / "here", print):
        assert main(["collect", str(tmp_path / "here"), "--out", str(out), *flag]) == 0

    assert (out / "fakes-000020.png").exists()
    assert [(out / name).exists() for name in REAL if name != "report.html"] == [is_copied] * 3
    assert ("real images stay on host0" in "".join(capsys.readouterr())) != is_copied
    recorded = {line["kind"]: line["messages"] for line in read_lines(home / "run" / "w0" / "sent.jsonl")}
    assert recorded.pop("run_folder") and recorded == ({"real_images": len(REAL)} if is_copied else {})


@pytest.mark.slow
def test_of_a_finished_run_the_real_images_stay_on_the_host_in_their_run_folder(tmp_path, host):
    home = run_on(tmp_path, "own")
    whole = files_in(home / "run")
    host.fetch(str(home / "run"), tmp_path / "copy")
    remote = RemoteRun(tmp_path / "copy", Log())
    remote.places = [places.Place(host, str(home), [0, 1])]
    remote.end(lambda place: True)
    assert files_in(home) == [f"run/{name}" for name in whole]
    assert not set(REAL) & set(files_in(tmp_path / "copy"))


@pytest.mark.slow
def test_nothing_is_copied_without_its_record(tmp_path, host):
    home = run_on(tmp_path, "own")
    (home / "run" / "w0" / "sent.jsonl").mkdir()
    with pytest.raises(UsageError, match=r"sent\.jsonl"):
        host.fetch(str(home / "run"), tmp_path / "copy")
    assert files_in(tmp_path / "copy") == []


@pytest.mark.slow
def test_a_python_without_tar_filters_copies_a_run(tmp_path, host, monkeypatch):
    extractall = tarfile.TarFile.extractall
    trusting = {"filter": "fully_trusted"} if hasattr(tarfile, "data_filter") else {}
    monkeypatch.setattr(tarfile.TarFile, "extractall", lambda *given: extractall(*given, **trusting))
    monkeypatch.delattr(tarfile, "data_filter", raising=False)
    folder = run_on(tmp_path, "iid") / "run"
    (folder / "twice").hardlink_to(folder / "metrics.jsonl")
    expected = files_in(folder)
    (folder / "link").symlink_to(tmp_path / "ssh")
    host.fetch(str(folder), tmp_path / "copy")
    assert files_in(tmp_path / "copy") == expected


@pytest.mark.parametrize("name", ["../outside", "/outside"])
def test_no_name_leads_out_of_the_copy(name):
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        archive.addfile(tarfile.TarInfo(name))
    packed.seek(0)
    with tarfile.open(fileobj=packed) as archive, pytest.raises(tarfile.TarError, match="outside"):
        list(ssh._safe_members(archive))
