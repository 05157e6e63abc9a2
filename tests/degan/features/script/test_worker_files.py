"""How public scripts read and write files, each idiom at two workers of one machine.

The workers run one after the other, in working folders that exist before either starts. No server is needed.
"""

from __future__ import annotations

import os
import textwrap
from pathlib import Path

import pytest

import degan.settings
from degan.features.script import environment
from degan.features.script.files import guard, mirroring, summary
from degan.features.script.files.publishing import Published, WorkingFolders
from degan.settings import code_option
from tests.support.forks import Fork

IMPORTS = "import glob, os, pickle, shutil, subprocess, sys, tempfile, numpy, safetensors.torch, torch\n"


def _run_worker(folder: Path, home: Path, worker: int, source: str, out: str) -> None:
    os.chdir(folder)
    os.environ.update({environment.WORKER: str(worker), environment.WORKERS: "2", environment.OWN_FILES: "1"})
    guard.enter_working_folder(home)
    guard.install(home)
    exec(IMPORTS + textwrap.dedent(source), {"W": worker, "OUT": out, "Path": Path})


class Project:
    """A start folder with the run folder in it."""

    def __init__(self, folder: Path):
        self.folder, self.run = folder, folder / "runs" / "a"
        self.warnings: list[str] = []
        self.run.mkdir(parents=True)
        (folder / "train.py").touch()
        self.settings = degan.settings.load(None, [], code=code_option.as_script(f"{folder}/train.py"))

    def open(self) -> None:
        self.folders = WorkingFolders(self.run, self.settings)
        self.folders.open(self.warnings.append)

    def work(self, worker: int, source: str, out: str = ".") -> None:
        assert Fork(_run_worker, self.folder, self.run / f"w{worker}", worker, source, out).join(90) == 0

    def train(self, source: str, out: str = ".") -> Published:
        """The higher worker is first, so that its claims must give way."""
        self.open()
        try:
            for worker in (1, 0):
                self.work(worker, source, out)
        finally:
            published = self.folders.close()
        assert not [path for path in self.run.rglob("*") if path.is_symlink()]
        return published


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def texts(published: Published, place: Path) -> list[str]:
    """The text at a place, followed by each worker's."""
    versions = published.different[place]
    return [path.read_text() for path in (place, versions[0], versions[1])]


@pytest.fixture
def project(tmp_path, monkeypatch):
    made = Project(tmp_path.resolve() / "home" / "project")
    monkeypatch.chdir(made.folder)
    return made


@pytest.fixture(params=[".", "new/out", "earlier", "large", "../beside", "absolute", "beside the script"])
def out(request, project):
    """An output folder, as the script names it. Some exist, with the output of an earlier run."""
    name = {"absolute": f"{project.folder.parents[1]}/out", "beside the script": f"{project.folder}/out"}
    if request.param in ("earlier", "large", "../beside"):
        write(project.folder / request.param / "best.txt", "earlier")
    for number in range(mirroring.MAX_FOLDER_LINKS if request.param == "large" else 0):
        (project.folder / "large" / f"{number}.png").touch()
    return name.get(request.param, request.param)


def test_each_worker_reloads_its_own_checkpoints_and_none_is_lost(project, out):
    project.open()
    saves = """
        os.makedirs(OUT, exist_ok=True)
        Path(OUT, "best.txt").write_text(str(W))
        Path(OUT, f"result{W}.txt").write_text("mine")
        Path(OUT, "config.txt").write_text("alike")
        torch.save(torch.tensor(W), f"{OUT}/model.pt")
        safetensors.torch.save_file({"w": torch.tensor(W)}, f"{OUT}/model.safetensors")
        numpy.savetxt(f"{OUT}/losses.txt", [W])
        with open(f"{OUT}/log.txt", "a") as log:
            print(W, file=log)

        # A new last checkpoint, with a second name; the older ones go.
        for epoch in range(2):
            Path(OUT, "tmp").write_text(f"{W} {epoch}")
            if os.path.exists(f"{OUT}/last"):
                os.unlink(f"{OUT}/last")
            os.replace(f"{OUT}/tmp", f"{OUT}/last")
            os.link(f"{OUT}/last", f"{OUT}/epoch{epoch}")
        os.remove(f"{OUT}/epoch0")

        # The same with folders.
        for step in range(2):
            os.makedirs(f"{OUT}/tmp-step/net", exist_ok=True)
            Path(OUT, "tmp-step/net/weights").write_text(f"{W} {step}")
            os.rename(f"{OUT}/tmp-step", f"{OUT}/step{step}")
        shutil.rmtree(f"{OUT}/step0")
    """
    loads = """
        assert Path(OUT, "best.txt").read_text() == str(W)
        assert torch.load(f"{OUT}/model.pt", mmap=True) == W
        assert safetensors.torch.load_file(f"{OUT}/model.safetensors")["w"] == W
        assert numpy.loadtxt(f"{OUT}/losses.txt") == W
        assert Path(OUT, "last").read_text() == Path(OUT, "step1/net/weights").read_text() == f"{W} 1"
    """
    for source, worker in ((saves, 1), (saves, 0), (loads, 1), (loads, 0)):
        project.work(worker, source, out)
    published = project.folders.close()

    folder = (project.folder / out).resolve()
    assert texts(published, folder / "best.txt") == ["0", "0", "1"]
    for name in ("last", "epoch1", "step1/net/weights"):
        assert texts(published, folder / name) == ["0 1", "0 1", "1 1"]
    alike = {"result0.txt": "mine", "result1.txt": "mine", "config.txt": "alike", "log.txt": "1\n0\n"}
    assert {name: (folder / name).read_text() for name in alike} == alike
    assert len(published.different) == 7 and not published.failed
    assert "3 more; each worker's own are in runs/a/w0/" in summary.of_files(project.run, published)[-1]
    assert not any(os.path.lexists(folder / name) for name in ("tmp", "epoch0", "tmp-step", "step0"))
    assert not any(path.is_symlink() for path in (*folder.iterdir(), *project.run.rglob("*")))

    # After a resume too.
    assert project.train(loads, out).different == published.different


def test_a_script_finds_its_inputs(project):
    for name in ("configurator.py", "data/cats/1.png", ".hidden/a", "../data/train.bin", "../../far/a", "tools/it.py"):
        write(project.folder / name, "x = 1")
    write(project.run / "w0" / "log.txt", "degan's")
    before = sorted(project.folder.parents[1].rglob("*"))
    published = project.train("""
        exec(open("configurator.py").read())
        assert [names for _, _, names in os.walk("data")] == [[], ["1.png"]]
        assert len(list(Path("data").rglob("*.png"))) == 1
        assert numpy.memmap("../data/train.bin", mode="r").size == 5
        assert subprocess.check_output(["cat", "../../far/a", ".hidden/a"]) == b"x = 1" * 2
        assert Path("runs/a/w0/log.txt").read_text() == "degan's"
        sys.path.insert(0, ".")
        from tools import it
    """)
    assert published == ({}, {})
    assert set(project.folder.parents[1].rglob("*")) - set(before) == {project.run / "w1"}


def test_downloads_and_caches_are_built_by_each_worker_and_kept_once(project):
    write(project.folder / "data" / "README", "")
    published = project.train("""
        assert not os.path.exists("data/raw/archive") and not os.path.exists("cache")
        os.makedirs("data/raw")
        Path("data/raw/archive").write_text("the same")
        subprocess.run(f"echo {W} > cache", shell=True, check=True)
    """)
    assert (project.folder / "data/raw/archive").read_text() == "the same" and not list(project.run.rglob("archive"))
    assert texts(published, project.folder / "cache") == ["0\n", "0\n", "1\n"]

    header, line = summary.of_files(project.run, published)
    assert "site's own" in header
    assert line == "  cache is a copy of w0's; w0's is runs/a/w0/files/cache, w1's is runs/a/w1/files/cache"


@pytest.mark.parametrize("is_absolute", [False, True])
def test_workers_may_choose_the_same_number_for_a_run_folder(project, is_absolute):
    write(project.folder / "out" / "0" / "options", "earlier")
    source = """
        assert "0" in os.listdir(OUT)
        os.makedirs(f"{OUT}/1")
        Path(OUT, "1", "options").write_text(str(W))
    """
    published = project.train(source, str(project.folder / "out") if is_absolute else "out")
    assert texts(published, project.folder / "out/1/options") == ["0", "0", "1"]
    assert (project.folder / "out/0/options").read_text() == "earlier"


def test_earlier_outputs_are_cleared_renamed_and_updated_as_by_the_plain_script(project):
    for name in ("results/old", "model", "table", "../store/model"):
        write(project.folder / name, "earlier")
    (project.folder / "linked").symlink_to("../store/model")
    project.open()
    source = """
        shutil.rmtree("results")
        os.mkdir("results")
        os.rename("model", "backup")
        Path("model").write_text("new")
        Path("linked").write_text("new")
        os.symlink(os.path.abspath("model"), "latest")
        with open("table", "r+") as table:
            table.write("E")
    """
    project.work(1, source)
    assert project.folders.close() == ({}, {})
    expected = {"backup": "earlier", "model": "new", "table": "Earlier", "../store/model": "new", "latest": "new"}
    assert {name: (project.folder / name).read_text() for name in expected} == expected
    assert os.listdir(project.folder / "results") == [] and (project.folder / "linked").is_symlink()


def test_files_are_signals_during_the_run(project):
    project.open()
    project.work(0, "Path('ready').touch(); Path('result').write_text('0')")
    project.folders.close(is_in_use=True)
    watching = WorkingFolders(project.run, project.settings)
    watching.show()
    assert (project.folder / "result").read_text() == "0"

    write(project.folder / "go", "")
    source = f"""
        assert os.path.exists("go")
        assert [os.path.exists("ready") for _ in range({guard.WAITING_AFTER})][-2:] == [False, True]
        os.remove("ready")
        assert Path("result").read_text() == "0"
        Path("result").write_text("1")
    """
    project.work(1, source)

    # As after a launcher that was killed.
    published = project.train("assert Path('result').read_text() == str(W)")
    assert texts(published, project.folder / "result") == ["0", "0", "1"]
    assert not os.path.lexists(project.folder / "ready") and not (project.folder / "result").is_symlink()


def test_without_a_launcher_the_first_worker_writes_in_place(project):
    for worker in (1, 0):
        project.work(worker, "Path('model').write_text(str(W)); assert Path('model').read_text() == str(W)")
    assert (project.folder / "model").read_text() == "1"
    own = project.run / "w0" / "elsewhere" / (project.folder / "model").relative_to("/")
    assert own.read_text() == "0"
    assert str(own.relative_to(project.folder)) in summary.of_worker(project.run, 0, project.settings)[0]


def test_a_run_folder_without_links_gets_a_warning_and_the_guard(project, monkeypatch):
    def refuse(path: Path, target: Path) -> None:
        raise PermissionError("no links")

    monkeypatch.setattr(Path, "symlink_to", refuse)
    published = project.train("Path('model').write_text(str(W))")
    assert texts(published, project.folder / "model") == ["0", "0", "1"] and len(project.warnings) == 1


def test_what_another_run_has_removed_stays_removed(project):
    other = project.folder / "runs" / "b"
    write(other / "experiment.yaml", "")
    (other / "w0" / "checkpoints" / "000001").mkdir(parents=True)
    project.open()
    (other / "w0" / "checkpoints" / "000001").rmdir()
    project.folders.close()
    assert os.listdir(other / "w0" / "checkpoints") == []


def test_a_file_that_cannot_be_put_in_its_place_is_kept(project):
    project.open()
    project.work(0, "Path('model').write_text('0')")
    project.folders.close(is_in_use=True)
    (project.folder / "model").unlink(missing_ok=True)
    write(project.folder / "model" / "other", "")

    published = WorkingFolders(project.run, project.settings).close()
    assert published.failed[project.folder / "model"][0].read_text() == "0"
    assert "runs/a/w0/files/model" in summary.of_files(project.run, published)[0]


@pytest.mark.parametrize("override", ["peers=1", "script.own_files=false"])
def test_a_single_worker_or_the_setting_leaves_the_folder_shared(project, override):
    project.settings = degan.settings.load(None, [override], code=code_option.as_script(f"{project.folder}/train.py"))
    project.open()
    assert os.listdir(project.run) == [] and not environment.site_variables(project.settings, 0)[environment.OWN_FILES]


def test_a_resume_gives_each_worker_its_files_back(project, out):
    project.train(
        """
        for step in (4, 8) if W == 0 else (4,):
            os.makedirs(f"{OUT}/step{step}", exist_ok=True)
            Path(OUT, f"step{step}/own").write_text(str(W))
            Path(OUT, f"step{step}/alike").write_text("alike")
        Path(OUT, f"edited{W}").write_text("the script's")
        """,
        out,
    )
    folder = (project.folder / out).resolve()
    if out in (".", "new/out", "earlier"):
        assert sorted(os.listdir(project.run / "w1/files" / out / "step4")) == ["alike", "own"]
    (folder / "edited0").write_text("the user's text")
    published = project.train(
        """
        if W == 0:
            assert Path(OUT, "step8/own").read_text() == "0"
            shutil.rmtree(f"{OUT}/step4")
        else:
            os.makedirs(f"{OUT}/step8", exist_ok=True)
            Path(OUT, "step8/own").write_text("1")
        """,
        out,
    )
    assert texts(published, folder / "step8/own") == ["0", "0", "1"]
    kept = {"step4/own": "1", "step4/alike": "alike", "step8/alike": "alike"}
    kept |= {"edited0": "the user's text", "edited1": "the script's"}
    assert {name: (folder / name).read_text() for name in kept} == kept
