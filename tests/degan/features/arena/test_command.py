"""`degan arena` as a researcher uses it: its files, kept runs, claims, and wrong words."""

import csv
import subprocess
import sys

import pytest

from degan.errors import UsageError
from degan.features.arena.command import main
from degan.features.arena.conditions import TraceChange, read_trace
from tests.support.options import with_defaults
from tests.support.workers import wait_for

MINE = """
from degan.algorithms import OnGraph

class MyTwice(OnGraph):
    local_steps = 10

    def step(self):
        self.train()
        self.train()
        self.model = self.exchange(model=self.model).mean("model")
"""
SMALL = ["--workers", "4", "--steps", "40", "--seeds", "2", "--rates", "0.001,1", "--at-once", "1", "--out", "out"]


@pytest.fixture(autouse=True)
def mine(folder):
    (folder / "mine.py").write_text(MINE)


@pytest.mark.slow
def test_equal_work_the_best_rate_and_only_changed_runs_again(folder, capsys):
    assert main(["mine.py", "A&B=fedavg:local_steps=5", *SMALL]) == 0
    rows = list(csv.DictReader((folder / "out/arena.csv").read_text().splitlines()))
    ends = {(row["algorithm"], row["seed"]): (row["batches"], row["rate"]) for row in rows}
    assert ends == {(name, seed): ("40", "0.3") for name in ("my_twice", "A&B") for seed in "12"}
    assert sum(row["algorithm"] == "my_twice" for row in rows) == 2 * 40 / 20
    assert r"A\&B & 0.3* &" in (folder / "out/arena.tex").read_text()
    assert (folder / "out/arena.html").read_text().count('aria-label="Accuracy, averaged model, over') == 3
    assert "end better than A&B" in capsys.readouterr().out

    (folder / "mine.py").write_text(MINE.replace("        self.train()\n", "", 1))
    assert main(["mine.py", "fedavg:local_steps=5", *SMALL]) == 0
    assert "seeds: 4 runs, 2 of them finished before" in capsys.readouterr().out


@pytest.mark.release
def test_a_killed_comparison_goes_on_to_the_same_figures(folder):
    words = with_defaults(SMALL, ["--steps", "60", "--at-once", "2", "dpsgd", "fedavg"])
    command = [sys.executable, "-m", "degan", "arena", *words]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as child:
        wait_for(lambda: list(folder.glob("out/cells/*.json")), "a finished run", 90)
        child.kill()
        child.communicate(timeout=30)  # The forks have the pipe too.
    again = subprocess.run(command, capture_output=True, text=True, check=True)
    first_trials = next(line for line in again.stdout.splitlines() if line.startswith("trials:"))
    assert first_trials.startswith("trials: 4 runs, ") and ", 0 of" not in first_trials
    assert main(with_defaults(SMALL, ["--steps", "60", "--out", "whole", "dpsgd", "fedavg"])) == 0
    assert (folder / "out/arena.csv").read_text() == (folder / "whole/arena.csv").read_text()


@pytest.mark.costly
def test_a_run_that_diverges_is_a_result(capsys):
    assert main(["local", *with_defaults(SMALL, ["--steps", "300", "--rates", "1e9"])]) == 0
    assert "local has diverged (seed 1, 2)" in capsys.readouterr().out


@pytest.mark.parametrize(
    "content",
    [
        b"worker,time,speed,up\n1,2.5,,0\n0,0,7\n",
        "Worker;Time;Speed;Up\r\n0;0;7;\r\n\r\n1;2,5;;0\r\n;;;\r\n".encode("utf-8-sig"),
        'worker\ttime\tspeed\tup\n"0"\t0\t7\n1\t2.5\t\t0'.encode("utf-16"),
    ],
)
def test_a_trace_as_people_save_it(folder, content):
    (folder / "trace.csv").write_bytes(content)
    assert read_trace(folder / "trace.csv", 2) == (TraceChange(0, 0, {"speed": 7}), TraceChange(2.5, 1, {"up": 0}))


@pytest.mark.parametrize(
    ("rows", "speed"),
    [
        ('0,0.5,"1,500"', 1500),
        ('0,0,"1,234,567"', 1234567),
        ('0,0,"1,500.25"', 1500.25),
        ("0,0,1.500", 1.5),
        ("0;0,5;1.500", 1500),
        ("0;0,5;1,500", 1.5),
        ("0;0;1.500,25", 1500.25),
        ("0;0;0,125", 0.125),
        ("0;0;1\u202f500,5", 1500.5),
        ("0;0;1'500", 1500),
        ("0;0;1,5E+03", 1500),
        ('0,0,"1,500"', None),
        ("0;0;1.500", None),
        ("0;0.5;1,500\n1;0,5;1", None),
        ("0;0;1,50,0", None),
        ("0\t0\t1.500", None),
        ("0\t0.5\t1.500", 1.5),
        ("0\t0,5\t1.500", 1500),
        ('0,0.5,"+1,500"', 1500),
        ('0,0,"１,５００"', None),
    ],
)
def test_a_number_in_a_trace_is_read_as_its_file_writes_numbers_or_refused(folder, rows, speed):
    head = rows[1].join(["worker", "time", "speed"])
    (folder / "trace.csv").write_text(f"{head}\n{rows}\n", encoding="utf-8")
    if speed is None:
        with pytest.raises(UsageError, match="line 2: speed"):
            read_trace(folder / "trace.csv", 2)
    else:
        assert read_trace(folder / "trace.csv", 2)[0].values == {"speed": speed}


def test_a_worker_is_either_up_or_not(folder):
    (folder / "trace.csv").write_text("worker,up\n0,0.5\n")
    with pytest.raises(UsageError, match="line 2: up"):
        read_trace(folder / "trace.csv", 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("dilocco", "diloco"),
        ("missing.py", "missing.py"),
        ("fedprox:nu=1", "mode.nu"),
        ("dpsgd --set mode.mu=1", "none of these algorithms"),
        ("--task digts", "one of digits"),
        ("--graph rink", "ring"),
        ("--speed 0", "above 0"),
        ("--delay 9..1", "lower one first"),
        ("--deaths 10", "a share"),
        ("--seeds 0", "whole number"),
        ("--rates 1,x", "numbers above 0"),
        ("--away 0.1", "add --deaths"),
        ("local --target 90", "write 0.9"),
        ("--bytes 1,5MB", "as 500kB"),
        ("--time 0", "seconds above 0"),
        ("--trials 2", "fewer than the 3 rates"),
        ("local --task digits-gan --by own", "a generator"),
        ("--trace mine.py", "must name the columns"),
        ("one_shot", "one_shot"),
        ("streaming_diloco", "does not simulate"),
        ("dpsgd --workers 5000", "fewer workers"),
    ],
)
def test_a_wrong_word_is_one_line(capsys, words, said):
    try:
        code = main([*words.split(), "--at-once", "1"])
    except SystemExit as ended:
        code = ended.code
    error = capsys.readouterr().err
    assert code == 2 and said in error and error.count("\n") == 1, error
