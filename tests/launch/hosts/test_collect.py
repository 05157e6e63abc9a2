"""Run folders of hosts as one run: the whole's report and comparison, and what is refused or told."""

import fcntl
import json
import os
import shutil
from pathlib import Path

import pytest

import degan.settings
from degan.cli import compare, report
from degan.reports.pages.compare_data import groups, read
from degan.reports.pages.compare_tables import as_json
from degan.storage.runs import facts
from degan.storage.runs.folder import read_run
from launch.__main__ import main
from launch.hosts import collect
from tests.support.run_folders import Page, make_leader_based_run, make_run, stats_line, write_lines

pytestmark = pytest.mark.slow

CHECKPOINT = {"model.safetensors": "m", "optimiser.safetensors": "o"}


def add_checkpoint(home: Path, step: int, files=CHECKPOINT) -> None:
    folder = home / "checkpoints" / f"{step:06d}"
    folder.mkdir(parents=True)
    for name, text in files.items():
        (folder / name).write_text(f"{text}{step}")
    (folder / "manifest.json").write_text(json.dumps({"files": dict.fromkeys(CHECKPOINT, "sum")}))


def fill(whole: Path) -> Path:
    """All further files that the workers of a run write."""
    settings = degan.settings.load(whole)
    counts = [[10 * n, n + 1] for n in range(settings.workers)]
    (whole / "shards.json").write_text(json.dumps({"classes": ["cat", "dog"], "counts": counts}))
    shutil.copy(next(whole.glob("fakes*.png")), whole / "reals.png")
    for number in range(settings.workers):
        home = whole / f"w{number}"
        (home / "environment.json").write_text(json.dumps({"host": f"host{number}", "started": "2026-11-28"}))
        (home / "log.txt").write_text(f"worker {number}\n")
        (home / "pid").write_text("1\n")
        for step in (500, 1000):
            add_checkpoint(home, step)
        (home / "snapshots").mkdir()
        (home / "snapshots/000250.safetensors").write_text("ema")
    return whole


def host_of(whole: Path, folder: Path, *numbers: int, **private) -> Path:
    """The run folder of the host of these workers, as the workers write it there."""
    folder.mkdir()
    settings = {**degan.settings.parse((whole / "experiment.yaml").read_text()), **private}
    (folder / "experiment.yaml").write_text(degan.settings.dump(degan.settings.build(settings)))
    lines = [json.loads(line) for line in (whole / "metrics.jsonl").read_text().splitlines()]
    write_lines(folder / "metrics.jsonl", [line for line in lines if line["worker"] in numbers])
    for number in numbers:
        shutil.copytree(whole / f"w{number}", folder / f"w{number}")
    for path in whole.glob("fakes*.png" if 0 in numbers else "nothing"):
        shutil.copy(path, folder / path.name)
    for name in ("shards.json", "reals.png"):
        shutil.copy(whole / name, folder / name)
    return folder


PEERS = ["redis://a:7000", "redis://:secret@b:7000"]


@pytest.fixture
def whole(tmp_path):
    """The run folder of both workers, as a shared disk would have it."""
    return fill(make_run(tmp_path / "whole", f"peers={PEERS}"))


@pytest.fixture
def hosts(whole, tmp_path):
    """The folders of the two hosts of `whole`."""
    return [
        host_of(whole, tmp_path / "a", 0, peers=["redis://a:7000?socket=/run/a.sock", PEERS[1]]),
        host_of(whole, tmp_path / "b", 1, device="cpu", connect_timeout_s=99.0),
    ]


@pytest.fixture
def call(tmp_path, capsys):
    """A function that collects folders into `out`; returns the exit code, standard output and standard error."""

    def with_words(*words) -> tuple[int, str, str]:
        code = main(["collect", *map(str, words), "--out", str(tmp_path / "out")])
        return code, *capsys.readouterr()

    return with_words


def refused(outcome: tuple[int, str, str]) -> str:
    code, out, text = outcome
    assert code == 2 and not out and text.startswith("error: ") and text.count("\n") == 1, text
    return text


def files_of(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def page_of(folder: Path) -> str:
    report.write_report(folder)
    # The title and the commands name the folder.
    html = (folder / "report.html").read_text().replace(f"{folder} ", "RUN ")
    text = Page(html.replace(f"<title>{folder.name} ", "<title>").replace(f"<h1>{folder.name}<", "<h1><")).text
    # The settings that are private to a host, below which no figure comes.
    return text.partition("Settings and versions")[0]


# --- the whole ---------------------------------------------------------------------------------------


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("turned", [False, True])
def test_report_and_comparison_are_those_of_the_whole(whole, hosts, call, tmp_path, turned):
    before = [files_of(folder) for folder in hosts]
    code, out, text = call(*(reversed(hosts) if turned else hosts))
    assert (code, text) == (0, "")
    assert [files_of(folder) for folder in hosts] == before, "the folders of the hosts stay as they are"
    joined = tmp_path / "out"
    assert page_of(joined) == page_of(whole)
    assert "sent by all workers" in page_of(joined) and "2 MB" in page_of(joined)
    other = make_run(tmp_path / "other", "mode.parts=8")
    tables = [json.loads(as_json(found, groups(found))) for found in (read([whole, other]), read([joined, other]))]
    for table in tables:
        table["runs"][0] |= {"run": "", "folder": ""}
        for group in table["groups"]:
            group |= {"runs": "", "counted": ""}
    assert tables[0] == tables[1]
    page = Page((joined / "report.html").read_text()).text
    assert "host, worker 0 host0" in page and "host, worker 1 host1" in page and "secret" not in page
    assert "worker 0: step 1,000 of 1,000, from" in out and "(host1, started 2026-11-28)" in out


def test_the_nearest_pictures_come_along_and_are_shown(whole, hosts, call, tmp_path):
    picture = (whole / "fakes-000000.png").read_bytes()
    (hosts[1] / "w1" / "nearest.png").write_bytes(picture)
    assert call(*hosts)[0] == 0
    assert (tmp_path / "out" / "w1" / "nearest.png").read_bytes() == picture
    assert 'id="nearest-1"' in (tmp_path / "out" / "report.html").read_text(encoding="utf-8")


def test_every_file_of_a_worker_comes_along(whole, hosts, call, tmp_path):
    (hosts[1] / "w1" / ".stats.half").write_text("torn")
    (hosts[1] / "w1" / "data.json").write_text("{}")
    (hosts[1] / "w1" / "notes").mkdir()
    (hosts[1] / "w1" / "notes" / "mine.txt").write_text("mine")
    assert call(*hosts)[0] == 0
    found, all_files = files_of(tmp_path / "out"), files_of(whole)
    new = {"w1/data.json", "w1/notes/mine.txt", "log.txt", "report.html"}
    assert found.keys() == (all_files.keys() - {"w0/pid", "w1/pid"}) | new
    same = [name for name in all_files.keys() & found.keys() if name not in ("experiment.yaml", "metrics.jsonl")]
    assert all(found[name] == all_files[name] for name in same)
    assert sorted(found["metrics.jsonl"].splitlines()) == sorted(all_files["metrics.jsonl"].splitlines())
    steps = [json.loads(line)["step"] for line in found["metrics.jsonl"].splitlines()]
    assert steps == sorted(steps)
    assert degan.settings.load(tmp_path / "out").peers == degan.settings.load(hosts[0]).peers, "of the host of worker 0"
    logged = found["log.txt"].decode()
    assert "a: workers 0" in logged and "b: workers 1" in logged


def test_checkpoints_may_stay_behind(hosts, call, tmp_path):
    assert call(*hosts, "--no-checkpoints")[0] == 0
    assert not list((tmp_path / "out").rglob("*.safetensors"))
    assert not list((tmp_path / "out").rglob("checkpoints")) and list((tmp_path / "out").glob("w1/stats.jsonl"))


def test_a_checkpoint_that_is_not_whole_is_left_out(hosts, call, tmp_path):
    torn = hosts[0] / "w0" / "checkpoints"
    (torn / "000500" / "model.safetensors").unlink()
    (torn / "001000" / "manifest.json").unlink()
    add_checkpoint(hosts[0] / "w0", 750)
    shutil.copytree(torn / "000750", torn / ".000751.99")
    assert call(*hosts)[0] == 0
    assert sorted(path.name for path in (tmp_path / "out/w0/checkpoints").iterdir()) == ["000750"]


def test_a_checkpoint_that_its_worker_removes_meanwhile_is_left_out(hosts, call, tmp_path, monkeypatch):
    copy = shutil.copy2

    def remove_and_copy(source, target):
        if "w0/checkpoints/000500" in str(source):
            shutil.rmtree(Path(source).parent, ignore_errors=True)
        return copy(source, target)

    monkeypatch.setattr(shutil, "copy2", remove_and_copy)
    assert call(*hosts)[0] == 0
    assert sorted(path.name for path in (tmp_path / "out/w0/checkpoints").iterdir()) == ["001000"]


def test_shards_of_hosts_with_their_own_data(whole, tmp_path, call):
    own = [host_of(whole, tmp_path / f"own{n}", n) for n in (0, 1)]
    for number, counts in enumerate(([[3, 4], []], [[], [5, 6]])):
        (own[number] / "shards.json").write_text(json.dumps({"classes": ["cat", "dog"], "counts": counts}))
    assert call(*own)[0] == 0
    assert json.loads((tmp_path / "out" / "shards.json").read_text())["counts"] == [[3, 4], [5, 6]]


def test_lines_of_a_worker_that_went_back_stay_in_their_order(hosts, call, tmp_path):
    """The value of a step is that of its last line."""
    with open(hosts[1] / "metrics.jsonl", "a") as file:
        again = {"step": 500, "worker": 1, "images": 0, "metric": "fid5000_classifier", "value": 7.0, "seconds": 1.0}
        file.write(json.dumps(again) + "\n" + json.dumps({**again, "step": 750, "value": 6.0}) + "\n")
    assert call(*hosts)[0] == 0
    measured = read_run(tmp_path / "out").measures["fid5000_classifier"]
    assert (measured[1][500], measured[1][750]) == (7.0, 6.0) and measured[0][500] != 7.0


def test_lines_that_cannot_be_read_are_told(hosts, call):
    with open(hosts[1] / "metrics.jsonl", "a") as file:
        file.write("{torn\n")
    assert f"{hosts[1] / 'metrics.jsonl'}: 1 line could not be read" in call(*hosts)[1]


def test_a_run_with_rounds(tmp_path, call):
    whole = fill(make_leader_based_run(tmp_path / "rounds"))
    found = [host_of(whole, tmp_path / "x", 0, 2), host_of(whole, tmp_path / "y", 1)]
    assert call(*reversed(found))[0] == 0
    assert page_of(tmp_path / "out") == page_of(whole)


def test_settings_of_another_version(whole, hosts, call, tmp_path):
    for folder in (whole, *hosts):
        with open(folder / "experiment.yaml", "a") as file:
            file.write("key_of_another_version: 1\n")
    code, out, _ = call(*hosts)
    assert code == 0 and "worker 1: step 1,000 of 1,000, from" in out
    page, expected = (page_of(folder).replace("whole", "out") for folder in (tmp_path / "out", whole))
    assert page == expected


def test_the_golden_folders_of_older_versions(tmp_path, call):
    golden = Path(__file__).parents[2] / "golden" / "folders" / "partial_exchange"
    for folder, other in (("a", 1), ("b", 0)):
        shutil.copytree(golden, tmp_path / folder)
        shutil.rmtree(tmp_path / folder / f"w{other}")
        lines = [json.loads(line) for line in (golden / "metrics.jsonl").read_text().splitlines()]
        write_lines(tmp_path / folder / "metrics.jsonl", [line for line in lines if line["worker"] != other])
    assert call(tmp_path / "b", tmp_path / "a")[0] == 0
    assert page_of(tmp_path / "out") == page_of(shutil.copytree(golden, tmp_path / "golden"))


# --- one folder, copies, parts -----------------------------------------------------------------------


def test_one_folder_is_copied(whole, call, tmp_path):
    (whole / "environment.json").write_text('{"torch": "2.15.0"}')
    (whole / "log.txt").write_text("the launcher\n")
    (whole / "redis0").mkdir()
    (whole / "redis0" / "log.txt").write_text("redis\n")
    (whole / "redis0" / "dump.rdb").write_text("data")
    assert call(whole, whole / ".." / "whole")[0] == 0
    found = files_of(tmp_path / "out")
    assert found.keys() == files_of(whole).keys() - {"w0/pid", "w1/pid", "redis0/dump.rdb"} | {"report.html"}
    assert found["log.txt"].startswith(b"the launcher\n") and b"2.15.0" in found["report.html"]


def test_of_two_copies_of_a_worker_the_longer_is_taken(whole, hosts, call, tmp_path):
    older = shutil.copytree(whole, tmp_path / "older")
    for number in (0, 1):
        stats = older / f"w{number}" / "stats.jsonl"
        stats.write_text("".join(stats.read_text().splitlines(keepends=True)[:40]))
        (older / f"w{number}" / "log.txt").write_text("older\n")
    lines = (older / "metrics.jsonl").read_text().splitlines(keepends=True)
    (older / "metrics.jsonl").write_text("".join(line for line in lines if json.loads(line)["step"] <= 250))
    assert call(older, *hosts)[0] == 0
    joined = tmp_path / "out"
    assert page_of(joined) == page_of(whole)
    assert len((joined / "metrics.jsonl").read_text().splitlines()) == len(
        (whole / "metrics.jsonl").read_text().splitlines()
    )
    assert (joined / "w0" / "log.txt").read_text() == "worker 0\n"


def test_of_equal_copies_the_one_with_the_newest_checkpoint_is_taken(hosts, call, tmp_path):
    bare = shutil.copytree(hosts[1], tmp_path / "bare")
    shutil.rmtree(bare / "w1" / "checkpoints")
    assert call(bare, *hosts)[0] == 0
    assert list((tmp_path / "out").glob("w1/checkpoints/001000"))


def test_two_different_records_of_a_worker_are_refused(whole, hosts, call, tmp_path):
    other = host_of(whole, tmp_path / "c", 1)
    write_lines(other / "w1" / "stats.jsonl", [stats_line(1, step, d_loss=9.0) for step in range(10, 1001, 10)])
    text = refused(call(*hosts, other))
    assert f"worker 1 is in {hosts[1]} and in {other} with different records" in text
    assert not (tmp_path / "out").exists()


def test_a_worker_that_is_in_no_folder_is_told(hosts, call, tmp_path):
    _, out, _ = call(hosts[0])
    assert "worker 1 (b:7000) is in none of these folders" in out and "secret" not in out
    text = Page((tmp_path / "out" / "report.html").read_text()).text
    assert "not in this folder (b:7000)" in text


# --- a worker that still writes ----------------------------------------------------------------------


def make_young(folder: Path, number: int, lines: int = 40, tail: str = "") -> Path:
    stats = folder / f"w{number}" / "stats.jsonl"
    stats.write_text("".join(stats.read_text().splitlines(keepends=True)[:lines]) + tail)
    return stats


def test_a_worker_that_still_trains_is_told(hosts, call, tmp_path):
    stats = make_young(hosts[0], 0, tail='{"step": 410, "ti')
    with open(hosts[0] / "w0" / "pid", "w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.write(f"{os.getpid()}\n")
        file.flush()
        code, out, _ = call(*hosts)
    assert (
        code == 0
        and f"worker 0: step 400 of 1,000, from {hosts[0]} (host0, started 2026-11-28); process {os.getpid()} still"
        in out
    )
    assert stats.read_text().endswith('"ti'), "the worker's own file stays as it is"
    assert "could not be read" not in page_of(tmp_path / "out")


def test_the_pid_of_a_copied_folder_means_nothing(hosts, call):
    """The process of this number is another one."""
    (hosts[1] / "w1" / "pid").write_text(f"{os.getpid()}\n")
    make_young(hosts[0], 0)
    _, out, _ = call(*hosts)
    assert "still" not in out and "worker 0: step 400 of 1,000" in out


# --- refusals ----------------------------------------------------------------------------------------


def test_a_folder_of_another_run_is_refused_with_the_first_difference(hosts, call, tmp_path):
    text = degan.settings.parse((hosts[1] / "experiment.yaml").read_text())
    text["mode"]["parts"] = 8
    (hosts[1] / "experiment.yaml").write_text(degan.settings.dump(degan.settings.build(text)))
    said = refused(call(*hosts))
    assert (
        f"{hosts[0]} and {hosts[1]} do not belong to the same run: mode.parts is 5 in the first and 8 in the second"
        in said
    )
    text["mode"]["parts"], text["peers"] = 5, [*PEERS, "redis://c:1"]
    (hosts[1] / "experiment.yaml").write_text(degan.settings.dump(degan.settings.build(text)))
    assert "peers (how many) is 2 in the first and 3 in the second" in refused(call(*hosts))
    (hosts[1] / "experiment.yaml").unlink()
    assert f"{hosts[1]} has no readable experiment.yaml" in refused(call(*hosts))
    assert not (tmp_path / "out").exists()


def test_other_classes_are_another_run(hosts, call):
    (hosts[1] / "shards.json").write_text(json.dumps({"classes": ["cat", "cow"], "counts": [[1, 1], [1, 1]]}))
    assert "the classes of their data differ" in refused(call(*hosts))


def test_other_data_is_another_run(hosts, call, tmp_path):
    for number, folder in enumerate(hosts):
        (folder / f"w{number}" / "data.json").write_text(json.dumps({"digest": f"of {number}"}))
    assert "have found different data" in refused(call(*hosts))
    # With a split of the hosts' own data it must differ.
    for folder in hosts:
        settings = degan.settings.parse((folder / "experiment.yaml").read_text())
        settings["data"]["split"] = {"kind": "own"}
        (folder / "experiment.yaml").write_text(degan.settings.dump(degan.settings.build(settings)))
    assert call(*hosts)[0] == 0


def test_what_is_no_run_folder_is_refused(hosts, call, tmp_path):
    (tmp_path / "empty").mkdir()
    (tmp_path / "file").write_text("")
    for name, message in (("empty", "is not a run folder"), ("file", "no run folder"), ("nothing", "no run folder")):
        assert message in refused(call(hosts[0], tmp_path / name))
    assert "holds 3; name them" in refused(call(tmp_path))


def test_a_folder_that_has_content_is_never_written_to(hosts, call, tmp_path, monkeypatch):
    out = tmp_path / "out"
    out.write_text("mine")
    assert f"--out {out} exists already" in refused(call(*hosts)) and out.read_text() == "mine"
    out.unlink()
    out.mkdir()
    (out / "mine").write_text("mine")
    assert f"--out {out} exists already" in refused(call(*hosts)) and [path.name for path in out.iterdir()] == ["mine"]
    (out / "mine").unlink()
    monkeypatch.chdir(out)
    assert main(["collect", *map(str, hosts), "--out", "."]) == 0, "an empty folder"
    assert (out / "report.html").is_file()


def test_a_folder_inside_one_that_is_read_is_refused(hosts, capsys):
    for inside in ("whole", "w0/whole"):
        assert main(["collect", *map(str, hosts), "--out", str(hosts[0] / inside)]) == 2
        assert f"is inside {hosts[0]}" in capsys.readouterr().err


def test_a_failure_leaves_nothing(hosts, call, tmp_path, monkeypatch):
    def fail(source, target):
        raise OSError(28, "No space left on device", str(target))

    before = sorted(tmp_path.iterdir())
    monkeypatch.setattr(shutil, "copy2", fail)
    assert "No space left on device" in refused(call(*hosts))
    assert sorted(tmp_path.iterdir()) == before
    monkeypatch.setattr(collect, "write_page", lambda *words: (_ for _ in ()).throw(KeyboardInterrupt))
    monkeypatch.undo()
    monkeypatch.setattr(collect, "run_page", lambda run: (_ for _ in ()).throw(KeyboardInterrupt))
    assert call(*hosts)[0] == 130 and sorted(tmp_path.iterdir()) == before


def test_a_collected_folder_is_a_run_for_every_reader(hosts, call, tmp_path):
    assert call(*hosts)[0] == 0
    joined = read_run(tmp_path / "out")
    assert not joined.absent and facts.total(joined, "sent_bytes") == 2_000_000 and not joined.unreadable
    other = make_run(tmp_path / "other", "mode.parts=8")
    assert "of 2" not in compare.compare([tmp_path / "out", other], None, markdown=True)[0]
