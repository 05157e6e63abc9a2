"""The bootstrap process on a host, which execs the agent of that host's degan, and the protocol's framing.

The launcher passes this file's text on the host's command line, so it may use only the standard library. It must also
parse on an old Python, to report that the version is too old.

A login shell, or anything that it starts, may write to the agent's output at any time. Messages are therefore sent in
frames: a line `degan:LENGTH`, followed by that many bytes. A frame is written atomically, other lines may appear
between frames, and an empty frame ends the message. Messages to a host are lines that begin with a brace.
"""

import base64
import io
import json
import os
import shutil
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from typing import Any

# A write of up to 4,096 bytes to a pipe is atomic.
MAX_FRAME_BYTES = 4000
PACKAGES = ("config", "degan", "launch", "peers")
MIN_PYTHON = (3, 14)


class Message:
    def __init__(self, output: int) -> None:
        self.output = output

    def write(self, data: bytes) -> int:
        for start in range(0, len(data), MAX_FRAME_BYTES):
            frame = data[start : start + MAX_FRAME_BYTES]
            os.write(self.output, b"\ndegan:%d\n%s" % (len(frame), frame))
        return len(data)

    def end(self) -> None:
        """Write the frame that ends the message."""
        os.write(self.output, b"\ndegan:0\n")


def write_message(output: int, **words: object) -> None:
    message = Message(output)
    message.write(json.dumps(words).encode())
    message.end()


def requests() -> "Iterator[dict[str, Any]]":
    """Yield the requests to this host, skipping any line that was meant for the shell."""
    for line in sys.stdin.buffer:
        if line.startswith(b"{"):
            yield json.loads(line.decode())


def shadows_degan(folder: str) -> bool:
    """Whether a folder has unrelated packages that would shadow degan's."""
    files = [os.path.join(folder, name) for name in PACKAGES]
    is_degan = os.path.exists(os.path.join(folder, "launch", "hosts", "agent.py"))
    return not is_degan and any(os.path.exists(file + end) for file in files for end in (".py", "/__init__.py"))


def unpack(folder: str) -> None:
    """Request this run's degan from the launcher, and unpack it atomically."""
    write_message(1, wants=folder)
    packed = base64.b64decode(next(requests())["packages"])
    os.makedirs(os.path.dirname(folder), mode=0o700, exist_ok=True)
    temporary = tempfile.mkdtemp(prefix="new-", dir=os.path.dirname(folder))
    try:
        with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
            archive.extractall(temporary)
        os.rename(temporary, folder)
    except OSError:
        # Another host with the same home folder was faster.
        shutil.rmtree(temporary, ignore_errors=True)
        if not os.path.isdir(folder):
            raise


def main(packages: str) -> None:
    """Exec the agent. `packages` is the folder for a degan that the launcher supplies, or empty."""
    if sys.version_info < MIN_PYTHON:
        version = ".".join(map(str, sys.version_info[:2]))
        write_message(1, error="Python " + version + " is too old for degan; choose another one with --python")
        return
    folders = [folder for folder in os.environ.get("PYTHONPATH", "").split(os.pathsep) if folder]
    folders = [folder for folder in folders if not shadows_degan(folder)]
    if packages:
        packages = os.path.expanduser(packages)
        if not os.path.isdir(packages):
            unpack(packages)
        folders.insert(0, packages)
    os.environ["PYTHONPATH"] = os.pathsep.join(folders)
    # PYTHONHOME may belong to another Python; this interpreter started without it.
    os.environ.pop("PYTHONHOME", None)
    # Leave the home folder, so that its sub-folders cannot shadow degan's packages.
    os.chdir("/")
    os.execv(sys.executable, [sys.executable, "-u", "-m", "launch.hosts.agent"])


if __name__ == "__main__":
    main(sys.argv[2])
