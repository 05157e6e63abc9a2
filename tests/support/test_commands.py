"""A command that the server forks behaves as in a new interpreter."""

import os
import signal
import subprocess
import sys

import pytest

from tests.support import commands

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not os.environ.get(commands.SOCKET), reason="commands are not forked"),
]

# The import is never reached, but selects the script for a fork.
SCRIPT = """\
import atexit, os, signal, sys
print("torch" in sys.modules, flush=True)
{}
import torch
"""
STATE = """\
atexit.register(print, "at exit")
print(__name__, __file__, sys.argv, sys.path, os.getcwd(), os.environ["WORD"], os.umask(0), input())
print([name for name in sys.modules if name.partition(".")[0] in ("degan", "peers", "tests")])
sys.exit(3)
"""


@pytest.mark.parametrize("flags", [[], ["-u"]], ids=["buffered", "unbuffered"])
@pytest.mark.parametrize("code", [STATE, "sys.exit('no')", "1 / 0", "print(1); os.kill(os.getpid(), 15)"], ids=range(4))
def test_a_fork_has_the_state_the_output_and_the_exit_code_of_a_new_interpreter(tmp_path, code, flags):
    (tmp_path / "script.py").write_text(SCRIPT.format(code))

    def run(variables):
        options = {"env": os.environ | {"WORD": "größe"} | variables, "input": "line", "umask": 0o027, "text": True}
        command = [sys.executable, *flags, "script.py", "a b"]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, **options)
        is_fork, _, output = done.stdout.partition("\n")
        return is_fork, (done.returncode, output, done.stderr)

    is_fork, result = run({commands.SOCKET: ""})
    assert is_fork == "False" and run({}) == ("True", result)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_a_signal_to_the_proxy_ends_the_fork(tmp_path, number):
    (tmp_path / "script.py").write_text(SCRIPT.format("signal.pause()"))
    with subprocess.Popen([sys.executable, tmp_path / "script.py"], stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"True\n"
        process.send_signal(number)
        # The pipe closes only when both have ended.
        assert process.stdout.read() == b"" and process.wait() == -number
