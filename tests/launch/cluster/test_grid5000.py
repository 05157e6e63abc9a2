"""The program for Grid'5000, run with a stand-in for EnOSlib: what it reserves, and what it runs there."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from degan.errors import UsageError
from launch.cluster import grid5000

# Writes down the calls, and gives two nodes.
ENOSLIB = """
import json, types
calls = []
class Any:
    def __getattr__(self, name):
        def call(*words, **more):
            calls.append([name, repr(words), more])
            with open("calls", "w") as file:
                json.dump(calls, file, default=repr)
            nodes = [types.SimpleNamespace(address=f"node{number}") for number in (1, 2)]
            return ({"worker": nodes}, None) if name == "init" else words[0] if name == "sync_info" else self
        return call
    __call__ = lambda self, *words, **more: self
G5kConf = G5k = NetemHTB = Any()
sync_info = Any().sync_info
"""
LAUNCH = "import json, sys, time; json.dump(sys.argv[1:], open('launched', 'w')); time.sleep({}); sys.exit({})"
# Python handles a signal that arrives just before a wait only after it, so `signal.pause()` could wait for ever.
UNTIL_CTRL_C = """
import signal, sys, time
signal.signal(signal.SIGINT, lambda *_: sys.exit(77))
print("trains", flush=True)
for _ in range(500):
    time.sleep(0.1)
"""


def write(out, cluster="paravance", walltime="01:00:00", network="10ms,100mbit", overrides=("run.steps=5",)) -> int:
    return grid5000.run("smoke", cluster, str(out), 2, list(overrides), walltime, network, None)


def activated(folder: Path) -> dict[str, str]:
    """The variables of a shell in which degan has another environment than the program's."""
    (folder / "bin").mkdir()
    (folder / "bin" / "degan").touch(0o755)
    (folder / "bin" / "python").symlink_to(sys.executable)
    return os.environ | {"PYTHONPATH": str(folder), "PATH": str(folder / "bin")}


@pytest.mark.slow
@pytest.mark.parametrize(("sleeps_s", "code"), [(0, 3), (60, 130)])
def test_the_program_reserves_runs_and_gives_back(tmp_path, sleeps_s, code):
    # The second run is not finished when its time is over.
    assert write(tmp_path / "run.py", walltime="00:05:02") == 0
    (tmp_path / "enoslib.py").write_text(ENOSLIB)
    (tmp_path / "degan").mkdir()
    (tmp_path / "degan" / "__init__.py").touch()
    stop = "import signal; signal.signal(signal.SIGINT, lambda *_: sys.exit(130)); "
    text = LAUNCH.format(sleeps_s, code).replace("time; ", f"time; {stop}", 1)
    (tmp_path / "degan" / "__main__.py").write_text(text)
    ended = subprocess.run([sys.executable, "run.py"], cwd=tmp_path, env=activated(tmp_path), timeout=50)
    assert ended.returncode == code
    calls = json.loads((tmp_path / "calls").read_text())
    assert [name for name, *_ in calls] == [
        *("from_settings", "add_machine", "finalize", "init", "sync_info", "add_constraints", "deploy", "destroy")
    ]
    assert calls[1][2] == {"roles": ["worker"], "cluster": "paravance", "nodes": 2}
    words = json.loads((tmp_path / "launched").read_text())
    python = str(tmp_path / "bin" / "python")
    assert words == ["hosts", "smoke", "--set", "run.steps=5", "--hosts", "node1,node2", "--python", python]


@pytest.mark.slow
def test_nothing_is_reserved_without_degan(tmp_path):
    assert write(tmp_path / "run.py") == 0
    (tmp_path / "enoslib.py").write_text(ENOSLIB)
    environment = os.environ | {"PYTHONPATH": str(tmp_path), "PATH": str(tmp_path)}
    ended = subprocess.run([sys.executable, "run.py"], cwd=tmp_path, env=environment, capture_output=True, timeout=50)
    assert ended.returncode == 2 and b"activate" in ended.stderr
    assert not (tmp_path / "calls").exists()


@pytest.mark.slow
def test_ctrl_c_gives_the_nodes_back_after_the_workers_have_saved(tmp_path):
    assert write(tmp_path / "run.py") == 0
    (tmp_path / "enoslib.py").write_text(ENOSLIB)
    (tmp_path / "degan").mkdir()
    (tmp_path / "degan" / "__init__.py").touch()
    (tmp_path / "degan" / "__main__.py").write_text(UNTIL_CTRL_C)
    command = [sys.executable, "run.py"]
    with subprocess.Popen(
        command, cwd=tmp_path, env=activated(tmp_path), stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as program:
        assert program.stdout.readline() == "trains\n"
        # As a terminal does.
        os.killpg(program.pid, signal.SIGINT)
        assert program.wait() == 77, "the code of `degan hosts`, for which the program has waited"
    assert json.loads((tmp_path / "calls").read_text())[-1][0] == "destroy"


def test_wrong_words_are_one_line(tmp_path):
    for more, line in (
        ({"cluster": "Para vance"}, "--cluster Para vance"),
        ({"walltime": "2h"}, "--walltime 2h"),
        ({"walltime": "00:05:00"}, "--walltime 00:05:00"),
        ({"network": "10ms"}, "--network 10ms"),
    ):
        with pytest.raises(UsageError, match=line):
            write(tmp_path / "new.py", **more)
    (tmp_path / "old.py").touch()
    with pytest.raises(UsageError, match="old.py.*--out"):
        write(tmp_path / "old.py")
    assert not (tmp_path / "new.py").exists()
