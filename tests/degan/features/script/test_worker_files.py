"""How public scripts read and write files, each idiom at two workers of one machine.

Most workers run one after the other. No server is needed.
"""

import base64
import contextlib
import fcntl
import json
import os
import textwrap
import time
from pathlib import Path

import pytest

import degan.settings
from degan.features.script import environment
from degan.features.script.files import guard, rerun, summary, view
from degan.features.script.files.layout import Note, add_note
from degan.features.script.files.writers import Writers
from degan.features.verdict import verdict_text
from degan.features.verdict.records import Verdict
from degan.settings import code_option
from degan.storage.runs import events
from launch.hosts import export
from tests.degan.features.script.scripts import Sites
from tests.support.forks import Fork

IMPORTS = (
    "import fcntl, glob, os, shutil, subprocess, tarfile, tempfile, time, numpy, safetensors.torch, torch, degan\n"
)
LONG_S = 90
IN_LOOP = "from degan.features.script.files import guard, writers; guard.current().view.writers.stage = writers.RESULT"


def _run_worker(folder: Path, home: Path, variables: dict[str, str], source: str, out: str, since_s: float) -> None:
    os.chdir(folder)
    os.environ.update(variables)
    # So that files of a moment ago count as old.
    view.CLOCK_LAG_S = 0.05
    if since_s:
        guard.Guard(rerun.RerunView(home / "without-peers/alone", folder, since_s)).install()
    else:
        guard.install(home)
    exec(IMPORTS + textwrap.dedent(source), {"W": int(home.name[1:]), "OUT": out, "Path": Path})
    with guard.paused():
        guard.writers_of(home).end()


class Project:
    """A start folder with the run folder in it."""

    def __init__(self, folder: Path):
        self.folder, self.run, self.roots = folder, folder / "runs" / "a", ["", ""]
        write(folder / "train.py", "")
        self.settings = degan.settings.load(None, [], code=code_option.as_script(f"{folder}/train.py"))
        self.cache = str(folder.parents[1] / "cache")
        self.began_s = now(folder.parent)

    def start(self, worker: int, source: str, out: str = ".", since_s: float = 0.0) -> Fork:
        """With `since_s`, as a run without peers."""
        variables = environment.site_variables(self.settings, worker) | {"DEGAN_CACHE": self.cache}
        variables[environment.DATA_ROOT] = self.roots[worker]
        return Fork(_run_worker, self.folder, self.run / f"w{worker}", variables, source, out, since_s)

    def work(self, worker: int, source: str, out: str = ".", since_s: float = 0.0) -> None:
        assert self.start(worker, source, out, since_s).join(LONG_S) == 0

    def train(self, source: str, out: str = ".") -> None:
        for worker in (0, 1):
            self.work(worker, source, out)

    def warnings(self) -> list[str]:
        reads = [summary.of_reads(self.run / f"w{worker}", is_late) for is_late in (False, True) for worker in (0, 1)]
        return [*filter(None, reads), *summary.of_files(self.run, self.settings, self.folder, self.began_s)]

    def end_first_pass(self, *workers: int) -> None:
        for worker in workers:
            add_note(self.run / f"w{worker}", Note("trained", time_s=now(self.folder)))

    def contents(self) -> dict[str, bytes | None]:
        """All but the run folders and the cache."""
        paths = (path for path in self.folder.parents[1].rglob("*") if "/runs" not in str(path))
        return {
            str(path): path.read_bytes() if path.is_file() else None for path in paths if self.cache not in str(path)
        }


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def now(folder: Path) -> float:
    """A time of the file system's coarse clock that is after that of all existing files."""
    times = []
    while len(set(times)) < 2:
        (folder / ".clock").write_text("")
        times.append((folder / ".clock").stat().st_mtime)
        (folder / ".clock").unlink()
    return times[-1]


@pytest.fixture
def project(tmp_path, monkeypatch):
    made = Project(tmp_path.resolve() / "home" / "project")
    monkeypatch.chdir(made.folder)
    monkeypatch.setenv("DEGAN_CACHE", made.cache)
    return made


@pytest.fixture(params=[".", "new/out", "earlier", "../beside", "absolute"])
def out(request, project):
    """An output folder, as the script names it. Some exist, with the output of an earlier run."""
    if request.param in ("earlier", "../beside"):
        write(project.folder / request.param / "best.txt", "earlier")
        project.began_s = now(project.folder)
    return f"{project.folder.parents[1]}/out" if request.param == "absolute" else request.param


SAVES = """
    os.makedirs(OUT, exist_ok=True)
    Path(OUT, "best.txt").write_text(f"{W}")
    Path(OUT, f"result{W}.txt").write_text("mine")
    Path(OUT, "config.txt").write_text("alike")
    shutil.copy2(f"{OUT}/best.txt", f"{OUT}/copy.txt")
    torch.save(torch.tensor(W), f"{OUT}/model.pt")
    safetensors.torch.save_file({"w": torch.tensor(W)}, f"{OUT}/model.safetensors")
    numpy.savetxt(f"{OUT}/losses.txt", [W])
    with tarfile.open(f"{OUT}/all.tar", "w") as archive:
        archive.add(f"{OUT}/best.txt", f"{W}")
    with open(f"{OUT}/log.txt", "a") as log:
        print(W, file=log)

    # A new last checkpoint, with more names; the older ones go.
    for epoch in range(2):
        with tempfile.NamedTemporaryFile("w", dir=OUT, delete=False) as file:
            file.write(f"{W} {epoch}")
        if os.path.exists(f"{OUT}/last"):
            os.rename(f"{OUT}/last", f"{OUT}/previous")
        os.replace(file.name, f"{OUT}/last")
        os.link(f"{OUT}/last", f"{OUT}/epoch{epoch}")
        Path(OUT, "latest").unlink(missing_ok=True)
        os.symlink(f"epoch{epoch}", f"{OUT}/latest")
    os.remove(f"{OUT}/epoch0")

    # The same with folders.
    for step in range(3):
        os.makedirs(f"{OUT}/tmp-step/net")
        Path(OUT, "tmp-step/net/weights").write_text(f"{W} {step}")
        os.rename(f"{OUT}/tmp-step", f"{OUT}/step{step}")
    shutil.rmtree(f"{OUT}/step0")
    for _ in range(2):
        shutil.rmtree(f"{OUT}/step2")
        Path(OUT, "step2").mkdir(parents=True)
"""
LOADS = """
    assert Path(OUT, "best.txt").read_text() == Path(OUT, "copy.txt").read_text() == str(W)
    assert torch.load(f"{OUT}/model.pt", mmap=True) == W
    assert safetensors.torch.load_file(f"{OUT}/model.safetensors")["w"] == W
    assert numpy.loadtxt(f"{OUT}/losses.txt") == W
    assert tarfile.open(f"{OUT}/all.tar").extractfile(f"{W}").read() == b"%d" % W
    (weights,) = glob.glob(f"{OUT}/step*/*/*")
    for name in (f"{OUT}/last", f"{OUT}/epoch1", f"{OUT}/latest", weights):
        assert Path(name).read_text() == f"{W} 1", name
    assert Path(OUT, "previous").read_text() == f"{W} 0"
"""


@pytest.mark.slow
def test_each_worker_reloads_its_own_checkpoints_and_none_is_lost(project, out):
    project.train(SAVES, out)
    # In new processes, as after a resume.
    project.train(LOADS, out)

    rerun.remove_folders(project.run / "w1", Writers(project.run))
    folder = project.folder / out
    expected = {"best.txt": "0", "last": "0 1", "step1/net/weights": "0 1", "result1.txt": "mine", "log.txt": "0\n1\n"}
    assert {name: (folder / name).read_text() for name in expected} == expected
    assert not any(os.path.lexists(folder / name) for name in ("epoch0", "tmp-step", "step0"))
    project.end_first_pass(0, 1)
    # Only where w1 has taken w0's checkpoint for its own earlier one.
    (line,) = project.warnings()
    assert line.startswith("warning: w1") and "last, written by w0" in line and "best.txt" not in line
    write(project.run / "w0/out/result", "")
    assert export.choose(project.run) == [Path("w0/out/result")]


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
def test_a_run_without_peers_leaves_nothing_among_the_results(project, out):
    since_s = now(project.folder)
    project.train(SAVES.replace("{W} {", "joint {"), out)
    rerun.remove_folders(project.run / "w1", Writers(project.run))
    before = project.contents()

    more = """
    os.mkdir(f"{OUT}/dated")
    subprocess.run(["touch", f"{OUT}/dated/native"], check=True)
    """
    for worker in (0, 1):
        project.work(worker, SAVES + LOADS + more, out, since_s)
    rerun.remove_folders(project.run / "w1", Writers(project.run))
    assert project.contents() == before
    assert list(project.run.glob("w0/without-peers/alone/**/dated/native"))


@pytest.mark.slow
def test_a_run_without_peers_finds_the_inputs_and_no_results(project):
    project.roots = [str(project.folder / "data")] * 2
    write(project.folder / "config", "input")
    project.train("Path('cache').write_text(str(W))")
    since_s = now(project.folder)
    project.train("os.makedirs('step1'); Path('step1/last').write_text(str(W)); Path('last').write_text(str(W))")
    write(project.folder / "data" / "new", "")

    source = """
        assert sorted(os.listdir()) == sorted(glob.glob("*")) == ["cache", "config", "data", "runs", "train.py"]
        assert not os.path.exists("last") and not os.path.exists("step1/last") and os.listdir("data") == ["new"]
        assert Path("cache").read_text() == str(W)
        with open("config", "a") as file:
            file.write(" changed")
        assert Path("config").read_text() == "input changed"
        os.rename("cache", "moved")
        os.remove("config")
        shutil.rmtree("data")
    """
    before = project.contents()
    for worker in (0, 1):
        project.work(worker, source, since_s=since_s)
    assert project.contents() == before


@pytest.mark.slow
def test_a_native_writers_file_is_named_and_kept_from_a_run_without_peers(project):
    project.work(0, "subprocess.run('echo joint > results.h5', shell=True); Path('seen').write_text('0')")
    summary.keep_unseen(project.run / "w0", project.folder, project.began_s)
    project.end_first_pass(0, 1)
    (line,) = project.warnings()
    assert "results.h5" in line and "seen" not in line and "lone" not in line

    write(project.folder / "results.h5", "the lone model's")
    (line,) = project.warnings()
    assert "results.h5" in line and "lone" in line and "runs/a/w0/without-peers/before" in line
    assert (project.run / "w0/without-peers/before/results.h5").read_text() == "joint\n"


@pytest.mark.slow
def test_logs_results_and_the_files_of_other_runs_are_not_warned_of(project):
    project.train("open(b'events%d' % W, 'ab').write(b'0'); Path('model').write_text(str(W))")
    write(project.folder / "other/shards.json", "{}")
    write(project.folder / "other/w1/log.txt", "0")
    project.end_first_pass(0, 1)
    write(project.folder / "native.log", "0")
    assert project.warnings() == []


@pytest.mark.slow
def test_a_host_with_one_worker_shares_no_file(project):
    write(project.folder / "cache.h5", "0")
    project.end_first_pass(1)
    assert project.warnings() == []


@pytest.mark.costly
def test_a_site_that_has_trained_on_anothers_file_is_named_first(tmp_path, redis_url):
    before = """
os.chdir(HERE)
from pathlib import Path
for name in ("cache", "card", "best") if W == 0 else ():
    Path(name).write_text("0")
def update(name):
    Path(name).write_text(Path(name).read_text())
model.register_forward_pre_hook(lambda *_: update("cache") if W else None)
"""
    after = "Path('best').read_text()"
    lines = {"before": before, "inside": "if W: update('card')", "after": after}
    # Both workers warn of run.steps at their start.
    with contextlib.closing(Sites(tmp_path, redis_url, 2, "run.steps=2", **lines)) as sites:
        assert sites.train() == [0, 0]
    (trained, site), (other, _), (tested, _) = events.run_warnings(sites.run, (0, 1)).items()
    assert site == [1] and "read cache, written by w0" in trained and "run.steps" in other and "read best" in tested
    assert "card" not in trained + tested


@pytest.mark.slow
def test_a_link_leads_each_worker_to_its_own_newest_checkpoint(project):
    project.train("""
        for epoch in range(2 + W):
            if os.path.lexists("latest"):
                os.remove("latest")
            os.symlink(f"epoch{epoch}", "latest")
            os.makedirs(f"epoch{epoch}")
            Path(f"epoch{epoch}/weights").write_text(f"{W} {epoch}")
            assert Path("latest/weights").read_text() == f"{W} {epoch}" and os.listdir("latest") == ["weights"]
    """)
    assert (project.folder / "latest/weights").read_text() == "0 1"


@pytest.mark.release
def test_a_spawned_process_reads_its_workers_version(project):
    project.work(0, "Path('cache').write_text('0')")
    source = """
        import sys
        Path("cache").write_text("1")
        child = "import degan, os; os.chdir('..'); assert open('project/cache').read() == '1'"
        root = str(Path(degan.__file__).parents[1])
        subprocess.run([sys.executable, "-c", child], check=True, env=os.environ | {"PYTHONPATH": root})
    """
    project.work(1, source)


@pytest.mark.slow
def test_pathlib_copies_and_moves_each_workers_own_version(project):
    project.train("""
        Path("step").mkdir(exist_ok=True)
        Path("step/weights").write_text(str(W))
        Path("step/weights").copy("last", preserve_metadata=True)
        Path("last").copy("temporary").move("best")
        Path("step").copy(f"copy{W}")
    """)
    project.train("""
        for name in ("last", "best", f"copy{W}/weights"):
            assert Path(name).info.is_file() and Path(name).read_text() == str(W), name
        assert not Path("temporary").exists()
    """)


@pytest.mark.slow
def test_workers_cooperate_through_files(project):
    write(project.folder / "table", "")
    (project.folder / "table").chmod(0o600)
    project.work(0, "os.mkdir('tmp'); Path('tmp/split').write_text('a'); os.rename('tmp', 'data'); Path('go').touch()")
    project.train("""
        assert os.listdir("data") == ["split"] and Path("data/split").read_text() == "a"
        Path("table").write_text(Path("table").read_text() + str(W))
        for make in (os.mkdir, lambda name: open(name, "x").close()):
            try:
                make(f"lock of {make.__name__}")
            except FileExistsError:
                assert W == 1
            else:
                assert W == 0
        if W:
            os.remove("go")
    """)
    assert (project.folder / "table").read_text() == "01" and (project.folder / "table").stat().st_mode & 0o77 == 0
    assert not (project.folder / "go").exists() and not list(project.run.glob("w*/files"))
    (line,) = project.warnings()
    assert "has read data/split, table, written by w0" in line and not summary.foreign_files(project.run / "w1")


@pytest.mark.slow
@pytest.mark.parametrize("opening", ["open('lock', 'w')", "os.open('lock', os.O_RDWR | os.O_CREAT | os.O_TRUNC)"])
def test_a_lock_excludes_the_other_workers(project, opening):
    project.work(0, opening)
    with open(project.folder / "lock") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        source = f"""
            import pytest
            with pytest.raises(BlockingIOError):
                fcntl.flock({opening}, fcntl.LOCK_EX | fcntl.LOCK_NB)
        """
        project.work(1, source)
    assert project.warnings() == []


@pytest.mark.slow
def test_a_worker_that_clears_old_checkpoints_spares_those_of_another(project):
    project.work(0, "os.mkdir('step8'); Path('step8/weights').write_text('0'); Path('epoch2').write_text('0')")
    project.work(1, "shutil.rmtree('step8'); os.remove('epoch2')")
    assert [(project.folder / name).read_text() for name in ("step8/weights", "epoch2")] == ["0", "0"]
    assert project.warnings() == []


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("save", "remove"),
    [("torch.save(W, name)", "os.remove"), ("os.makedirs(name); torch.save(W, f'{name}/w')", "shutil.rmtree")],
)
@pytest.mark.parametrize("steps", [(2, 4), (8,), (8, 9)])
def test_a_worker_lists_only_its_own_checkpoints_and_keeps_its_newest(project, save, remove, steps):
    project.work(0, "os.mkdir('download'); Path('download/data').write_text('0')")
    project.train(f"""
        {IN_LOOP}
        for step in {steps} if W else (4, 8):
            name = f"step{{step}}"
            {save}
            for old in sorted(glob.glob("step*"))[:-1]:
                {remove}(old)
    """)
    project.train(f"""
        (newest,) = Path().glob("step*")
        assert newest.name == f"step{{(8, {steps[-1]})[W]}}" and glob.glob("download/*") == ["download/data"]
        assert torch.load(newest / "w" if newest.is_dir() else newest) == W
    """)
    assert project.warnings() == []


@pytest.mark.slow
def test_the_other_workers_change_neither_the_age_of_a_folder_nor_what_native_code_wrote(project):
    def save(worker: int, step: int) -> None:
        now(project.folder)
        native = f"subprocess.run('echo a > step{step}/native', shell=True)"
        project.work(
            worker,
            f"{IN_LOOP}\nos.makedirs('step{step}', exist_ok=True)\n{native}\ntorch.save(W, 'step{step}/w{worker}')",
        )

    rotate = """
        old, new = sorted(glob.glob("step*"), key=os.path.getmtime)
        assert (old, new) == ("step0", "step1") and Path(old).stat().st_ctime_ns < os.lstat(new).st_ctime_ns
        assert Path(old, "native").exists()
        shutil.rmtree(old)
    """
    for worker, step in ((0, 0), (0, 1), (1, 0), (1, 1)):
        save(worker, step)
    project.train(rotate)
    assert not list(project.folder.glob("step0/*"))
    assert sorted(os.listdir(project.folder / "step1")) == ["native", "w0", "w1"]


@pytest.mark.slow
def test_a_rename_to_the_same_name_keeps_the_other_workers_file(project):
    project.train("Path('best').write_text(str(W)); os.replace('best', './best')")
    project.train("assert Path('best').read_text() == str(W)")


@pytest.mark.slow
def test_a_rename_into_a_missing_folder_fails_at_each_worker(project):
    project.train("os.makedirs('step'); Path('step/weights').write_text(str(W))")
    project.train("""
        import pytest
        with pytest.raises(FileNotFoundError):
            os.rename("step", "missing/step")
        assert Path("step/weights").read_text() == str(W)
    """)


@pytest.mark.slow
def test_a_worker_overwrites_only_the_version_that_it_has_read(project):
    project.work(0, "Path('best').write_text('0')")
    source = """
        Path("best").read_text()
        subprocess.run("echo later >> best", shell=True)
        os.utime("best", (1, 1))
        Path("best").write_text("1")
    """
    project.work(1, source)
    assert (project.folder / "best").read_text() == "0later\n"


@pytest.mark.slow
def test_a_file_with_the_lines_of_several_workers_is_named_and_is_nobodys_to_remove(project):
    project.train("print(W, file=open('rows', 'a'))")
    project.work(1, "os.remove('rows')")
    project.work(0, "assert Path('rows').read_text().split() == ['0', '1']")
    (mixed,) = project.warnings()
    assert mixed.startswith("warning: w0") and "rows, written by several" in mixed


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["", IN_LOOP], ids=["before", "inside"])
def test_a_site_builds_its_own_cache(project, stage):
    project.roots = ["/a", "/b"]
    project.train(f"""
        {stage}
        if not os.path.exists("cache"):
            os.mkdir("cache")
            Path(f"cache/case{{W}}").write_text(str(W))
            torch.save(W, "cache/all.pt")
        assert sorted(os.listdir("cache")) == ["all.pt", f"case{{W}}"] and torch.load("cache/all.pt") == W
        if W:
            shutil.rmtree("cache")
    """)
    assert sorted(os.listdir(project.folder / "cache")) == ["all.pt", "case0"] and project.warnings() == []


@pytest.mark.slow
def test_a_site_is_told_that_it_reads_another_sites_file(project):
    def told(name: str, stage: str, *roots: str) -> list[list[str]]:
        project.run, project.roots = project.run.with_name(name), list(roots)
        project.train(f"{stage}\nif not os.path.exists('cache.pt'): torch.save(W, 'cache.pt')\ntorch.load('cache.pt')")
        return [summary.foreign_files(project.run / f"w{worker}") for worker in (0, 1)]

    # What an earlier run has prepared is built again, but its results may be this run's inputs.
    assert told("first", "", "/b", "/a") == told("second", IN_LOOP, "/a", "/b") == [[], []]
    assert told("third", "", "/b", "/a") == [["cache.pt"], []]
    assert "has read cache.pt, written by w0 of another run with the data in /a" in project.warnings()[0]

    # The user has made it again.
    os.utime(project.folder / "cache.pt", (time.time() + 9,) * 2)
    assert told("fourth", "", "/a", "/b") == [[], []]

    verdict = Verdict(step=1, why_not="none", foreign_files=["cache.pt"])
    assert "cache.pt" in verdict_text.cautions({"w0": verdict})[0] and not verdict.as_shared().foreign_files


@pytest.mark.slow
def test_a_later_run_replaces_the_files_and_a_parallel_one_does_not(project):
    os.mkfifo(project.folder / "has written")
    source = "Path('best').write_text('a'); open('has written', 'w').close(); open('may end').read()"
    os.mkfifo(project.folder / "may end")
    first = project.start(0, source)
    (project.folder / "has written").read_text()
    project.run = project.run.with_name("b")
    project.work(0, "Path('best').write_text('b'); assert Path('best').read_text() == 'b'")
    (project.folder / "may end").write_text("")
    assert first.join(LONG_S) == 0 and (project.folder / "best").read_text() == "a"

    project.run = project.run.with_name("c")
    project.work(1, "Path('best').write_text('c')")
    assert (project.folder / "best").read_text() == "c"


@pytest.mark.slow
def test_of_workers_that_write_at_once_each_reads_its_own(project):
    source = """
        for step in range(40):
            os.makedirs(f"out/{step}/tmp", exist_ok=True)
            Path(f"out/{step}/tmp/weights").write_text(str(W))
            os.rename(f"out/{step}/tmp", f"out/{step}/done")
            if os.path.lexists(f"out/{step // 4}/link"):
                os.remove(f"out/{step // 4}/link")
            os.symlink(f"../{step}/done", f"out/{step // 4}/link")
            assert Path(f"out/{step // 4}/link/weights").read_text() == str(W)
    """
    assert [fork.join(LONG_S) for fork in [project.start(worker, source) for worker in (0, 1)]] == [0, 0]


@pytest.mark.slow
@pytest.mark.parametrize("override", ["peers=1", "script.own_files=false"])
def test_a_single_worker_or_the_setting_turns_the_guard_off(project, override):
    project.settings = degan.settings.load(None, [override], code=code_option.as_script(f"{project.folder}/train.py"))
    project.train("Path('best').write_text(str(W))")
    assert (project.folder / "best").read_text() == "1" and project.warnings() == []


@pytest.mark.slow
def test_a_stored_run_with_working_folders_finds_its_files(project):
    def entry(name, *versions):
        place, encode = project.folder / name, lambda text: base64.b64encode(str(text).encode()).decode()
        paths = [encode(f"{worker}/mirror{place}") for worker in versions]
        status = place.stat()
        return {"place": encode(place), "size": status.st_size, "written_ns": status.st_mtime_ns, "versions": paths}

    for name, text in {"best": "0", "runs/a/w0/files/best": "0", "runs/a/w1/files/best": "1", "step8": "1"}.items():
        write(project.folder / name, text)
    write(project.run / "published.json", json.dumps({"files": [entry("best", "w0"), entry("step8", "w1")]}))
    project.work(1, "assert Path('best').read_text() == '1'")
    project.work(0, "assert Path('best').read_text() == '0'; Path('best').write_text('new'); os.remove('step8')")
    assert [(project.folder / name).read_text() for name in ("best", "step8")] == ["new", "1"]


@pytest.mark.slow
def test_a_stored_run_whose_launcher_was_killed_finds_its_files(project):
    for worker in (0, 1):
        work = project.run / f"w{worker}/mirror" / project.folder.relative_to("/")
        write(work / "best", str(worker))
        (work / "train.py").symlink_to(project.folder / "train.py")
        (project.run / f"w{worker}/files").symlink_to(work)
    (project.folder / "best").symlink_to(work / "best")
    project.train("assert Path('best').read_text() == str(W)")
    assert not [path for path in project.folder.rglob("*") if path.is_symlink()]
    assert (project.folder / "train.py").exists() and (project.folder / "best").exists()


def test_outside_a_run_the_folder_for_results_is_the_default(tmp_path, monkeypatch):
    monkeypatch.delenv(environment.OUT, raising=False)
    assert degan.out() == Path() and degan.out(tmp_path / "a/b").is_dir()
    write(tmp_path / "file", "")
    with pytest.raises(degan.UsageError, match="file"):
        degan.out(tmp_path / "file")


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize(
    ("call", "named"),
    [
        ("subprocess.run(['true', '--images=' + os.path.abspath('samples')])", "samples"),
        ("os.system('true < samples/0.txt')", "samples/0.txt"),
        ("subprocess.run(['true', '0.txt'], cwd='samples')", "samples/0.txt"),
        ("subprocess.run(['true', '.', 'train.py', f'samples/only{W}.txt', 'a \" b'])", ""),
    ],
)
def test_a_path_that_leads_another_program_to_another_workers_file_is_warned_of(project, call, named):
    saves = "for name in ('0', f'only{W}'): Path(f'samples/{name}.txt').write_text('a')"
    project.train(f"os.makedirs('samples', exist_ok=True)\n{saves}\n{call}")
    first, second = (summary.of_programs(project.run / f"w{worker}") for worker in (0, 1))
    assert not first and (f"has handed {named} to" in second if named else not second)
